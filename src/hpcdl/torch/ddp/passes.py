"""The reducer of a DistributedOptimizer, whose backward passes only accumulate gradients until the step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor

import hpcdl
from hpcdl.torch.ddp.ahead import Ahead
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.reducer import Reducer
from hpcdl.torch.ddp.skips import Skips
from hpcdl.torch.objects import Named

if TYPE_CHECKING:
    from mpi4py import MPI


class StepReducer(Reducer):
    """Reduces only when `reduce` is called. It can limit the backward `passes` before that, and refuse to sum twice."""

    def __init__(
        self,
        named: Named,
        comm: MPI.Comm | None,
        stays_sparse: Callable[[Tensor], bool],
        *,
        passes: int | None = None,
        sums_once: bool = False,
        sends_ahead: bool = True,
        compares_skips: bool = False,
        **options: Any,
    ) -> None:
        self.passes = passes
        self.sums_once = sums_once
        self._stays_sparse = stays_sparse
        self._arrivals = Counter[int]()
        self._summed: set[int] = set()
        """The ids of the parameters whose gradient contains a sum over the ranks."""
        self._sends_ahead = sends_ahead
        self._ahead: Ahead | None = None
        super().__init__(named, comm, **options)
        self.skips = Skips() if compares_skips else None
        if self.skips:
            self.extensions.before_exchange.append(self.skips.report)
            self.extensions.after_reduction.append(self.skips.compare)

    def _build_buckets(self, named: Named, kept: list[Bucket]) -> None:
        """Also create the copies that are sent during backward, if they can be."""
        if self._ahead:
            self._ahead.finish(keep=False)
        super()._build_buckets(named, kept)
        sends_ahead = self._sends_ahead and self._between_nodes and self.allreduce.any_order
        self._ahead = Ahead(self.buckets, self.allreduce, self.comm, self.control_comm) if sends_ahead else None

    def _sum_buckets(self, buckets: Sequence[Bucket]) -> None:
        """Take the sums of the copies that are still valid, and reduce the other buckets."""
        super()._sum_buckets(self._ahead.finish() if self._ahead and self.hook is self.allreduce else buckets)

    def _on_first_gradient(self, parameter: Tensor) -> None:
        """Do nothing: backward is not a collective call here, so no reduction is queued."""

    def _store_gradient(self, index: int) -> None:
        """Move a new gradient into its bucket, count the backward pass, and send a copy of the bucket if it is full."""
        slot = self.slots[index]
        parameter = slot.parameter
        gradient = slot.parameter.grad
        if gradient is None or (self.changes and not self.changes.is_covered(parameter)):
            return  # a converted parameter gets its new place in the step
        if (self.passes or self.sums_once) and not slot.holds_gradient():  # the old gradient was set to None
            self._arrivals[id(parameter)] = 0
            self._summed.discard(id(parameter))
        if self.skips and not gradient.is_sparse:
            self.skips.on_gradient(slot)
        if not (gradient.is_sparse and self._stays_sparse(parameter)):
            will_reduce = True
            self.extensions.store_gradient(slot, will_reduce)
        if self.passes:
            self._arrivals[id(parameter)] += 1
            if self._arrivals[id(parameter)] > self.passes:
                raise RuntimeError(
                    f"{slot.name} has got gradients from more than backward_passes_per_step={self.passes} backward "
                    "passes before step(): pass a larger number, or call optimizer.zero_grad() to start again"
                )
        if self._ahead and self.hook is self.allreduce:
            self._ahead.on_gradient(index)

    def reduce(self) -> None:
        """Reduce all gradients (a collective call)."""
        again = []
        if self._summed:
            again = [slot.name for slot in self.slots if id(slot.parameter) in self._summed and slot.holds_gradient()]
        if again:
            raise RuntimeError(
                f"the gradient of {again[0]} is a sum over the ranks, and would be summed once more: call "
                "optimizer.zero_grad() between steps, and after synchronize() call step() under "
                "`with optimizer.skip_synchronize():`"
            )
        super().reduce()
        self.forget()
        if self.sums_once:
            self._summed = {id(slot.parameter) for slot in self.slots if slot.holds_gradient()}

    def forget(self) -> None:
        """Reset the count of backward passes, and the record of which gradients are already sums."""
        self._arrivals.clear()
        self._summed.clear()
        if self.skips:
            self.skips.cleared()

    def any_rank_has_new_gradients(self) -> bool:
        """Return whether any rank has run a backward pass since the last reduction (a collective call)."""
        return bool(hpcdl.allreduce(np.array([len(self._new_gradients)]), self.control_comm, op="max")[0])
