"""The path of a gradient: from its parameter's hook into a bucket, through a collective, and back as `.grad`.

1. `_on_gradient` counts a gradient, and copies it unless it is short. With overlap, a full bucket starts at once.
2. The first gradient of a backward pass calls `begin`, which has autograd call `reduce` at the end of that pass.
3. `finish` compares the ranks' states in one small all-reduce, passes the other buckets to `hook`, and waits for all.

The program may write to its gradients at any time but between a bucket's start and the end of `finish`. A bucket's
members are fixed, so the bits do not depend on the order in which gradients arrive. All other features attach at the
extension points in `self.on`; reducer.py lists them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.torch.ddp.agreement import FRESH, Agreement, Report, Verdict
from hpcdl.torch.ddp.buckets import Bucket, ShortGradients
from hpcdl.torch.ddp.hooks import AllReduce, Hook
from hpcdl.torch.ddp.overlap import Overlap
from hpcdl.torch.ddp.parameter_hooks import ParameterHooks
from hpcdl.torch.ddp.points import Points
from hpcdl.torch.ddp.sync import SyncState
from hpcdl.torch.private import at_the_end_of_backward

if TYPE_CHECKING:
    from mpi4py import MPI


class BucketReducer:
    """Reduces the gradients of the buckets given to `use` at the end of each backward pass; made on all ranks."""

    def __init__(self, allreduce: AllReduce, meeting: MPI.Intracomm, on: Points[Any], *, compares: bool) -> None:
        """`meeting` serves the main thread while buckets are in flight. `compares`: check for parameter drift."""
        self.allreduce, self.meeting, self.on, self.compares = allreduce, meeting, on, compares
        self.hook: Hook = allreduce
        """The collective: reduces one bucket in place. With overlap it may run on the progress thread."""
        self.sync = SyncState()
        self.waited_s = 0.0
        """The time that backward has spent waiting for reductions."""
        # Parameters own their hooks in C++, where the garbage collector cannot see a cycle.
        self.parameter_hooks = ParameterHooks(partial(self._on_gradient, weakref.ref(self)))

    def use(self, buckets: list[Bucket], in_flight: Overlap | None) -> None:
        """Plan the all-reduce of these buckets and hook their parameters (a collective call)."""
        self.buckets, self.in_flight, self._short = buckets, in_flight, ShortGradients()
        self.allreduce.bind(buckets)
        self.slots = [slot for bucket in buckets for slot in bucket.slots]
        self._watch([(slot.name, slot.parameter) for slot in self.slots])
        self._reset()

    def _watch(self, named: Sequence[tuple[str, Tensor]]) -> None:
        self.named, self._agreement = named, Agreement(named, self.meeting)
        self.numbers = {id(each): number for number, (_, each) in enumerate(named)}
        self._fresh = {number for number, (_, each) in enumerate(named) if each.grad is not None}
        """The parameters that have got a gradient since the last reduction."""
        self._usage: list[int] = []
        self.parameter_hooks.add(each for _, each in named)

    def _reset(self) -> None:
        self.end: Callable[[], object] = lambda: None
        """Returns the running pass's final callback, or None. Only autograd holds it, so it dies if backward raises."""
        self._unfinished, self._short.waiting = False, {}
        if self.in_flight:
            self.in_flight.reset()

    # ---- from a hook into a bucket -------------------------------------------------------------------------------

    def begin(self, *_: object) -> None:
        """Queue the reduction for the end of the running backward pass, unless that is done."""
        if self.end() is None:
            self.settle()
            for call in self.on.before_pass:
                call(self)
            reduces = self.sync.enabled and (self.sync.required or self.sync.requested)
            at_the_end_of_backward(end := partial(self._ended, reduces))
            self.end, self._unfinished = weakref.ref(end), reduces

    def is_reducing(self) -> bool:
        """Return whether a backward pass is running that will end with a reduction."""
        return self._unfinished and self.end() is not None

    @staticmethod
    def _on_gradient(me: weakref.ref[BucketReducer], parameter: Tensor) -> None:
        """The hook that autograd calls once it has accumulated a gradient. It runs for each, so it makes few calls."""
        if (self := me()) is None:
            return
        if self.end() is None:
            self.first_arrived(parameter)  # which may make new buckets
        if (number := self.numbers.get(id(parameter))) is None:
            return
        self._fresh.add(number)
        if (overlap := self.in_flight) and overlap.started and overlap.is_repeat(number):
            return
        if not self._short.may_wait(number, parameter.grad):
            self.arrived(number)
        if overlap and self._unfinished and overlap.count(number):
            if overlap.full and not self.parameter_hooks.others_may_write(parameter):
                for bucket in overlap.ready(self.hook):
                    if bucket.device.is_host:
                        bucket.gather(self.on.take, is_due=True)
                    for call in self.on.before_start:
                        call(self, bucket)
                    overlap.start(self.hook, bucket)
            overlap.poll()

    def first_arrived(self, parameter: Tensor) -> None:
        """Begin the backward pass with a parameter's gradient, unless that parameter is no longer reduced here."""
        if id(parameter) in self.numbers:
            self.begin()

    def arrived(self, number: int) -> None:
        """Copy a gradient into its bucket, and learn whether the next ones may wait for `Bucket.gather`."""
        self._short.learn(number, self.slots[number])
        self.on.take(self.slots[number], self._unfinished)

    def _ended(self, synchronises: bool) -> None:
        if synchronises:
            began = perf_counter()
            self.reduce()
            self.waited_s += perf_counter() - began
        else:
            for bucket in self.buckets:
                bucket.gather(self.on.take, is_due=False)
            self._reset()

    # ---- from the buckets through the collective -----------------------------------------------------------------

    def reduce(self) -> None:
        """Reduce all gradients now, inside or outside a backward pass (a collective call)."""
        for call in () if self._unfinished else self.on.before_pass:
            call(self)
        self.finish(Report(completed=True))

    @torch.no_grad()
    def finish(self, report: Report) -> None:
        """Reduce the buckets that have not started, and wait for all (a collective call)."""
        for bucket in (rest := self.unstarted()):
            bucket.gather(self.on.take, is_due=True)
        verdict = self.agree(report)
        if verdict.raised:
            self.drain(verdict.started)
            return
        if not any(skips(self, verdict) for skips in self.on.skips_sum):
            self._sum(rest)
        if self.in_flight:
            self.in_flight.learn_counts()
        for call in self.on.after_sum:
            call(self, verdict)
        # A parameter that no rank has used keeps None: an optimiser would decay a weight whose gradient is zeros.
        for slot, used_here, used_anywhere in zip(self.slots, report.usage, verdict.usage, strict=True):
            if used_anywhere and not used_here and slot.parameter.grad is None:
                slot.show()
        self._reset()
        for call in self.on.after_reduction:
            call(self, verdict)

    def unstarted(self) -> list[Bucket]:
        """Return the buckets that are not in flight."""
        return [each for each in self.buckets if not (self.in_flight and each.index in self.in_flight.started)]

    def _sum(self, buckets: Sequence[Bucket]) -> None:
        for bucket in buckets:
            self.in_flight.start(self.hook, bucket) if self.in_flight else self.hook(bucket)
        if self.in_flight:
            self.in_flight.wait()

    def agree(self, report: Report) -> Verdict:
        """Complete this rank's report and exchange it (a collective call). MismatchError if the ranks have diverged."""
        report.started = bool(self.in_flight and self.in_flight.started)
        report.usage = [each.grad is not None for _, each in self.named]
        for add_to in self.on.before_exchange:
            add_to(self, report)
        verdict = self._agreement.exchange(report, self._fresh, compares=self.compares)
        if report.reduces:
            if self._fresh or max(verdict.usage, default=0) >= FRESH:  # not so in a pass of torch.autograd.grad
                self.sync.requested = False
            self._fresh, self._usage = set(), verdict.usage
        for call in self.on.after_exchange:
            call(self, report, verdict)
        return verdict

    def settle(self) -> None:
        """If the last backward pass raised on all ranks, complete what it has started, so that training can go on."""
        if self._unfinished:
            self.drain(self.agree(Report(raised=True)).started)

    def drain(self, started: int = True) -> None:
        """Give up this reduction on all ranks. If any rank has `started` buckets, the others must match them."""
        if self.in_flight and started:
            self._sum(self.unstarted())
            for call in self.on.after_drain:
                call(self)
        self._reset()
