"""Overlap for an optimiser that reduces in its step: copies of the buckets are reduced during backward.

Until the step the program may still clip the gradients or run more backward passes. So the step takes a copy's result
only if the bucket has not changed since, on any rank; otherwise it reduces the bucket, with the same bits. Backward is
not a collective call either, so nothing is sent until a non-blocking barrier shows that all ranks have reached it.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.gradients import Gradients
from hpcdl.torch.ddp.hooks import AllReduce
from hpcdl.torch.ddp.overlap import BucketScheduler
from hpcdl.torch.memory import empty

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.runtime.plan import Work

STARTED = 1
CHANGED = 2
MOST_MISSES = 3
"""A bucket that has changed after being sent in this many consecutive steps is no longer sent early."""
EXIT_S = 2.0
"""How long a rank that ends after a backward pass without a step waits for the others to run one too."""
EXIT_POLL_S = 0.001
COLUMNS = 509
"""A prime, so that no row or column of a weight matrix falls into one of them."""


class EarlyCopies:
    """Reduces copies of buckets in host memory ahead of the optimiser's step. Create it on all ranks."""

    def __init__(
        self,
        buckets: Sequence[Bucket],
        gradients: Gradients,
        allreduce: AllReduce,
        comm: MPI.Comm,
        control_comm: MPI.Comm,
    ) -> None:
        self._gradients = gradients
        self._buckets = buckets
        self._control_comm = control_comm
        self._copies = [Bucket(b.index, b.is_last, empty(len(b.flat), b.flat.dtype, comm), []) for b in buckets]
        self._allreduce = copy(allreduce)
        self._allreduce.bind(self._copies)
        self._scheduler = BucketScheduler(buckets, between_nodes=True, eager=False)
        self._checksums: dict[int, Tensor] = {}
        self._misses = [0] * len(buckets)
        self._barrier = hpcdl.plan_allreduce(np.zeros(1, np.uint8), comm, op="max", algorithm="doubling")
        self._barrier_work: Work | None = None
        """This step's barrier, once it has started."""
        self._ready: list[Bucket] = []

    def on_gradient(self, parameter_index: int) -> None:
        """Count a gradient, and send the buckets whose parameters have received as many as before the last step."""
        from hpcdl.comm.progress import engine, poll

        scheduler = self._scheduler
        scheduler.count_gradient(parameter_index)
        is_complete = scheduler.counts[parameter_index] == scheduler.expected[parameter_index]
        if is_complete and self._barrier_work is None:
            self._barrier_work = self._barrier.start()
            engine.unfinished[self] = self._at_exit
        for bucket in scheduler.ready_buckets(self._allreduce):
            if self._misses[bucket.index] < MOST_MISSES:
                self._ready.append(bucket)
        while self._ready and self._barrier_work and (self._checksums or self._barrier_work.is_completed()):
            bucket = self._ready.pop(0)
            self._gradients.snapshot(bucket)
            self._start(bucket)
            self._checksums[bucket.index] = _checksums(bucket.flat)
        poll()

    def _at_exit(self) -> None:
        """At exit, complete the copies in flight: MPI_Finalize may hang on a long message that is not matched."""
        deadline = time.monotonic() + EXIT_S
        with suppress(hpcdl.HpcdlError, RuntimeError):  # a rank has ended, or the communicator was freed
            while self._barrier_work and time.monotonic() < deadline:
                if self._barrier_work.is_completed():
                    self._barrier_work.wait()
                    for bucket in self._buckets:
                        if bucket.index not in self._checksums:
                            self._start(bucket)
                    return self._scheduler.wait()
                time.sleep(EXIT_POLL_S)
        return None

    def _start(self, bucket: Bucket) -> None:
        """Copy a bucket and start the all-reduce of the copy."""
        self._copies[bucket.index].flat.copy_(bucket.flat)
        self._scheduler.start(self._allreduce, self._copies[bucket.index])

    def finish(self, *, keep: bool = True) -> list[Bucket]:
        """Wait for the copies, and return the buckets that must still be reduced (a collective call).

        A bucket that no rank has changed since it was copied gets the copy's result, unless `keep` is False.
        """
        from hpcdl.comm.progress import engine

        message = np.zeros(len(self._buckets) + 1, np.uint8)
        states = message[:-1]
        message[-1] = self._barrier_work is not None
        for index, old_checksums in self._checksums.items():
            is_same = keep and torch.equal(_checksums(self._buckets[index].flat), old_checksums)
            states[index] = STARTED if is_same else CHANGED
            self._scheduler.poll()
        hpcdl.allreduce(message, self._control_comm, op="max")
        engine.unfinished.pop(self, None)
        if message[-1]:
            (self._barrier_work or self._barrier.start()).wait()
        self._barrier_work = None
        self._ready = []
        for bucket, state in zip(self._buckets, states, strict=True):
            if state and bucket.index not in self._checksums:
                self._start(bucket)
        self._scheduler.wait()
        for index in states.nonzero()[0].tolist():
            self._misses[index] = 0 if states[index] == STARTED else self._misses[index] + 1
            if keep and states[index] == STARTED:
                self._buckets[index].flat.copy_(self._copies[index].flat)
        if any(self._scheduler.counts):  # else it is a second reduction of the same gradients
            self._scheduler.expected = self._scheduler.counts
        self._scheduler.reset()
        self._checksums.clear()
        return [bucket for bucket, state in zip(self._buckets, states, strict=True) if state != STARTED]


def _checksums(flat: Tensor) -> Tensor:
    """Return the sums of a bucket's 64-bit words by columns, at the speed of memory.

    torch's version counter would miss a write through `.data`, and a hash of each element costs ten times as much.
    """
    words = flat.view(torch.int64) if len(flat) else torch.zeros(0, dtype=torch.int64, device=flat.device)
    matrix_words = len(words) - len(words) % COLUMNS
    return torch.cat([words[:matrix_words].view(-1, COLUMNS).sum(dim=0), words[matrix_words:]])
