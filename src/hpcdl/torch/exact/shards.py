"""Exact sums for a model whose parameters are sharded by rows: each rank sums all micro-batches' gradients of its rows.

Tensors are numbered by `index`, and a part is a micro-batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

import hpcdl
from hpcdl.errors import in_step
from hpcdl.torch.exact.gradients import MAX_DEFERRED, ExactGradients, Part
from hpcdl.torch.exact.model_state import StateGuard
from hpcdl.torch.exact.sums import HostSums, host_floats

if TYPE_CHECKING:
    from mpi4py import MPI


def sharded_like(like: DTensor, rows: Tensor) -> DTensor:
    """Return the sharded tensor that has these rows on this rank."""
    return DTensor.from_local(rows, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())


class ShardSums(HostSums):
    """Holds a sharded parameter's gradient until `exchange`. Buffers and other parameters are summed as usual."""

    takes_shards = True

    def __init__(self, model: nn.Module, comm: MPI.Intracomm) -> None:
        from mpi4py import MPI

        super().__init__(model, MPI.COMM_SELF, MAX_DEFERRED, in_memory=False)
        self._comm = comm
        self._unsent: dict[int, list[NDArray[np.float32]]] = {
            index: [] for index, (_, parameter) in enumerate(self.named_parameters) if isinstance(parameter, DTensor)
        }

    def add(self, index: int, tensor: Tensor) -> None:
        """Add a micro-batch's full gradient of a parameter, or queue it for `exchange` if that is sharded."""
        if index in self._unsent:
            self._unsent[index].append(host_floats(tensor))
        else:
            super().add(index, tensor)

    def exchange(self) -> None:
        """Send the waiting gradients' rows to their owners, which add them (a collective call)."""
        waiting = np.array([0, *map(len, self._unsent.values())], np.int32)
        max_waiting = hpcdl.allreduce(waiting, self._comm, op="max")[1:].tolist()
        if indices := [index for index, count in zip(self._unsent, max_waiting, strict=True) for _ in range(count)]:
            self._send_to_owners(indices)

    def _send_to_owners(self, indices: list[int]) -> None:
        """Send one queued gradient for each index in an all-to-all, split by rows, and add the rows that arrive.

        Each message begins with a flag for each term, since a rank may have no gradient of a parameter.
        """
        size = self._comm.size
        shapes = [self.named_parameters[index][1].shape for index in indices]
        widths = [-(-shape[0] // size) * shape[1:].numel() for shape in shapes]
        starts = np.cumsum([len(indices), *widths]).tolist()
        messages = np.zeros((size, starts[-1]), np.float32)
        for term, (index, width, start) in enumerate(zip(indices, widths, starts, strict=False)):
            if self._unsent[index]:
                values = self._unsent[index].pop()
                messages[:, term] = 1
                for rank, message in enumerate(messages):
                    rows = values[rank * width : (rank + 1) * width]
                    message[start : start + len(rows)] = rows
        for message in hpcdl.alltoall(messages, self._comm):
            for term in np.flatnonzero(message[: len(indices)]).tolist():
                index = indices[term]
                start = starts[term]
                # A copy: a short term waits for the end of the step, and would keep the whole message until then.
                super().add(index, torch.from_numpy(message[start : start + self._lengths[index]].copy()))

    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """All-reduce only the sums of replicated tensors: a shard's owner has all its terms already."""

        def reduce_replicated(_: Tensor) -> object:
            indices = [index for index in range(len(self._lengths)) if index not in self._unsent]
            pieces = [self._counts[len(self._lengths) :]]
            for index in indices:
                pieces += self._high[index], self._low[index], self._counts[index : index + 1]
            joined = np.concatenate(pieces)
            done = reduce(torch.from_numpy(joined))
            for piece, total in zip(pieces, np.split(joined, np.cumsum([*map(len, pieces)])), strict=False):
                piece[:] = total
            return done

        return super().add_up(reduce_replicated, average=average)

    def _length(self, parameter: Tensor) -> int:
        return (parameter.to_local() if isinstance(parameter, DTensor) else parameter).numel()

    def _gradient(self, parameter: Tensor, total: Tensor) -> Tensor:
        if isinstance(parameter, DTensor):
            return sharded_like(parameter, super()._gradient(parameter.to_local(), total))
        return super()._gradient(parameter, total)


class _ReplicatedGuard(StateGuard):
    """Leaves shards out: they differ between ranks, and a forward pass only sees a copy of them."""

    def _tensors(self, kind: str) -> dict[str, Tensor]:
        return {name: tensor for name, tensor in super()._tensors(kind).items() if not isinstance(tensor, DTensor)}


class ShardGradients(ExactGradients):
    """The sums of `ExactGradients`, with the same bits, for a model whose passes are collective.

    Call `begin_pass` before each forward pass, `take` with each gathered parameter that has got a gradient, and
    `exchange` on all ranks between blocks and after each backward pass. `idle` runs a pass that counts for nothing,
    while other ranks still have parts.
    """

    _guard_class = _ReplicatedGuard
    _sums: ShardSums

    def __init__(self, model: nn.Module, comm: MPI.Intracomm, idle: Callable[[], object], **options: Any) -> None:
        super().__init__(model, comm, **options)
        self._model = model
        self._comm = comm
        self._idle = idle
        self._indices = {name: index for index, (name, _) in enumerate(self._sums.named_parameters)}
        self.exchange = self._sums.exchange

    def parts(self, given: Sequence[Part]) -> Iterator[Part]:
        """Yield this rank's micro-batches. They are divided evenly, since every pass waits for the slowest rank."""
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad and name not in self._indices:
                raise in_step(
                    ValueError(f"{name} was unfrozen after the exact sums were set up, which have no room for it")
                )
        self._seconds_per_part.clear()
        return super().parts(given)

    def begin_pass(self, *, has_part: bool = True) -> bool:
        """Return whether any rank has a micro-batch to run (a collective call)."""
        return bool(hpcdl.allreduce(np.array([int(has_part)]), self._comm, op="max")[0])

    def take(self, name: str, gathered: Tensor) -> None:
        """Move the gradient of a parameter's gathered copy into the sums."""
        if name in self._indices and self._sums.named_parameters[self._indices[name]][1].requires_grad:
            self._on_gradient(self._indices[name], gathered)
        gathered.grad = None

    def _make_sums(self, model: nn.Module, comm: MPI.Intracomm, group: Any, algorithm: Any) -> ShardSums:
        return ShardSums(model, comm)

    def _agree_on_scales(self, parts: int, seconds: float) -> bool:
        """Run idle passes until all ranks have finished their micro-batches, then agree on the scales."""
        self._hashes = None
        self.again = True
        while self.begin_pass(has_part=False):
            self._idle()
        return super()._agree_on_scales(parts, 0.0)
