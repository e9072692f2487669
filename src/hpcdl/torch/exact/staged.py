"""Exact sums for a pipeline stage, where several micro-batches (parts) are in flight at once."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.exact.gradients import SUMMARY_FIELDS, ExactGradients
from hpcdl.torch.exact.members import host_vector
from hpcdl.torch.exact.model_state import Summary

if TYPE_CHECKING:
    from mpi4py import MPI

Buffers = dict[tuple[nn.Module, str], Any]


class StageGradients(ExactGradients):
    """One stage's part of the sums that `ExactGradients` forms for the whole model, with the same bits.

        for parts in exact.attempts(count, mine):   # all stages of a replica get the same parts
            ...                                     # each pass of each part inside `forward` or `backward`

    - `replicas`: the ranks that hold this stage. `all_stages`: the ranks of all stages.
    - `passed_on`: the parameters that an earlier stage has too. Their `.grad` is left to the caller, to be sent there.
    - `shared`: the names of buffers that another stage has too. They must not change in forward.
    """

    def __init__(
        self,
        stage: nn.Module,
        replicas: MPI.Intracomm,
        all_stages: MPI.Intracomm,
        *,
        passed_on: Collection[Tensor],
        shared: Collection[str],
        **options: Any,
    ) -> None:
        super().__init__(stage, replicas, **options)
        self._stage = stage
        self._all_stages = all_stages
        self._passed_on = set(passed_on)
        self._guard.forbid_changes(shared)
        self._in_flight: dict[int, Buffers] = {}

    def attempts(self, count: int, replica_parts: Sequence[int]) -> Iterator[list[int]]:
        """Yield this replica's parts, out of `count`, until the scales fit on all stages. Then set `.grad`."""
        sums = self._sums
        self.counted = [*replica_parts]
        self.again = not replica_parts
        self._idle_ranks_run = False
        self._guard.begin(self.steps)
        averaged = set(self._guard.averaged.values())
        self._buffers: Buffers = {
            (module, key): buffer
            for module in self._stage.modules()
            for key, buffer in module._buffers.items()
            if buffer in averaged
        }
        with self._collecting_gradients():
            done = False
            while not done:
                sums.begin(count)
                yield self.counted or ([0] if self._idle_ranks_run else [])
                done = self._agree_on_all_stages(count)
            sums.add_up(partial(self._group.reduce, op="sum"))
        sums.hand_over()
        self.weight = sums.weight()
        self.steps += 1

    @contextmanager
    def forward(self, part: int) -> Iterator[None]:
        """Enclose a part's forward pass, which gets a copy of the step's buffers, since its graph may save them."""
        copies = {buffer: buffer.detach().clone() for buffer in self._buffers.values()}
        _install_buffers({owner: copies[buffer] for owner, buffer in self._buffers.items()})
        yield
        self._guard.end_part()
        self._in_flight[part] = {(module, key): module._buffers[key] for module, key in self._buffers}
        _install_buffers(self._buffers)

    @contextmanager
    def backward(self, part: int) -> Iterator[None]:
        """Enclose a part's backward pass, and then add what the part has changed in its buffers."""
        _install_buffers(self._in_flight.pop(part))
        yield
        self._sums.end_part(counts=not self.again)
        _install_buffers(self._buffers)

    def _on_gradient(self, index: int, parameter: Tensor) -> None:
        if parameter not in self._passed_on:
            super()._on_gradient(index, parameter)

    def _agree_on_all_stages(self, count: int) -> bool:
        """Compare the replicas and choose the fixed-point scales. Return False if the step must be computed again.

        As for an unsplit model, one tensor whose scale does not fit gives new scales to all, so on all stages.
        """
        message = host_vector([*self._guard.summary(), *self._sums.largest()])
        self._group.reduce(message, "max")
        maxima = message.tolist()
        with raise_on_all_ranks(self._all_stages):
            is_checked = self._check_state(Summary(*maxima[:SUMMARY_FIELDS]), count)
        if not all(self._all_stages.allgather(is_checked)):
            self._idle_ranks_run = True
            return False
        fits = all(self._all_stages.allgather(self._sums.fit(maxima[SUMMARY_FIELDS:], count)))
        if not fits:
            self._sums.regrid()
        return fits


def _install_buffers(buffers: Buffers) -> None:
    for (module, key), buffer in buffers.items():
        module._buffers[key] = buffer
