"""The reducer of a DistributedOptimizer, whose backward passes only accumulate gradients until the step."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

import hpcdl
from hpcdl.errors import HpcdlError, MismatchError, in_step
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.gradients import can_take_result
from hpcdl.torch.ddp.guards import MOST_UPDATES, OnLoad, listen
from hpcdl.torch.ddp.optimizer_overlap import EarlyReduction
from hpcdl.torch.ddp.reducer import Reducer, is_wrapped, reducers_of
from hpcdl.torch.ddp.status import GlobalStatus, Status
from hpcdl.torch.gradients import stored_values
from hpcdl.torch.instances import live_instances
from hpcdl.torch.objects import NamedTensors
from hpcdl.torch.private import outside_modes
from hpcdl.utils.uncompiled import never_compiled

if TYPE_CHECKING:
    from mpi4py import MPI

SYNCHRONIZE = (
    "call optimizer.synchronize() after each backward pass whose gradients are used, or wrap the model in "
    "DistributedDataParallel instead"
)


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
        from hpcdl.comm.channel import channel  # starts MPI

        self._program_channel = channel(comm)
        self.passes = passes
        self.sums_once = sums_once
        self._arrivals = Counter[int]()
        self._summed: set[int] = set()
        """The ids of the parameters whose gradient contains a sum over the ranks."""
        self._sends_ahead = sends_ahead
        self._early_reduction: EarlyReduction | None = None
        super().__init__(named_parameters, comm, **options)
        self.guards_sums = False  # `sums_once` does that here
        self.watch = UpdateWatch(len(self.slots), is_on=self.comm.size > 1)
        self.skips = Skips() if compares_skips else None

    def _build_buckets(self, named_parameters: NamedTensors, existing_buckets: list[Bucket]) -> None:
        """Also create the copies that are sent during backward, if they can be."""
        if self._early_reduction:
            self._early_reduction.finish(keep=False)
        super()._build_buckets(named_parameters, existing_buckets)
        sends_ahead = self._sends_ahead and self._between_nodes and self.allreduce.any_order
        self._early_reduction = (
            EarlyReduction(self.buckets, self.gradients, self.allreduce, self.comm, self.control_comm)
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
            self._early_reduction.finish() if self._early_reduction and self.hook is self.allreduce else buckets
        )

    @staticmethod
    def _on_arrival(reference: weakref.ref[StepReducer], parameter_id: int, _: Tensor) -> None:
        """Before autograd accumulates a gradient, see whether `.grad` is the program's. It runs for every gradient."""
        self = reference()
        if self is None or parameter_id not in self.index_of:
            return
        index = self.index_of[parameter_id]
        name, parameter, _ = self.slots[index]
        watch = self.watch
        watch.gradients += 1
        if watch.gradients > watch.limit:
            reducers = reducers_of(parameter)
            if all(each.sync.enabled for each in reducers):
                self.status_exchange.sample_pass()
            else:  # the program has asked for local steps
                self.status_exchange.drop_pass_sample()
                watch.forget()
            reductions = sum(each.reductions for each in reducers)
            per_pass = len(self._new_gradients or self.slots)
            if watch.keeps_changing(parameter, per_pass=per_pass, reductions=reductions):
                self.status_exchange.drop_pass_sample()  # no further pass is sampled, so it would be out of date
                self._refuse_drift(name)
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

    def _refuse_drift(self, name: str) -> None:
        """Raise HpcdlError if another rank changes its parameters too, and to other values.

        Backward is not a collective call here. All ranks may make the same changes, or one alone examine the model.
        """
        from hpcdl.comm.channel import channel
        from hpcdl.diagnostics import missed_reduction, watch

        with outside_modes():
            values = hash(tuple(read([checksum(slot.parameter) for slot in self.slots])))
        control = channel(self.control_comm)
        if missed_reduction.drifts_apart(watch.watch().client, control, self._program_channel, values, watch.has_left):
            raise HpcdlError(
                f"{name} has changed {MOST_UPDATES} times between backward passes without a step() of its "
                f"DistributedOptimizer, so the ranks' models drift apart: {SYNCHRONIZE}. If these are local steps, as "
                "in Reptile, run them under `with optimizer.skip_synchronize():`"
            )

    @contextmanager
    def comparing_last_pass(self) -> Iterator[None]:
        """Have a reduction inside compare the parameters as a repeated backward pass had them, not as they are now."""
        one_pass = len(self._new_gradients)
        self.status_exchange.hold_pass_sample()
        yield
        self.watch.limit = min(self.watch.limit, one_pass or inf)  # so that the next step's second pass is sampled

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
        if self.gradients.as_views and self.changes and not self.changes.is_covered(parameter):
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
        if self._early_reduction and self.hook is self.allreduce and index < self._first_table:
            self._early_reduction.on_gradient(index)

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
        self.watch.restart()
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


class UpdateWatch:
    """Notices if backward passes, updates and cleared gradients alternate, but a DistributedOptimizer never reduces.

    It looks at one parameter per pass, and only once there are more passes than the last step had. Values are compared,
    since fused optimisers and writes through `.data` leave the version counters alone.
    """

    def __init__(self, parameters: int, *, is_on: bool) -> None:
        self.gradients = 0
        """How many have arrived since the last step."""
        self._gradients_per_step: float = parameters if is_on else inf
        self.limit = self._gradients_per_step
        """The caller calls `keeps_changing` when `gradients` exceeds this."""
        self._has_stepped = False
        self._sees_loads: set[int] = set()
        """The ids of the parameters whose modules report `load_state_dict`."""
        self._observations: dict[int, tuple[int, int, int]] = {}
        """By the id of a parameter: its checksum, the reductions of it so far, and the updates since the last one."""

    def restart(self) -> None:
        """Note a step or a reduction."""
        if self.gradients and self._gradients_per_step != inf:
            self._gradients_per_step = self.gradients
        self.gradients = 0
        self.limit = self._gradients_per_step
        self._has_stepped = True
        self.forget()

    def forget(self) -> None:
        """Excuse the updates so far."""
        self._observations = {}

    def keeps_changing(self, parameter: Tensor, *, per_pass: int, reductions: int) -> bool:
        """Return True, once between two steps, if a parameter that is about to get a gradient has had too many updates.

        `reductions` counts those of other reducers too.
        """
        self.limit = self.gradients + per_pass - 1
        gradient = parameter.grad
        if gradient is not None and stored_values(gradient).any():
            return False  # it accumulates
        value = int(checksum(parameter))
        old_value, reductions_before, updates = self._observations.get(id(parameter), (value, reductions, 0))
        updates = updates + (value != old_value) if reductions == reductions_before else 0
        self._observations[id(parameter)] = value, reductions, updates
        if updates and self._has_stepped:
            listen(self)
        if updates == 1 and id(parameter) not in self._sees_loads:
            self._watch_loads(parameter)
        if updates >= MOST_UPDATES:
            self.limit = inf
        return updates >= MOST_UPDATES

    def before_update(self, _: Optimizer) -> None:
        """Another optimiser steps. As ours has worked before, that is a phase of local training, and no fault."""
        self.forget()

    def _watch_loads(self, parameter: Tensor) -> None:
        """Excuse the changes that `load_state_dict` makes to this parameter from now on."""
        self._sees_loads.add(id(parameter))
        for module in live_instances(nn.Module):
            if any(each is parameter for each in vars(module).get("_parameters", {}).values()):
                hook = OnLoad(partial(UpdateWatch._on_load, weakref.ref(self)))
                handle = module.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
                weakref.finalize(self, handle.remove).atexit = False

    @staticmethod
    def _on_load(reference: weakref.ref[UpdateWatch]) -> None:
        if self := reference():
            self.forget()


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
