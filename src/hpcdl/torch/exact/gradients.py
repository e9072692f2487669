"""Bitwise reproducible gradients: assigns micro-batches (parts) to the ranks, and sums them in fixed point.

Each tensor has a fixed-point scale, its grid. A step is computed again if a scale does not fit, or a rank fails. An
audit has a second rank recompute a micro-batch and compare hashes of the gradients, to detect faulty hardware.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from heapq import heapify, heapreplace
from socket import gethostname
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.errors import FaultyRankError, MismatchError, in_step
from hpcdl.torch.exact.audit import Hashes, audited_parts, auditors, faulty_ranks
from hpcdl.torch.exact.device_sums import sums_for
from hpcdl.torch.exact.members import AllRanks, Among, host_vector
from hpcdl.torch.exact.model_state import DriftError, StateGuard, Summary
from hpcdl.torch.exact.sums import FixedPointSums, HostSums, host_floats
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.random_states import keeping_random_states, seed_all
from hpcdl.torch.versions import VERSION, version_of

if TYPE_CHECKING:
    from mpi4py import MPI

Part = TypeVar("Part")

IDLE_DECAY = 0.98
"""In each step that a rank is idle, its estimated time per part shrinks by this factor."""
SMOOTHING = 0.2
"""The weight of the last step in a rank's speed: one slow step is mostly noise."""
SUMMARY_FIELDS = len(Summary._fields)
MAX_DEFERRED = 4096
"""Gradients of up to this many elements stay floats until this step's scale is known: their magnitude varies most."""


def allot(parts: int, seconds: Sequence[float]) -> list[int]:
    """Return the rank for each of `parts` micro-batches, in ascending order, so that the step ends soonest.

    `seconds[rank]` is the time that one micro-batch takes on that rank.
    """
    finish_times = [(part_s, rank) for rank, part_s in enumerate(seconds)]
    heapify(finish_times)
    chosen = []
    for _ in range(parts):
        end, rank = finish_times[0]
        chosen.append(rank)
        heapreplace(finish_times, (end + seconds[rank], rank))
    return sorted(chosen)


class ExactGradients:
    """Assigns micro-batches to the ranks, and sums their gradients bitwise reproducibly on any number of ranks.

        exact = ExactGradients(model, comm)
        for batch in batches:                            # the global batch, the same on all ranks
            for part in exact.parts(batch.chunk(8)):     # yields this rank's micro-batches
                (loss(model, part) / 8).backward()
            optimizer.step()                             # each gradient is the sum over all parts, on all ranks

    The result depends on the parts and their number. Random numbers inside the loop (torch's, NumPy's and those of
    `random`) follow from the seed, the step and the part. Running statistics become the mean of the parts' updates.
    A fast rank is given more parts. If a gradient has grown or shrunk too much for its fixed-point scale, the loop
    repeats the parts; afterwards `counted` holds the indices of those that this rank has contributed to the sum.

    Any other buffer that forward changes is an `HpcdlError` on all ranks that names the tensor, unless its module
    declares it: `exact_state = {"center": "mean", "cache": "local"}`. All ranks start with rank 0's parameters and
    buffers; if they drift apart, they get a `MismatchError`.

    - `seed`: the base of each part's random seed.
    - `audit`: the fraction of parts that a second rank recomputes, to detect silent data corruption; `FaultyRankError`
      on all if their gradients differ, with the rank, the host and the parameter. `again` is true inside the loop while
      a part is recomputed.
    - `among`: the participating ranks, if they may change: when one fails, the others repeat all parts.
    - `compare_parameters`: False if the ranks' models may differ, as when processors round differently.
    - `algorithm`: the all-reduce of the integer sums, unless `among` is given. It does not affect the result.
    """

    _guard_class = StateGuard

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Intracomm | None = None,
        *,
        seed: int = 0,
        audit: float = 0.0,
        among: Among | None = None,
        compare_parameters: bool = True,
        algorithm: Any = "auto",
    ) -> None:
        from mpi4py import MPI

        comm = comm or MPI.COMM_WORLD
        if not 0 <= audit <= 1:
            raise ValueError(f"audit must be a fraction from 0 to 1, such as 0.01, got {audit}")
        self.seed = seed
        self.audit = audit
        self.steps = 0
        # True while a micro-batch is only rerun, so that its gradients must not be added to the sum.
        self.again = False
        self.counted: list[int] = []  # the indices of the micro-batches that this rank has added to the sum
        self.weight = 0.0
        """After a step: the total over all ranks of the counts, such as of tokens, that the user passed to `weigh`."""
        self._group: Among = among or AllRanks(comm, algorithm)
        self._guard = self._guard_class(model, compare=compare_parameters)
        if among is None:
            broadcast_parameters(self._guard.broadcastable(), comm)
        self._sums = self._make_sums(model, comm, among, algorithm)
        self._seconds_per_part: dict[int, float] = {}
        """Each rank's estimated time per part."""
        self._hashes: list[int] | None = None
        """A hash of each gradient of the current part, if that is audited."""
        self._idle_ranks_run = False
        """Set when forward writes to parameters: a rank without micro-batches must then run one, to stay equal."""
        self.between: Callable[[list[int]], Iterable[int]] = iter
        """Wraps the loop over this rank's micro-batch indices. Replace it to run code between them, which may raise."""

    def parts(self, given: Sequence[Part]) -> Iterator[Part]:
        """Yield this rank's micro-batches of those given. When the loop ends, `.grad` holds the sum over all.

        The micro-batches are yielded again if a fixed-point scale did not fit, an audit disagreed, forward wrote to
        parameters, or a rank failed.
        """
        done = False
        sums = self._sums
        audited = audited_parts(self.audit, len(given), self.seed, self.steps)
        disputed: dict[int, dict[int, Hashes]] = {}  # each failed audit's gradient hashes, by micro-batch and rank
        self._idle_ranks_run = False
        self._guard.begin(self.steps)  # record the model's state, to see what forward changes
        with self._collecting_gradients():
            while not done:
                members = self._group.members
                default_s = min(self._seconds_per_part.values(), default=1.0)
                owners = allot(len(given), [self._seconds_per_part.get(member, default_s) for member in members])
                position = members.index(self._group.rank)
                self.counted = [part for part, owner in enumerate(owners) if owner == position]
                to_audit = [
                    part
                    for part in audited
                    if part in disputed or position in auditors(owners[part], len(members), self.steps)
                ]
                to_compute = sorted({*self.counted, *to_audit})
                # If forward changes parameters, an idle rank must run it too, or its model would differ.
                if not to_compute and self._idle_ranks_run:
                    to_compute = [0]
                hashes = {part: [0] * len(sums.named_parameters) for part in audited if part in to_compute}
                sums.begin(len(given))
                busy_s = 0.0
                for part in self.between(to_compute):
                    seed = self.seed_of(part)
                    start_time = perf_counter()
                    seed_all(seed)
                    self._hashes = hashes.get(part)
                    self.again = owners[part] != position  # another rank's micro-batch is not added to the sum here
                    yield given[part]
                    sums.end_part(counts=not self.again)
                    self._guard.end_part()
                    busy_s += perf_counter() - start_time
                seconds = busy_s / len(to_compute) if to_compute else 0.0
                done = self._agree_on_scales(len(given), seconds) and sums.add_up(partial(self._group.reduce, op="sum"))
                done = done and all(
                    self._audit_part(part, members, owners[part], hashes.get(part), disputed) for part in audited
                )
        sums.hand_over()  # sets `.grad`, and updates the buffers
        self.weight = sums.weight()
        self.steps += 1

    def seed_of(self, part: int) -> int:
        """Return the random seed of the micro-batch with this index in the current step."""
        return crc32(f"{self.seed} {self.steps} {part}".encode())

    def weigh(self, count: float) -> None:
        """Add the current micro-batch's count, such as its number of valid targets, to the step's total, `weight`.

        Call it in the body of `for part in exact.parts(...)`. The total has the same bits on any number of ranks. A
        count outside 0 to 2**40 makes it NaN on all of them.
        """
        if not self.again:  # a rerun micro-batch must not count twice
            self._sums.weigh(float(count))

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a checkpoint needs to resume bitwise identically on any number of ranks.

        "grids" are the fixed-point scales of the tensors, and "seconds" each rank's estimated time per micro-batch.
        """
        return {
            "version": VERSION,
            "steps": self.steps,
            "grids": [*self._sums.grids],
            "seconds": {**self._seconds_per_part},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a `state_dict()`. Raise ValueError if it has a newer format, or is of another model."""
        version_of(state, "the state of ExactGradients")
        if len(state["grids"]) != len(self._sums.grids):
            raise ValueError(
                f"the state of ExactGradients is of a model with {len(state['grids'])} trainable parameters and "
                f"buffers, but this one has {len(self._sums.grids)}"
            )
        self.steps = state["steps"]
        self._sums.grids = [*state["grids"]]
        self._seconds_per_part = {**state["seconds"]}
        self._guard.is_first_step = True

    def _make_sums(self, model: nn.Module, comm: MPI.Intracomm, group: Among | None, algorithm: Any) -> FixedPointSums:
        """Create the fixed-point sums, on the model's device if the all-reduce supports its memory."""
        # The all-reduce of a fault-tolerant group supports only host memory, and MPI's own may too.
        make = HostSums if group or algorithm == "native" else sums_for
        return make(model, comm, MAX_DEFERRED, in_memory=group is None and algorithm == "auto")

    @contextmanager
    def _collecting_gradients(self) -> Iterator[None]:
        """Enclose a step in which hooks move each gradient into the sums.

        The random generators are restored on exit, or their state would depend on which micro-batches this rank ran.
        """
        with keeping_random_states(), ExitStack() as undo:
            for index, (_, parameter) in enumerate(self._sums.named_parameters):
                parameter.grad = None
                if parameter.requires_grad:
                    hook = partial(self._on_gradient, index)
                    undo.enter_context(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            yield

    def _on_gradient(self, index: int, parameter: Tensor) -> None:
        """Move a new gradient into the sums, unless the micro-batch is only a rerun. Hash it if it is audited."""
        assert parameter.grad is not None
        if self._hashes is not None:
            self._hashes[index] = crc32(host_floats(parameter.grad).data, self._hashes[index])
        if not self.again:
            self._sums.add(index, parameter.grad)
        parameter.grad = None

    def _agree_on_scales(self, parts: int, seconds: float) -> bool:
        """Choose each tensor's scale from its largest magnitude on any rank (a collective call).

        The same all-reduce compares the number of micro-batches and the models, and shares each rank's `seconds` per
        micro-batch. Return False if the step must be computed again.
        """
        # One all-reduce with "max" carries it all: `-parts` yields the minimum, and each rank fills only its own time.
        times = [seconds * (rank == self._group.rank) for rank in range(max(self._group.members) + 1)]
        message = host_vector([parts, -parts, *self._guard.summary(), *times, *self._sums.largest()])
        if not self._group.reduce(message, "max"):  # a rank failed during the all-reduce
            return False
        max_parts, fewest, *maxima = message.tolist()
        summary = Summary(*maxima[:SUMMARY_FIELDS])
        maxima = maxima[SUMMARY_FIELDS:]
        if max_parts != -fewest:
            problem = (
                f"the ranks have split the batch of step {self.steps + 1} into {-fewest:.0f} to {max_parts:.0f} parts"
            )
            raise in_step(MismatchError(f"{problem}: all must pass the whole batch, split identically"))
        if not parts:
            raise ValueError("a batch must have at least 1 part, got 0")
        # Update each rank's estimated time by a geometric moving average.
        for rank, measured_s in enumerate(maxima[: len(times)]):
            if estimate_s := self._seconds_per_part.get(rank, measured_s):
                # The decay ensures that an idle rank eventually gets a part again.
                factor = (measured_s / estimate_s) ** SMOOTHING if measured_s else IDLE_DECAY
                self._seconds_per_part[rank] = estimate_s * factor
        return self._check_state(summary, parts) and self._sums.fit(maxima[len(times) :], parts)

    def _check_state(self, summary: Summary, parts: int) -> bool:
        """Verify that all ranks hold the same model. Return False if the step must be computed again.

        A write to parameters in forward may need one more run, with no rank idle, to show that it is the same
        everywhere. With `audit`, a rank whose model differs from the majority's counts as faulty.
        """
        group = self._group
        if self._guard.needs_repetition(summary, parts) and not self._idle_ranks_run:
            self._idle_ranks_run = True
            return False
        try:
            # Compare the models. This returns False if a rank fails during one of its all-reduces.
            return self._guard.check(summary, parts, group)
        except DriftError as error:
            if not self.audit or not error.outvoted:
                raise
            fault = f"has silent data corruption: in step {self.steps + 1} its {error.tensor} differed"
            fault_error = FaultyRankError(f"rank {group.rank} on {gethostname()} {fault}")
            # Exclude the faulty ranks if the group can shrink, else raise on all ranks.
            group.part(fault_error if group.rank in error.outvoted else None)
            return False

    def _audit_part(
        self,
        part: int,
        members: Sequence[int],
        owner: int,
        hashes: Hashes | None,
        disputed: dict[int, dict[int, Hashes]],
    ) -> bool:
        """Compare the gradient hashes of the ranks that computed micro-batch `part` (a collective call).

        Return False if they differ, or a rank failed. After a first mismatch the micro-batch enters `disputed`: all
        ranks compute it in the rerun, and the majority shows who is faulty. `owner` is a position in `members`.
        """
        if part in disputed:
            ranks = [*members]
        else:
            ranks = [members[position] for position in sorted({owner, *auditors(owner, len(members), self.steps)})]
        # Gather by summing: each rank that computed it fills its own row with a 1 and its gradients' hashes.
        table = np.zeros((len(ranks), 1 + len(self._sums.named_parameters)), np.int64)
        if hashes is not None and self._group.rank in ranks:
            table[ranks.index(self._group.rank)] = [1, *hashes]
        if not self._group.reduce(torch.from_numpy(table), "sum"):  # a rank failed during the all-reduce
            return False
        rows: dict[int, Hashes] = {rank: row[1:] for rank, row in zip(ranks, table.tolist(), strict=True) if row[0]}
        if part not in disputed:
            if len(set(map(tuple, rows.values()))) > 1:
                disputed[part] = rows
            return part not in disputed
        faulty = faulty_ranks(disputed.pop(part), rows)
        error = None
        if (index := faulty.get(self._group.rank)) is not None:
            caveat = "" if len(faulty) < len(rows) else ", or another one,"
            error = FaultyRankError(
                f"rank {self._group.rank} on {gethostname()}{caveat} has silent data corruption: in step "
                f"{self.steps + 1} gradients of {self._sums.named_parameters[index][0]} differed"
            )
        # Exclude a rank with an error if the group can shrink, else raise on all ranks.
        self._group.part(error)
        return not faulty
