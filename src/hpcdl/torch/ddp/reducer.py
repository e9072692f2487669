"""When which gradients are reduced: what DistributedDataParallel and DistributedOptimizer share.

A hook on every parameter moves its gradient into a bucket, where it stays. From that moment until the reduction is over
bucket memory is the library's; at all other times it is this rank's alone, so clipping and optimisers that write into
gradients are safe. All ranks reduce the buckets in one order, which is fixed when they are made, whatever order the
gradients come in.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.errors import MismatchError, in_step
from hpcdl.ranks.verdict import alike
from hpcdl.torch.checksums import read
from hpcdl.torch.ddp.agreement import FRESH, Agreement, Verdict
from hpcdl.torch.ddp.buckets import Bucket, Slot, fill
from hpcdl.torch.ddp.hooks import AllReduce, CommHook, Hook
from hpcdl.torch.ddp.overlap import BucketThread
from hpcdl.torch.ddp.parameter_hooks import ParameterHooks
from hpcdl.torch.ddp.sparse import SparseGradients
from hpcdl.torch.ddp.thread import Thread as Thread
from hpcdl.torch.local_shards import require_plain
from hpcdl.torch.objects import Named, compare_kinds, kinds_of
from hpcdl.torch.private import at_the_end_of_backward

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.ddp.buffers import Buffers
    from hpcdl.torch.ddp.changes import Changes
    from hpcdl.torch.optim.scaler import GradScaler

MIB = 1 << 20


def nothing(*_: object) -> None:
    """The callback that is not set."""


class Reducer:
    """The gradients of some parameters in buckets, and their reduction; made on all ranks."""

    def __init__(
        self,
        named: Iterable[tuple[str, Tensor]],
        comm: MPI.Comm | None,
        *,
        bucket_cap_mb: float = 25,
        first_bucket_mb: float | None = None,
        algorithm: str | Callable[..., Any] = "auto",
        average: bool = True,
        overlap: bool = False,
        overlap_on_gpu: bool = False,
        wire_dtype: torch.dtype | None = None,
        compare_parameters: bool = True,
    ) -> None:
        self.meeting, self.comm = own_communicator(comm), own_communicator(comm, "gradients")
        self.average, self.overlap, self.compares = average, overlap, compare_parameters
        self.allreduce = AllReduce(self.comm, algorithm, wire_dtype, average=average)
        self.hook: Hook = self.allreduce
        """Adds up one bucket over the ranks; behind backward, or under `overlap` on a thread beside it."""
        self.synchronises = True
        """Does a backward pass end with a reduction?"""
        self.waited_s = 0.0
        """How long backward has waited for them."""

        # The optional features, which the wrappers set.
        self.sparse = SparseGradients()
        self.changes: Changes | None = None
        self.buffers: Buffers | None = None
        self.scaler: GradScaler | None = None
        self.announce: Callable[[], object] = nothing
        """Called before each agreement of the ranks."""
        self.on_usage: Callable[[Reducer], object] = nothing
        """Called once `unused` is known."""
        self.on_change: Callable[[Named], object] = nothing
        """Called with the parameters that were unfrozen, converted or added, once all ranks have the same."""
        self.then: Callable[[], object] = nothing
        """Called after each reduction."""

        self._caps = int(bucket_cap_mb * MIB), None if first_bucket_mb is None else int(first_bucket_mb * MIB)
        # What a hook holds on to lives as long as the parameter, and Python cannot see that it is a circle.
        self._hooks = ParameterHooks(partial(_arrived, weakref.ref(self)))
        self._thread: BucketThread | None = None
        self._overlaps_on_gpu, self._watches_frozen = overlap_on_gpu, False
        self._fill([each for each in named if each[1].requires_grad], [])

    def named_parameters(self) -> Named:
        """Return the parameters whose gradients are reduced, in the module's or optimiser's order."""
        return (
            [each for each in self.changes.source.named_parameters() if each[1].requires_grad] if self.changes else []
        )

    def parameters(self) -> list[Tensor]:
        """Return the parameters that have a place in the reduction, also those frozen since."""
        return [each for _, each in self._named]

    @property
    def unused(self) -> list[str]:
        """The trainable parameters that no rank gave a gradient between the last two reductions."""
        unused = {id(each) for (_, each), code in zip(self._named, self._usage, strict=False) if code < FRESH}
        return [name for name, each in self.named_parameters() if id(each) in unused]

    def use_comm_hook(self, hook: CommHook) -> None:
        """Reduce by this hook, on the thread of backward: it may use any communicator."""
        if self.hook is not self.allreduce or self.allreduce.wire_dtype:
            raise RuntimeError("there is a communication hook (or wire_dtype) already: make a new wrapper for another")
        self.hook, self.overlap, self._overlaps_on_gpu, self._thread = hook, False, False, None

    # ---- which parameters ----------------------------------------------------------------------------------------

    def _fill(self, named: Named, kept: list[Bucket]) -> None:
        """Make buckets for these parameters, after the kept ones (a collective call)."""
        require_plain(named)
        self.buckets = fill(named, self._caps[0], self.comm, self._caps[1], kept)
        self.overlap |= self._overlaps_on_gpu and not all(bucket.device.is_host for bucket in self.buckets)
        if self.overlap and not self._thread:
            self._thread = BucketThread()
            weakref.finalize(self, self._thread.stop)
        self.allreduce.bind(self.buckets, beside=self.overlap)
        self._slots = [slot for bucket in self.buckets for slot in bucket.slots]
        self._places = [bucket.index for bucket in self.buckets for _ in bucket.slots]
        self._expected = [0] * len(self._slots)
        """The most gradients that each parameter has got in one pass: several under reentrant checkpoints."""
        self._watch([(slot.name, slot.parameter) for slot in self._slots], bucketed=True)
        self._reset()

    def _watch(self, named: Sequence[tuple[str, Tensor]], *, bucketed: bool = False) -> None:
        """Be told of these parameters' gradients."""
        self._named, self._agreement, self._bucketed = named, Agreement(named, self.meeting), bucketed
        self._numbers = {id(each): number for number, (_, each) in enumerate(named)}
        self._usage: list[int] = []
        self._fresh = {number for number, (_, each) in enumerate(named) if each.grad is not None}
        """The parameters that have got a gradient since the last reduction."""
        self._hooks.add(each for _, each in named)

    def watch_frozen(self, named: Named) -> None:
        """Notice a backward pass even if it bypasses the wrapper and reaches only parameters unfrozen since."""
        self._watches_frozen = True
        self._hooks.add_frozen(each for _, each in named if not each.requires_grad)

    def is_unfrozen(self, parameter: Tensor) -> bool:
        """Return whether the gradient of a parameter that has no place yet is to begin a backward pass."""
        return self._watches_frozen and any(each is parameter for _, each in self.named_parameters())

    def refresh(self) -> bool:
        """Take in parameters that were unfrozen, converted or added. Return whether any were: then it is collective."""
        if not (self.changes and (changed := self.changes.find())):
            return False
        from hpcdl.ranks.channel import channel

        self._agree(raised=False, changed=changed)
        compare_kinds(channel(self.meeting), kinds_of(changed), 0)
        self._rebuild(self.changes, changed)
        self.changes.cover(list(self._named))
        self.on_change(changed)
        return True

    def _rebuild(self, changes: Changes, changed: Named) -> None:
        """Keep the buckets that are still right, with what a hook knows of them, and make new ones for the rest."""
        if not self._bucketed:
            raise in_step(
                RuntimeError(
                    f"{changed[0][0]} was unfrozen, added or replaced after the module was wrapped with "
                    "same_result=True: wrap the module again after such a change"
                )
            )
        reused = {slot.name for slot in self._slots} & {name for name, _ in changed}
        if reused and not isinstance(self.hook, AllReduce | CommHook):
            raise in_step(
                RuntimeError(
                    f"{min(reused)} was replaced or converted, but Compression (or another reducer.hook) may hold "
                    "state of the old one: wrap the module again after such a change"
                )
            )
        named = changes.source.named_parameters()
        right = {(name, id(each)) for name, each in named if changes.is_covered(each)}
        kept = [each for each in self.buckets if all((slot.name, id(slot.parameter)) in right for slot in each.slots)]
        placed = {id(slot.parameter) for bucket in kept for slot in bucket.slots}
        rest = [(name, each) for name, each in named if each.requires_grad and id(each) not in placed]
        alike(self.meeting, "trainable parameters", ([each.index for each in kept], [name for name, _ in rest]))
        self._fill(rest, kept)

    # ---- one backward pass ---------------------------------------------------------------------------------------

    def _reset(self) -> None:
        """No backward pass is under way."""
        self._end: Callable[[], object] = nothing
        self._unfinished, self._launched = False, 0
        self._counts = [0] * len(self._slots)
        self._missing = [len(bucket.slots) for bucket in self.buckets]  # how many gradients a bucket waits for

    def begin(self, *_: object) -> None:
        """A backward pass is under way: see to its end. Called several times in each."""
        if self._end() is None:  # nobody but that pass holds on to its end, also if it raises
            self.settle()
            self.refresh()
            end = partial(self._ended, self.synchronises)
            at_the_end_of_backward(end)
            self._end, self._unfinished = weakref.ref(end), self.synchronises

    def arrived(self, number: int) -> None:
        """A parameter's gradient has been added up."""
        parameter = self._slots[number].parameter
        self.begin()
        if (number := self._numbers.get(id(parameter), -1)) < 0:  # begin() may have made new buckets
            return
        slot, place = self._slots[number], self._places[number]
        if place < self._launched:
            raise RuntimeError(
                f"{slot.name} got another gradient in the same backward pass, more than in any pass before, when its "
                "bucket was already being reduced: pass use_reentrant=False to checkpoints, or overlap=False here"
            )
        # A sparse gradient keeps its rows for as long as it only adds up.
        if self._unfinished or not (parameter.grad is not None and parameter.grad.is_sparse):
            self._take(slot)
        if self._thread and self._unfinished:
            self._thread.note_stream(self.buckets[place])
            self._counts[number] += 1
            self._missing[place] -= self._counts[number] == self._expected[number]
            while self._launched < len(self.buckets) and not self._missing[self._launched]:
                if self._hooks.others_may_write(parameter):
                    break
                if self.scaler:
                    self._thread.collect(self.buckets[self._launched])
                    self.scaler.look(self, self.buckets[self._launched : self._launched + 1])
                self._launch()

    def _take(self, slot: Slot) -> None:
        if (gradient := slot.parameter.grad) is not None and gradient.is_sparse:
            self.sparse.note(slot.parameter, gradient)
        slot.take()

    def _launch(self) -> None:
        """Reduce the next bucket."""
        bucket = self.buckets[self._launched]
        self._launched += 1
        if self._thread:
            self._thread.reduce(self.hook, bucket)
        else:
            self.hook(bucket)

    def _ended(self, synchronises: bool) -> None:
        """Backward is over, but has not returned yet."""
        if not synchronises:
            self._reset()
            return
        began = perf_counter()
        self.reduce()
        self.waited_s += perf_counter() - began

    # ---- the reduction -------------------------------------------------------------------------------------------

    def reduce(self) -> None:
        """Reduce all gradients that are not on their way yet; a collective call.

        Where any rank has a gradient, all have one behind it. Where none has it stays None: an optimiser would decay a
        weight whose gradient is zeros.
        """
        if not self._unfinished:
            self.refresh()
        self._reduce_buckets(has_data=True)

    def stand_in(self) -> None:
        """Take part, with zeros, in what the other ranks do next (a collective call)."""
        if not self.refresh():
            self.drop_gradients()
            self._reduce_buckets(has_data=False)
            self.drop_gradients()

    @torch.no_grad()
    def _reduce_buckets(self, *, has_data: bool) -> None:
        rest = self.buckets[self._launched :]
        for bucket in rest:
            for slot in bucket.slots:
                self._take(slot)
        has_own_hook = self.hook is not self.allreduce
        guards_hook = has_own_hook and not self._thread
        overflowed = self.scaler is not None and self.scaler.look_at_rest(self, rest, [], waits=guards_hook)
        verdict = self._agree(raised=False if has_data else None, overflowed=overflowed)
        if verdict.raised:
            self.drain()
            return
        if verdict.overflowed and guards_hook:
            for slot in self._slots:  # nothing that is not finite may get into the hook's state
                slot.view.fill_(torch.nan)
        else:
            while self._launched < len(self.buckets):
                self._launch()
        if self._thread:
            self._expected = [*map(max, self._expected, self._counts)]
            self._thread.wait()
        for slot, is_used in zip(self._slots, verdict.usage, strict=True):
            if is_used and slot.parameter.grad is None:
                slot.show()
        if has_own_hook:
            self._show_residuals()
        self._reset()
        self.sparse.exchange(verdict.sparse, self.meeting)
        self.then()
        if self.buffers:
            self.buffers.broadcast(alike=verdict.same_buffers)

    def _show_residuals(self) -> None:
        """A hook may have kept something of an unused parameter's earlier steps, which comes now and not again."""
        unused = [slot for slot in self._slots if slot.parameter.grad is None and slot.parameter.requires_grad]
        for slot, has_residual in zip(unused, read([slot.view.any() for slot in unused]), strict=True):
            if has_residual:
                slot.show()

    def settle(self) -> None:
        """If the last backward pass raised, on all ranks, what it sent off comes to its end; then all can go on."""
        if self._unfinished:
            self._agree(raised=True)
            self.drain()

    def drain(self) -> None:
        """Give up this reduction on all ranks. Some may have started buckets, which the others must match."""
        if self._thread:
            while self._launched < len(self.buckets):
                self._launch()
            self._thread.wait()
        self._reset()

    def drop_gradients(self) -> None:
        """Set all gradients to None."""
        for _, parameter in self._named:
            parameter.grad = None

    def _agree(self, *, raised: bool | None, changed: Named | None = None, overflowed: bool = False) -> Verdict:
        """Exchange what all ranks must know. MismatchError, on all ranks, if one has left the others."""
        self.announce()
        reduces = not (raised or changed)
        # Exact sums have no buckets, and hold the gradients themselves.
        usage = [
            (1 + FRESH * (number in self._fresh)) * (each.grad is not None or not self._bucketed)
            for number, (_, each) in enumerate(self._named)
        ]
        for parameter, dimensions in self.sparse.noted():
            if (number := self._numbers.get(id(parameter))) is not None and usage[number]:
                usage[number] += dimensions
        verdict = self._agreement.exchange(
            raised=raised,
            changed=bool(changed),
            overflowed=overflowed,
            compares=self.compares and reduces,
            buffers=self.buffers.checksum() if self.buffers and reduces else 0,
            usage=usage,
        )
        if verdict.changed_on_some:
            self.drain()
            everybody = self.meeting.allgather(changed and changed[0][0])
            rank, name = next(each for each in enumerate(everybody) if each[1])
            raise in_step(
                MismatchError(
                    f"{name} was unfrozen, converted, added or replaced on rank {rank}, but not on rank "
                    f"{everybody.index(None)}: change the module on all ranks before the same step, and outside join()"
                )
            )
        if reduces:
            self._usage, self._fresh = verdict.usage, set()
            self.on_usage(self)
        return verdict


def _arrived(me: weakref.ref[Reducer], parameter: Tensor) -> None:
    """The hook of a parameter: it has got a gradient."""
    if (reducer := me()) is None:
        return
    if (number := reducer._numbers.get(id(parameter))) is None and reducer.is_unfrozen(parameter):
        reducer.begin()
        number = reducer._numbers.get(id(parameter))
    if number is not None:
        reducer._fresh.add(number)
        reducer.arrived(number)


def own_communicator(comm: MPI.Comm | None, name: str = "training") -> MPI.Intracomm:
    """A communicator of the library's own, one of that name for each of the user's, and freed with it.

    What a thread calls must not come between what the main thread calls.
    """
    from hpcdl.ranks.channel import channel

    return channel(comm).other(name)
