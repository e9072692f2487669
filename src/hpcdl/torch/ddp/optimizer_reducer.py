"""The reducer of a DistributedOptimizer, whose backward passes only accumulate gradients until the step."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor

import hpcdl
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.gradients import can_take_result
from hpcdl.torch.ddp.optimizer_overlap import EarlyCopies
from hpcdl.torch.ddp.reducer import Reducer, is_wrapped
from hpcdl.torch.ddp.status import GlobalStatus, Status
from hpcdl.torch.gradients import stored_values
from hpcdl.torch.objects import NamedTensors
from hpcdl.utils.uncompiled import never_compiled

if TYPE_CHECKING:
    from mpi4py import MPI


@never_compiled
class StepReducer(Reducer):
    """Reduces only when `reduce` is called. It can limit the backward `passes` before that, and refuse to sum twice."""

    def __init__(
        self,
        named_parameters: NamedTensors,
        comm: MPI.Comm | None,
        *,
        passes: int | None = None,
        sums_once: bool = False,
        sends_ahead: bool = True,
        compares_skips: bool = False,
        **options: Any,
    ) -> None:
        self.passes = passes
        self.sums_once = sums_once
        self._arrivals = Counter[int]()
        self._summed: set[int] = set()
        """The ids of the parameters whose gradient contains a sum over the ranks."""
        self._sends_ahead = sends_ahead
        self._early_copies: EarlyCopies | None = None
        super().__init__(named_parameters, comm, **options)
        self.guards_sums = False  # `sums_once` does that here
        self.skips = Skips() if compares_skips else None

    def _build_buckets(self, named_parameters: NamedTensors, existing_buckets: list[Bucket]) -> None:
        """Also create the copies that are sent during backward, if they can be."""
        if self._early_copies:
            self._early_copies.finish(keep=False)
        super()._build_buckets(named_parameters, existing_buckets)
        sends_ahead = self._sends_ahead and self._between_nodes and self.allreduce.any_order
        self._early_copies = (
            EarlyCopies(self.buckets, self.gradients, self.allreduce, self.comm, self.control_comm)
            if sends_ahead
            else None
        )

    def _set_parameters(self, named_parameters: Sequence[tuple[str, Tensor]]) -> None:
        """Also hook the arrival of gradients: no hook runs when a backward pass begins."""
        self.parameter_hooks.on_arrival = partial(self._on_arrival, weakref.ref(self))
        self._is_added = [False] * len(named_parameters)
        """Whether autograd adds each parameter's newest gradient to the tensor that had the one before."""
        super()._set_parameters(named_parameters)

    def _sum_buckets(self, buckets: Sequence[Bucket]) -> None:
        """Take the sums of the copies that are still valid, and reduce the other buckets."""
        super()._sum_buckets(
            self._early_copies.finish() if self._early_copies and self.hook is self.allreduce else buckets
        )

    @staticmethod
    def _on_arrival(reference: weakref.ref[StepReducer], parameter_id: int, _: Tensor) -> None:
        """Before autograd accumulates a gradient, see whether `.grad` is the program's. It runs for every gradient."""
        self = reference()
        if self is None or parameter_id not in self.index_of:
            return
        index = self.index_of[parameter_id]
        parameter = self.slots[index].parameter
        gradient = parameter.grad
        self.gradients.previous[index] = gradient
        if gradient is None or self.slots[index].holds_gradient():
            self._is_added[index] = gradient is not None
            return
        self._is_added[index] = self.gradients.is_remembered(index)
        is_due = parameter_id in self._summed or self._arrivals[parameter_id] == self.passes
        is_own = is_due and (gradient.is_sparse or can_take_result(gradient, parameter))
        if is_own and not stored_values(gradient).any():  # the program clears it in place
            self._arrivals[parameter_id] = 0
            self._summed.discard(parameter_id)

    @staticmethod
    def _on_gradient(reference: weakref.ref[Any], parameter: Tensor) -> None:
        """Take a new gradient. Backward is not a collective call here, so no reduction is queued."""
        self = reference()
        if self is not None and id(parameter) in self.index_of:
            index = self.index_of[id(parameter)]
            self._new_gradients.add(index)
            self._store_gradient(index)

    def _store_gradient(self, index: int) -> None:
        """Keep a new gradient, count the backward pass, and send a copy of the bucket if it is full."""
        slot = self.slots[index]
        parameter = slot.parameter
        gradient = parameter.grad
        if gradient is None:
            return
        if self.gradients.as_views and not self.changes.is_covered(parameter):
            return  # a converted parameter gets its new place in the step
        if gradient.requires_grad:
            slot.store_gradient()  # raises
        if (self.passes or self.sums_once) and not self._is_added[index]:  # the old gradient was set to None
            self._arrivals[id(parameter)] = 0
            self._summed.discard(id(parameter))
        if self.skips:
            self.skips.on_gradient(id(parameter), is_added=self._is_added[index])
        self._keep(index, parameter)
        if self.passes:
            self._arrivals[id(parameter)] += 1
            if self._arrivals[id(parameter)] > self.passes:
                raise RuntimeError(
                    f"{slot.name} has got gradients from more than backward_passes_per_step={self.passes} backward "
                    "passes before step(): pass a larger number, or call optimizer.zero_grad() to start again"
                )
        if self._early_copies and self.hook is self.allreduce and index < self._first_table:
            self._early_copies.on_gradient(index)

    def _keep(self, index: int, parameter: Tensor) -> None:
        """Give a new gradient memory of its own, and note its tensor if passes are counted."""
        gradients = self.gradients
        if gradients.as_views or not gradients.can_wait(index, parameter):
            gradients.store(index, will_reduce=False)
        previous = gradients.previous.pop(index, None)
        counts_passes = self.passes or self.sums_once or self.skips
        # Autograd adds a dense gradient to a sparse one in a new tensor.
        if counts_passes and not (self._is_added[index] and parameter.grad is previous):
            gradients.remember(index)

    def reduce_buckets(self, status: Status) -> GlobalStatus:
        """Also compare how many steps the ranks have skipped."""
        if self.skips and any(each.grad is not None for _, each in self.reduced_parameters):
            self.skips.report(status)
        global_status = super().reduce_buckets(status)
        if self.skips:
            self.skips.compare(global_status)
        return global_status

    def reduce(self) -> None:
        """Reduce all gradients (a collective call)."""
        again = []
        if self._summed:
            again = [slot.name for index, slot in enumerate(self.slots) if self._holds_sum(index)]
        if again:
            raise RuntimeError(
                f"the gradient of {again[0]} is a sum over the ranks, and would be summed once more: call "
                "optimizer.zero_grad() between steps, and after synchronize() call step() under "
                "`with optimizer.skip_synchronize():`"
            )
        try:
            super().reduce()
        except (KeyboardInterrupt, SystemExit) as interrupt:
            self._tell_peers(interrupt)
            raise
        self.forget()
        if self.passes or self.sums_once or self.skips:
            self.gradients.remember_all()
        if self.sums_once:
            self._summed = {id(each) for _, each in self.reduced_parameters if each.grad is not None}

    def _holds_sum(self, index: int) -> bool:
        """Return whether the `.grad` of this parameter is still the one that a sum over the ranks was written to."""
        slot = self.slots[index]
        if id(slot.parameter) not in self._summed:
            return False
        if slot.holds_gradient():
            return True
        return self.gradients.is_remembered(index) and bool(stored_values(slot.parameter.grad).any())  # type: ignore[arg-type]

    def unreduced_parameter(self) -> Tensor | None:
        """Return a parameter whose gradient is new on this rank, if there are other ranks and no wrapper reduces it."""
        for index in self._new_gradients if self.comm.size > 1 else ():
            parameter = self.slots[index].parameter
            if parameter.grad is not None:
                return None if is_wrapped(parameter) else parameter
        return None

    def forget(self) -> None:
        """Reset the count of backward passes, and the record of which gradients are already sums."""
        self._arrivals.clear()
        self._summed.clear()
        if self.skips:
            self.skips.cleared()

    def any_rank_has_new_gradients(self) -> bool:
        """Return whether any rank has run a backward pass since the last reduction (a collective call)."""
        return bool(hpcdl.allreduce(np.array([len(self._new_gradients)]), self.control_comm, op="max")[0])


class Skips:
    """Counts how often a rank has cleared unreduced gradients and computed new ones, for the ranks to compare."""

    def __init__(self) -> None:
        self._unreduced: set[int] = set()
        self._count = 0
        self._is_cleared = False

    def cleared(self) -> None:
        """Note the optimiser's `zero_grad`, which may zero in place."""
        self._is_cleared = bool(self._unreduced)

    def on_gradient(self, parameter_id: int, *, is_added: bool) -> None:
        """Note a gradient of a parameter. Unless it `is_added` to the last, that was set to None."""
        if self._is_cleared or (parameter_id in self._unreduced and not is_added):
            self._count = self._count + 1
            self._is_cleared = False
            self._unreduced = set()
        self._unreduced.add(parameter_id)

    def report(self, status: Status) -> None:
        """Report the count, if this rank has unreduced gradients."""
        if self._unreduced and not self._is_cleared:
            status.discards = self._count

    def compare(self, global_status: GlobalStatus) -> None:
        """Raise MismatchError on all ranks if their counts differ, and count from zero."""
        self._count = 0
        self._is_cleared = False
        self._unreduced = set()
        if (ahead := global_status.discards - global_status.lowest.discards) > 0:
            raise in_step(
                MismatchError(
                    f"a rank has skipped {ahead} optimiser step(s) that another has not, so it is at a later batch. "
                    "Call optimizer.synchronize() before a GradScaler or a test for NaN decides on the step, and "
                    "step under optimizer.skip_synchronize()"
                )
            )
