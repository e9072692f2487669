"""Overlap for an optimiser that reduces in its step: copies of the buckets travel during backward.

Until the step the gradients are the program's, which may clip them or run more backward passes. So the step takes a
copy's result only if the bucket has not changed since, on any rank; else it reduces the bucket, with the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.hooks import AllReduce
from hpcdl.torch.ddp.overlap import Overlap
from hpcdl.torch.memory import empty

if TYPE_CHECKING:
    from mpi4py import MPI

STARTED, CHANGED = 1, 2
MOST_MISSES = 3
"""A bucket that has changed so many times in a row is no longer sent ahead."""
COLUMNS = 509
"""A prime, so that no row or column of a weight matrix falls into one of them."""


class Ahead:
    """The copies of some buckets in host memory; made on all ranks."""

    def __init__(self, buckets: Sequence[Bucket], allreduce: AllReduce, comm: MPI.Comm, meeting: MPI.Comm) -> None:
        self._buckets, self._meeting = buckets, meeting
        self._copies = [Bucket(b.index, b.is_last, empty(len(b.flat), b.flat.dtype, comm), []) for b in buckets]
        self._allreduce = copy(allreduce)
        self._allreduce.bind(self._copies)
        self._overlap = Overlap(buckets, between_nodes=True, eager=False)
        self._checksums: dict[int, Tensor] = {}
        self._misses = [0] * len(buckets)

    def arrived(self, number: int) -> None:
        """Note a gradient. Send its bucket once all parameters have had as many as before the last step."""
        self._overlap.count(number)
        for bucket in self._overlap.ready(self._allreduce):
            if self._misses[bucket.index] < MOST_MISSES:
                self._checksums[bucket.index] = _checksums(self._start(bucket).flat)
        self._overlap.poll()

    def _start(self, bucket: Bucket) -> Bucket:
        self._copies[bucket.index].flat.copy_(bucket.flat)
        self._overlap.start(self._allreduce, self._copies[bucket.index])
        return bucket

    def finish(self, *, keep: bool = True) -> list[Bucket]:
        """Give the buckets the results that still hold, and return the other buckets (a collective call)."""
        states = np.zeros(len(self._buckets), np.uint8)
        for index, before in self._checksums.items():
            is_same = keep and torch.equal(_checksums(self._buckets[index].flat), before)
            states[index] = STARTED if is_same else CHANGED
            self._overlap.poll()
        hpcdl.allreduce(states, self._meeting, op="max")
        for bucket, state in zip(self._buckets, states, strict=True):
            if state and bucket.index not in self._checksums:
                self._start(bucket)
        self._overlap.wait()
        for index in states.nonzero()[0]:
            self._misses[index] = 0 if states[index] == STARTED else self._misses[index] + 1
            if keep and states[index] == STARTED:
                self._buckets[index].flat.copy_(self._copies[index].flat)
        if any(self._overlap.counts):  # else it is a second reduction of the same gradients
            self._overlap.expected = self._overlap.counts
        self._overlap.reset()
        self._checksums.clear()
        return [bucket for bucket, state in zip(self._buckets, states, strict=True) if state != STARTED]


def _checksums(flat: Tensor) -> Tensor:
    """Return the sums of a bucket's 64-bit words by columns, at the speed of memory.

    torch's version counter would miss a write through `.data`, and a hash of each element costs ten times as much.
    """
    words = flat.view(torch.int64) if len(flat) else torch.zeros(0, dtype=torch.int64, device=flat.device)
    whole = len(words) - len(words) % COLUMNS
    return torch.cat([words[:whole].view(-1, COLUMNS).sum(0), words[whole:]])
