"""When which gradients are reduced: what DistributedDataParallel and DistributedOptimizer share.

A hook on every parameter moves its gradient into a bucket, where it stays. From that moment until the reduction is over
bucket memory is the library's; at all other times it is this rank's alone, so clipping and optimisers that write into
gradients are safe. All ranks reduce the buckets in one order, which is fixed when they are made, whatever order the
gradients come in.
"""

from __future__ import annotations

import queue
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any
from zlib import crc32

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.torch import lent
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.buckets import fill
from hpcdl.torch.hooks import Hook, has_a_wire, plain, short
from hpcdl.torch.memory import zeros
from hpcdl.torch.objects import as_bytes
from hpcdl.torch.private import at_the_end_of_backward

if TYPE_CHECKING:
    from mpi4py import MPI

MIB = 1 << 20

SAMPLE = 1024
"""So many numbers of one parameter are compared in each step."""


class Reducer:
    """The gradients of some parameters in buckets, and their reduction; made on all ranks."""

    def __init__(
        self,
        named: Iterable[tuple[str, Tensor]],
        comm: MPI.Comm | None,
        *,
        bucket_cap_mb: float = 25,
        algorithm: str | Callable[..., Any] = "auto",
        average: bool = True,
        overlap: bool = False,
        wire_dtype: torch.dtype | None = None,
        compare_parameters: bool = True,
        keep_sparse: bool = False,
    ) -> None:
        self._keeps_sparse, self._sparse = keep_sparse, dict[int, int]()
        """How many sparse dimensions each parameter's gradient had."""
        self._meeting, self.comm = own_communicator(comm), own_communicator(comm, "gradients")
        self.average, self.overlap, self._compares = average, overlap, compare_parameters
        self.buckets = fill([each for each in named if each[1].requires_grad], int(bucket_cap_mb * MIB), self.comm)
        options = {"average": average, "beside": overlap}
        self.hook: Hook
        """Adds up one bucket over the ranks; behind backward, or under `overlap` on a thread beside it."""
        if wire_dtype and has_a_wire(self.comm):
            self.hook = short(self.buckets, self.comm, wire_dtype, **options)
        else:
            self.hook = plain(self.buckets, self.comm, algorithm=algorithm, **options)
        self.synchronises = True
        """Does a backward pass end with a reduction?"""
        self.then: Callable[[], object] = lambda: None
        """Called behind each of these."""
        self.waited_s = 0.0
        """How long backward has waited for them."""

        self._slots = [slot for bucket in self.buckets for slot in bucket.slots]
        self._places = [bucket.index for bucket in self.buckets for _ in bucket.slots]
        self._meetings = 0
        self._thread = Thread() if overlap else None
        if self._thread:
            weakref.finalize(self, self._thread.stop)
        self._reset()
        self._watch([(slot.name, slot.parameter) for slot in self._slots])

    def _watch(self, named: Sequence[tuple[str, Tensor]]) -> None:
        """Be told of these parameters' gradients."""
        self._named, self._said = named, zeros(4 + len(named), torch.int64, self._meeting)
        for number, (_, parameter) in enumerate(named):
            # What a hook holds on to lives as long as the parameter, and Python cannot see that it is a circle.
            arrived = partial(_arrived, weakref.ref(self), number)
            parameter.register_post_accumulate_grad_hook(arrived)  # type: ignore[no-untyped-call]

    # ---- one backward pass ---------------------------------------------------------------------------------------

    def _reset(self) -> None:
        """No backward pass is under way."""
        self._end: Callable[[], object] = lambda: None
        self._unfinished, self._launched = False, 0
        self._missing = [set[int]() for _ in self.buckets]  # whose gradients a bucket waits for
        for number, place in enumerate(self._places):
            self._missing[place].add(number)

    def begin(self, *_: object) -> None:
        """A backward pass is under way: see to its end. Called several times in each."""
        if self._end() is None:  # nobody but that pass holds on to its end, also if it raises
            self.settle()
            end = partial(self._ended, self.synchronises)
            at_the_end_of_backward(end)
            self._end, self._unfinished = weakref.ref(end), self.synchronises

    def arrived(self, number: int) -> None:
        """A parameter's gradient has been added up."""
        self.begin()
        slot, place = self._slots[number], self._places[number]
        if place < self._launched:
            raise RuntimeError(
                f"{slot.name} got another gradient in the same backward pass, as under reentrant checkpoints, when its "
                "bucket was on its way already: pass use_reentrant=False there, or overlap=False here"
            )
        if self._keeps_sparse and (gradient := slot.parameter.grad) is not None and gradient.is_sparse:
            self._sparse[number] = gradient.sparse_dim()
        slot.take()
        if self._thread and self._unfinished:
            self._missing[place].discard(number)
            while self._launched < len(self.buckets) and not self._missing[self._launched]:
                self._launch()

    def _launch(self) -> None:
        """Reduce the next bucket."""
        bucket = self.buckets[self._launched]
        self._launched += 1
        if self._thread:
            self._thread.put(partial(self.hook, bucket))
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

    @torch.no_grad()
    def reduce(self) -> None:
        """Reduce all gradients that are not on their way yet; a collective call.

        Where any rank has a gradient, all have one behind it. Where none has it stays None: an optimiser would decay a
        weight whose gradient is zeros.
        """
        used = self._agree(raised=False)
        while self._launched < len(self.buckets):
            for slot in self.buckets[self._launched].slots:
                slot.take()
            self._launch()
        if self._thread:
            self._thread.wait()
        for slot, is_used in zip(self._slots, used, strict=True):
            # A hook may have kept something of earlier steps, which comes now and not again.
            if slot.parameter.grad is None and (is_used or slot.view.any()):
                slot.show()
            if is_used > 1:
                slot.parameter.grad = slot.view.to_sparse(is_used - 1)
        self._reset()
        self.then()

    def settle(self) -> None:
        """If the last backward pass raised, on all ranks, what it sent off comes to its end; then all can go on."""
        if not self._unfinished:
            return
        self._agree(raised=True)
        if self._thread:
            while self._launched < len(self.buckets):
                self._launch()
            self._thread.wait()
        self._reset()

    # ---- what all ranks must have alike --------------------------------------------------------------------------

    def _agree(self, *, raised: bool) -> list[int]:
        """Which parameters has any rank a gradient of? MismatchError, on all ranks, if one has left the others."""
        compares = self._named and self._compares
        name, parameter = self._named[self._meetings % len(self._named)] if compares else ("", None)
        self._meetings += 1
        sample = 0
        if parameter is not None and not raised:
            piece = parameter.detach().as_strided((min(SAMPLE, parameter.numel()),), (1,))
            sample = crc32(lent(as_bytes(piece).cpu()).data)
        has_one = [(each.grad is not None) * (1 + self._sparse.get(n, 0)) for n, (_, each) in enumerate(self._named)]
        self._said.copy_(torch.tensor([raised, not raised, sample, -sample, *has_one]))
        hpcdl.allreduce(self._said, self._meeting, op="max")
        some_raised, some_did_not, largest, smallest, *used = self._said.tolist()
        if some_raised and some_did_not:
            raise in_step(
                MismatchError("a backward pass raised on some ranks only, and they went on: let that error end the job")
            )
        if compares and largest != -smallest:
            raise in_step(
                MismatchError(
                    f"the ranks do not have the same parameters any more, as {name} shows, so they would train "
                    "different models. Were parameters, or the optimiser's state or options, changed on some of them "
                    "only, as by loading a checkpoint? Call broadcast_parameters and broadcast_optimizer_state then. "
                    "If processors only round differently, pass compare_parameters=False"
                )
            )
        return used


def _arrived(me: weakref.ref[Reducer], number: int, _: Tensor) -> None:
    """The hook of a parameter: it has got a gradient."""
    if (reducer := me()) is not None:
        reducer.arrived(number)


class Thread:
    """Does what it is given, in that order, beside the caller."""

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._error: BaseException | None = None
        # A daemon: a rank that ends on an error must not wait for it.
        threading.Thread(target=self._work, name="hpcdl progress", daemon=True).start()

    def put(self, task: Callable[[], object]) -> None:
        """Do this behind what was given before."""
        self._tasks.put(task)

    def wait(self) -> None:
        """Until all is done. Raises what went wrong."""
        done = threading.Event()
        self._tasks.put(done.set)
        done.wait()
        if self._error is not None:
            raise self._error

    def stop(self) -> None:
        """End the thread behind what it has been given."""
        self._tasks.put(None)

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            try:
                task()
            except BaseException as error:  # told by wait()
                self._error = self._error or error


def own_communicator(comm: MPI.Comm | None, name: str = "training") -> MPI.Intracomm:
    """A communicator of the library's own, one of that name for each of the user's, and freed with it.

    What a thread calls must not come between what the main thread calls.
    """
    from hpcdl.ranks.channel import channel

    return channel(comm).other(name)
