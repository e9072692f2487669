"""The path of a gradient: from its parameter's hook into a bucket, through a collective, and back as `.grad`.

1. `_on_gradient` counts a gradient, and copies it unless it is short. With overlap, a full bucket starts at once.
2. The first gradient of a backward pass calls `begin`, which has autograd call `reduce` at the end of that pass.
3. `reduce_buckets` compares the ranks' states in one small all-reduce, passes the other buckets to `hook`, and waits for all.

The program may write to its gradients at any time but between a bucket's start and the end of `reduce_buckets`. A bucket's
members are fixed, so the bits do not depend on the order in which gradients arrive. All other features attach at the
extension points in `self.extensions`; reducer.py lists them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.torch.ddp.agreement import NEW_GRADIENT, GlobalStatus, Status, StatusExchange
from hpcdl.torch.ddp.buckets import Bucket, SmallGradients
from hpcdl.torch.ddp.hooks import AllReduce, Hook
from hpcdl.torch.ddp.overlap import BucketScheduler
from hpcdl.torch.ddp.parameter_hooks import ParameterHooks
from hpcdl.torch.ddp.points import ExtensionPoints
from hpcdl.torch.ddp.sync import SyncState
from hpcdl.torch.private import at_the_end_of_backward

if TYPE_CHECKING:
    from mpi4py import MPI


class BucketReducer:
    """Reduces the gradients of the buckets given to `use` at the end of each backward pass; made on all ranks."""

    def __init__(
        self,
        allreduce: AllReduce,
        control_comm: MPI.Intracomm,
        extensions: ExtensionPoints[Any],
        *,
        compare_parameters: bool,
    ) -> None:
        """`control_comm` serves the main thread while buckets are in flight. `compare_parameters`: check for parameter drift."""
        self.allreduce, self.control_comm, self.extensions, self.compare_parameters = (
            allreduce,
            control_comm,
            extensions,
            compare_parameters,
        )
        self.hook: Hook = allreduce
        """The collective: reduces one bucket in place. With overlap it may run on the progress thread."""
        self.sync = SyncState()
        self.waited_s = 0.0
        """The time that backward has spent waiting for reductions."""
        # Parameters own their hooks in C++, where the garbage collector cannot see a cycle.
        self.parameter_hooks = ParameterHooks(partial(self._on_gradient, weakref.ref(self)))

    def set_buckets(self, buckets: list[Bucket], scheduler: BucketScheduler | None) -> None:
        """Plan the all-reduce of these buckets and hook their parameters (a collective call)."""
        self.buckets, self.scheduler, self._small_gradients = buckets, scheduler, SmallGradients()
        self.allreduce.bind(buckets)
        self.slots = [slot for bucket in buckets for slot in bucket.slots]
        self._hook_parameters([(slot.name, slot.parameter) for slot in self.slots])
        self._reset()

    def _hook_parameters(self, named: Sequence[tuple[str, Tensor]]) -> None:
        self.named, self._status_exchange = named, StatusExchange(named, self.control_comm)
        self.index_of = {id(each): index for index, (_, each) in enumerate(named)}
        self._new_gradients = {index for index, (_, each) in enumerate(named) if each.grad is not None}
        """The parameters that have got a gradient since the last reduction."""
        self._usage: list[int] = []
        self.parameter_hooks.add(each for _, each in named)

    def _reset(self) -> None:
        self.final_callback: Callable[[], object] = lambda: None
        """Returns the running pass's final callback, or None. Only autograd holds it, so it dies if backward raises."""
        self._reduction_pending, self._small_gradients.deferred = False, {}
        if self.scheduler:
            self.scheduler.reset()

    # ---- from a hook into a bucket -------------------------------------------------------------------------------

    def begin_backward(self, *_: object) -> None:
        """Queue the reduction for the end of the running backward pass, unless that is done."""
        if self.final_callback() is None:
            self.prepare_pass()
            for call in self.extensions.before_pass:
                call(self)
            reduces = self.sync.enabled and (self.sync.required or self.sync.requested)
            at_the_end_of_backward(end := partial(self._end_backward, reduces))
            self.final_callback, self._reduction_pending = weakref.ref(end), reduces

    def is_reducing(self) -> bool:
        """Return whether a backward pass is running that will end with a reduction."""
        return self._reduction_pending and self.final_callback() is not None

    @staticmethod
    def _on_gradient(reference: weakref.ref[BucketReducer], parameter: Tensor) -> None:
        """The hook that autograd calls once it has accumulated a gradient. It runs for each, so it makes few calls."""
        if (self := reference()) is None:
            return
        if self.final_callback() is None:
            self._on_first_gradient(parameter)  # which may make new buckets
        if (index := self.index_of.get(id(parameter))) is None:
            return
        self._new_gradients.add(index)
        if (scheduler := self.scheduler) and scheduler.started and scheduler.is_late(index):
            return
        if not self._small_gradients.defer_copy(index, parameter.grad):
            self._store_gradient(index)
        if scheduler and self._reduction_pending and scheduler.count_gradient(index):
            if scheduler.full and not self.parameter_hooks.others_may_write(parameter):
                for bucket in scheduler.ready_buckets(self.hook):
                    if bucket.device.is_host:
                        bucket.copy_gradients(self.extensions.store_gradient, will_reduce=True)
                    for call in self.extensions.before_start:
                        call(self, bucket)
                    scheduler.start(self.hook, bucket)
            scheduler.poll()

    def _on_first_gradient(self, parameter: Tensor) -> None:
        """Begin the backward pass with a parameter's gradient, unless that parameter is no longer reduced here."""
        if id(parameter) in self.index_of:
            self.begin_backward()

    def _store_gradient(self, index: int) -> None:
        """Copy a gradient into its bucket, and learn whether the next ones may wait for `Bucket.copy_gradients`."""
        self._small_gradients.learn(index, self.slots[index])
        self.extensions.store_gradient(self.slots[index], self._reduction_pending)

    def _end_backward(self, synchronises: bool) -> None:
        if synchronises:
            began = perf_counter()
            self.reduce()
            self.waited_s += perf_counter() - began
        else:
            for bucket in self.buckets:
                bucket.copy_gradients(self.extensions.store_gradient, will_reduce=False)
            self._reset()

    # ---- from the buckets through the collective -----------------------------------------------------------------

    def reduce(self) -> None:
        """Reduce all gradients now, inside or outside a backward pass (a collective call)."""
        for call in () if self._reduction_pending else self.extensions.before_pass:
            call(self)
        self.reduce_buckets(Status(completed=True))

    @torch.no_grad()
    def reduce_buckets(self, status: Status) -> None:
        """Reduce the buckets that have not started, and wait for all (a collective call)."""
        for bucket in (rest := self.unstarted_buckets()):
            bucket.copy_gradients(self.extensions.store_gradient, will_reduce=True)
        global_status = self.exchange_status(status)
        if global_status.raised:
            self.abort_reduction(global_status.started)
            return
        if not any(skips(self, global_status) for skips in self.extensions.skip_sum):
            self._sum_buckets(rest)
        if self.scheduler:
            self.scheduler.learn_counts()
        for call in self.extensions.after_sum:
            call(self, global_status)
        # A parameter that no rank has used keeps None: an optimiser would decay a weight whose gradient is zeros.
        for slot, used_here, used_anywhere in zip(self.slots, status.usage, global_status.usage, strict=True):
            if used_anywhere and not used_here and slot.parameter.grad is None:
                slot.set_as_gradient()
        self._reset()
        for call in self.extensions.after_reduction:
            call(self, global_status)

    def unstarted_buckets(self) -> list[Bucket]:
        """Return the buckets that are not in flight."""
        return [each for each in self.buckets if not (self.scheduler and each.index in self.scheduler.started)]

    def _sum_buckets(self, buckets: Sequence[Bucket]) -> None:
        for bucket in buckets:
            self.scheduler.start(self.hook, bucket) if self.scheduler else self.hook(bucket)
        if self.scheduler:
            self.scheduler.wait()

    def exchange_status(self, status: Status) -> GlobalStatus:
        """Complete this rank's report and exchange it (a collective call). MismatchError if the ranks have diverged."""
        status.started = bool(self.scheduler and self.scheduler.started)
        status.usage = [each.grad is not None for _, each in self.named]
        for add_to in self.extensions.before_exchange:
            add_to(self, status)
        global_status = self._status_exchange.exchange(
            status, self._new_gradients, compare_parameters=self.compare_parameters
        )
        if status.reduces:
            if (
                self._new_gradients or max(global_status.usage, default=0) >= NEW_GRADIENT
            ):  # not so in a pass of torch.autograd.grad
                self.sync.requested = False
            self._new_gradients, self._usage = set(), global_status.usage
        for call in self.extensions.after_exchange:
            call(self, status, global_status)
        return global_status

    def prepare_pass(self) -> None:
        """If the last backward pass raised on all ranks, complete what it has started, so that training can go on."""
        if self._reduction_pending:
            self.abort_reduction(self.exchange_status(Status(raised=True)).started)

    def abort_reduction(self, started: int = True) -> None:
        """Give up this reduction on all ranks. If any rank has `started` buckets, the others must match them."""
        if self.scheduler and started:
            self._sum_buckets(self.unstarted_buckets())
            for call in self.extensions.after_abort:
                call(self)
        self._reset()
