"""When which gradients are reduced: what DistributedDataParallel and DistributedOptimizer share.

A hook on every parameter moves its gradient into a bucket, where it stays. From that moment until the reduction is over
bucket memory is the library's; at all other times it is this rank's alone, so clipping and optimisers that write into
gradients are safe. A bucket's members are fixed when it is made, so the bits do not depend on the order in which the
gradients come.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

import hpcdl
from hpcdl.comm.communicators import own_communicator as own_communicator
from hpcdl.comm.errors import alike
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.checksums import read
from hpcdl.torch.ddp.agreement import FRESH, Agreement, Verdict
from hpcdl.torch.ddp.buckets import FIXED_MB, MIB, Bucket, Caps, Slot, default_caps, fill
from hpcdl.torch.ddp.gpu_host import check_host
from hpcdl.torch.ddp.hooks import AllReduce, CommHook, Hook, has_a_wire
from hpcdl.torch.ddp.late import add_late
from hpcdl.torch.ddp.overlap import Overlap
from hpcdl.torch.ddp.parameter_hooks import ParameterHooks
from hpcdl.torch.ddp.sparse import SparseGradients
from hpcdl.torch.local_shards import require_plain
from hpcdl.torch.objects import Named, compare_kinds, kinds_of
from hpcdl.torch.private import at_the_end_of_backward

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.ddp.buffers import Buffers
    from hpcdl.torch.ddp.changes import Changes
    from hpcdl.torch.optim.scaler import GradScaler


def nothing(*_: object) -> None:
    """The callback that is not set."""


class Reducer:
    """The gradients of some parameters in buckets, and their reduction; made on all ranks."""

    def __init__(
        self,
        named: Iterable[tuple[str, Tensor]],
        comm: MPI.Comm | None,
        *,
        bucket_cap_mb: float | None = None,
        first_bucket_mb: float | None = None,
        algorithm: str | Callable[..., Any] = "auto",
        average: bool = True,
        overlap: bool = False,
        overlap_on_gpu: bool = False,
        spare_core: bool = False,
        wire_dtype: torch.dtype | None = None,
        compare_parameters: bool = True,
    ) -> None:
        self.meeting, self.comm = own_communicator(comm), own_communicator(comm, "gradients")
        self.average, self.overlap, self.compares = average, overlap, compare_parameters
        self.allreduce = AllReduce(self.comm, algorithm, wire_dtype, average=average)
        self.hook: Hook = self.allreduce
        """Adds up one bucket over the ranks; after backward, or under `overlap` on the progress thread during it."""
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

        self.bucket_cap_mb, self._first_bucket_mb = bucket_cap_mb, first_bucket_mb
        # What a hook holds on to lives as long as the parameter, and Python cannot see that it is a circle.
        self._hooks = ParameterHooks(partial(_arrived, weakref.ref(self)))
        self._overlap: Overlap | None = None
        self._between_nodes, self._spare_core = has_a_wire(self.comm), spare_core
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
        self.keep_state_by_bucket()
        self.hook, self.overlap, self._overlaps_on_gpu, self._overlap = hook, False, False, None

    def keep_state_by_bucket(self) -> None:
        """Unless a size was given, make the buckets independent of the nodes (a collective call)."""
        if self.bucket_cap_mb is None:
            self.resize(FIXED_MB)

    def resize(self, bucket_cap_mb: float | None) -> None:
        """Make the buckets anew for another cap, between steps (a collective call). Gradients are kept."""
        before, self.bucket_cap_mb = self._caps(self._named), bucket_cap_mb
        if self._caps(self._named) != before:
            self.refresh()
            self._fill(self.named_parameters(), [])
            if self.changes:
                self.changes.cover(list(self._named))

    # ---- which parameters ----------------------------------------------------------------------------------------

    def _fill(self, named: Named, kept: list[Bucket]) -> None:
        """Make buckets for these parameters, after the kept ones (a collective call)."""
        require_plain(named)
        self.buckets = fill(named, self._caps(named), self.comm, kept)
        if not all(bucket.device.is_host for bucket in self.buckets):
            self.overlap |= self._overlaps_on_gpu
            check_host(self.comm, overlaps=self.overlap)
        if self.overlap:
            eager = self._spare_core or not all(bucket.device.is_host for bucket in self.buckets)
            self._overlap = Overlap(self.buckets, between_nodes=self._between_nodes, eager=eager)
        self.allreduce.bind(self.buckets)
        self._slots = [slot for bucket in self.buckets for slot in bucket.slots]
        self._watch([(slot.name, slot.parameter) for slot in self._slots], bucketed=True)
        self._looks_ahead = self.overlap and self._between_nodes and all(each.is_cpu for each in self.parameters())
        if self._looks_ahead:
            self._hooks.add_before(self.parameters(), partial(_arriving, weakref.ref(self)))
        self._reset()

    def _caps(self, named: Sequence[tuple[str, Tensor]]) -> Caps:
        from hpcdl.comm.channel import channel

        caps = default_caps(sum(each.nbytes for _, each in named), len(channel(self.comm).nodes))
        if self.bucket_cap_mb is not None:
            caps = Caps(int(self.bucket_cap_mb * MIB))
        return caps._replace(first=None if self._first_bucket_mb is None else int(self._first_bucket_mb * MIB))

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
        from hpcdl.comm.channel import channel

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
        self._unfinished = False
        self._late: set[int] = set()
        """The parameters whose latest gradients were kept out of their bucket, which had started."""
        if self._overlap:
            self._overlap.reset()

    def begin(self, *_: object) -> None:
        """A backward pass is under way: see to its end. Called several times in each."""
        if self._end() is None:  # nobody but that pass holds on to its end, also if it raises
            self.settle()
            self.refresh()
            end = partial(self._ended, self.synchronises)
            at_the_end_of_backward(end)
            self._end, self._unfinished = weakref.ref(end), self.synchronises

    def arriving(self, number: int) -> None:
        """A parameter's gradient is about to be added up, which must not write to a bucket that is on its way."""
        if self._end() is None:
            self.settle()
        elif self._overlap and self._overlap.has_started(number) and self.hook is self.allreduce:
            if number not in self._late:
                self._slots[number].parameter.grad = None
            self._late.add(number)

    def arrived(self, number: int) -> None:
        """A parameter's gradient has been added up."""
        parameter = self._slots[number].parameter
        self.begin()
        if (number := self._numbers.get(id(parameter), -1)) < 0:  # begin() may have made new buckets
            return
        slot, overlap = self._slots[number], self._overlap
        if number in self._late:
            return
        if overlap and overlap.has_started(number):
            raise RuntimeError(
                f"{slot.name} got another gradient in the same backward pass, more than in any pass before, when its "
                "bucket was already being reduced: pass use_reentrant=False to checkpoints, or overlap=False here"
            )
        # A sparse gradient keeps its rows for as long as it only adds up.
        if self._unfinished or not (parameter.grad is not None and parameter.grad.is_sparse):
            self._take(slot)
        if overlap and self._unfinished:
            overlap.count(number)
            for bucket in () if self._hooks.others_may_write(parameter) else overlap.ready(self.hook):
                if self.scaler:
                    overlap.in_order.collect(bucket)
                    self.scaler.look(self, [bucket])
                overlap.start(self.hook, bucket)
            overlap.poll()

    def _take(self, slot: Slot) -> None:
        if (gradient := slot.parameter.grad) is not None and gradient.is_sparse:
            self.sparse.note(slot.parameter, gradient)
        slot.take()

    def _rest(self) -> list[Bucket]:
        """Return the buckets that have not started."""
        return [each for each in self.buckets if not (self._overlap and each.index in self._overlap.started)]

    def _sum(self, buckets: Sequence[Bucket]) -> None:
        """Reduce these buckets, and wait for those that have started."""
        for bucket in buckets:
            self._overlap.start(self.hook, bucket) if self._overlap else self.hook(bucket)
        if self._overlap:
            self._overlap.wait()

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
        rest = self._rest()
        for bucket in rest:
            for slot in bucket.slots:
                self._take(slot)
        has_own_hook = self.hook is not self.allreduce
        guards_hook = has_own_hook and not self._overlap
        overflowed = self.scaler is not None and self.scaler.look_at_rest(self, rest, [], waits=guards_hook)
        verdict = self._agree(raised=False if has_data else None, overflowed=overflowed)
        if verdict.raised:
            self.drain(verdict.started)
            return
        if verdict.overflowed and guards_hook:
            for slot in self._slots:  # nothing that is not finite may get into the hook's state
                slot.view.fill_(torch.nan)
        else:
            self._sum(rest)
        if self._overlap:
            self._overlap.expected = [*map(max, self._overlap.expected, self._overlap.counts)]
        if verdict.late:
            reduce = partial(hpcdl.allreduce, comm=self.meeting, op="mean" if self.average else "sum")
            add_late(self._slots, self._late, self.meeting, reduce)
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
            self.drain(self._agree(raised=True).started)

    def drain(self, started: bool = True) -> None:
        """Give up this reduction on all ranks. If any has `started` buckets, the others must match them."""
        if self._overlap and started:
            self._sum(self._rest())
            # The program may have zeroed its gradients in place while the sums were still arriving.
            for bucket in self.buckets if self._looks_ahead else ():
                bucket.flat.zero_()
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
            (1 + FRESH * (number in self._fresh))
            * (each.grad is not None or not self._bucketed or number in self._late)
            for number, (_, each) in enumerate(self._named)
        ]
        for parameter, dimensions in self.sparse.noted():
            if (number := self._numbers.get(id(parameter))) is not None and usage[number]:
                usage[number] += dimensions
        verdict = self._agreement.exchange(
            raised=raised,
            changed=bool(changed),
            overflowed=overflowed,
            started=bool(self._overlap and self._overlap.started),
            late=bool(self._late),
            compares=self.compares and reduces,
            buffers=self.buffers.checksum() if self.buffers and reduces else 0,
            usage=usage,
        )
        if verdict.changed_on_some:
            self.drain(verdict.started)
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


def _arriving(me: weakref.ref[Reducer], parameter: Tensor) -> None:
    """The earlier hook of a parameter."""
    if (reducer := me()) is not None and (number := reducer._numbers.get(id(parameter))) is not None:
        reducer.arriving(number)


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
