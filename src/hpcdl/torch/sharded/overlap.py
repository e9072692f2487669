"""overlap=True: the parameters lie in one block for each bucket, whose exchanges run while the model computes."""

from __future__ import annotations

import os
import weakref
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import accumulate, count
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.torch.calls import CallQueue
from hpcdl.torch.ddp.buckets import MIB, Caps, default_caps, group
from hpcdl.torch.private import has_compiled
from hpcdl.torch.sharded.block import Aside, Block, Entry
from hpcdl.torch.sharded.early import EarlyReduction
from hpcdl.torch.sharded.incoming import Arrival, wait_for_all

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.comm.channel import Channel

LEAST_CAP_BYTES = 4 * MIB
"""Over TCP a bucket's two calls take about 3 ms of the core that computes, whatever their length."""
PARTS = 24
"""As in ddp/buckets.py, before the caps are doubled: the forward pass waits for a whole bucket at a time."""
SHORTEST_BYTES = 64 << 10
"""A shorter bucket, as of the biases between two large weights, joins the next."""

_queues: weakref.WeakValueDictionary[tuple[str, int], CallQueue] = weakref.WeakValueDictionary()
"""By channel and number. Optimisers that live at the same time need communicators of their own."""


class Overlap:
    """The buckets of one optimiser, and the queue on which they are exchanged. The constructor is a collective call."""

    def __init__(self, channel: Channel, model: nn.Module | None, bucket_cap_mb: float | None) -> None:
        from hpcdl.comm.progress import has_threads  # starts MPI

        self.queue, self._channel, self._model, self._cap_mb = CallQueue(channel), channel, model, bucket_cap_mb
        self.early = EarlyReduction(self.queue, channel.wire)
        everybody = channel.wire.allgather([number for key, number in [*_queues] if key == channel.key])
        self._number = next(number for number in count() if not any(number in each for each in everybody))
        _queues[channel.key, self._number] = self.queue
        # Without the progress thread, a rank that blocks in MPI after the step would withhold its shard.
        modules = () if model is None else model.modules()
        self._defers = has_threads() and not any(isinstance(each, torch.jit.ScriptModule) for each in modules)
        _finish_at_the_end()
        self._arrivals: list[Arrival] = []
        self._backward: list[Block] = []
        self._forward: list[Block] = []

    def buckets(self, entries: Sequence[Entry], *, elementwise: bool) -> list[list[Entry]]:
        """Divide parameters of one type and device into buckets, in the order in which backward should fill them."""
        named = () if self._model is None else self._model.parameters()
        places: dict[Tensor, int] = {each: place for place, each in enumerate(named)}
        entries = sorted(entries, key=lambda each: places.get(each.parameter, len(places)))
        parameters = [each.parameter for each in entries]
        if self._cap_mb is None:
            groups = default_buckets(parameters, len(self._channel.nodes), 0 if elementwise else self._channel.size)
        else:
            groups = group(parameters, int(self._cap_mb * MIB))
        return [[entries[number] for number in reversed(numbers)] for numbers in groups]

    def aside(self, rail: MPI.Intracomm, *, shares: bool) -> Aside:
        """Return the queue's communicators for a block with this rail (a collective call)."""
        own, node = self._channel, None
        rail = own.other(f"{'rails' if shares else 'one rail'} of queue {self._number}", rail.Dup)
        hpcdl.barrier(rail)  # a communicator's first call may block
        if shares:
            split = partial(own.wire.Split, own.nodes.index(own.node), own.rank)
            node = own.other(f"nodes of queue {self._number}", lambda: cast("MPI.Intracomm", split()))
            hpcdl.barrier(node)
        return Aside(rail, node)

    def publish(self, blocks: Collection[Block]) -> None:
        """Start the all-gathers of updated blocks, in the order in which the forward pass needs them."""
        if self._backward != self.early.order:
            self._backward = [*self.early.order]
            numbers = self._channel.wire.bcast(_forward_order(self._backward, self._model))
            self._forward = [self._backward[number] for number in numbers]
        defers = self._defers and not has_compiled()
        for block in self._forward:
            if block in blocks:
                parameters = [each.parameter for each in block.entries]
                is_seen = defers and all(type(each) is nn.Parameter for each in parameters) and not block.has_aliases()
                ticket = self.queue.add(block.publish_aside(), block.values)  # which makes an alias
                self._arrivals.append(Arrival(parameters, self.queue, ticket))
                if is_seen:
                    self._arrivals[-1].guard()

    def end_step(self) -> None:
        """Wait for the blocks that something may read unseen."""
        for arrival in self._arrivals:
            if not arrival.is_guarded:
                arrival.wait()

    def wait_for_parameters(self) -> None:
        """Wait for all blocks."""
        for arrival in self._arrivals:
            arrival.wait()
        self._arrivals = []


def _wait_quietly() -> None:
    with suppress(Exception):  # a later use raises it again
        wait_for_all()


@cache
def _finish_at_the_end() -> None:
    """The other ranks need this one's shards, MPI cannot end amid calls, and a forked process cannot wait."""
    from hpcdl.comm.progress import engine

    def finish() -> None:
        _wait_quietly()
        for queue in [*_queues.values()]:
            queue.close()

    engine.unfinished[__name__] = finish
    os.register_at_fork(before=_wait_quietly)


def _forward_order(backward: Sequence[Block], model: nn.Module | None) -> list[int]:
    """Return the blocks' numbers in reverse, but a module's own parameters before those of its children."""
    numbers = {entry.parameter: number for number, block in enumerate(backward) for entry in block.entries}
    turns = [float(number) for number in range(len(backward))]
    for module in () if model is None else model.modules():
        for own in (numbers[each] for each in module.parameters(recurse=False) if each in numbers):
            turns[own] = max(turns[own], max(numbers.get(each, 0) for each in module.parameters()) + 0.5)
    return sorted(range(len(backward)), key=lambda number: (-turns[number], -number))


def default_buckets(parameters: Sequence[Tensor], nodes: int, owners: int) -> list[list[int]]:
    """Return the parameters' numbers as `group` does. `owners` is the number of ranks if tensors stay whole, else 0."""
    sizes = sorted(each.nbytes for each in parameters)
    # Each half of the exchange sends half as much as an all-reduce, and a call takes as much processor time.
    each, _, last = default_caps(sum(sizes), nodes, PARTS)
    caps = Caps(max(2 * each, LEAST_CAP_BYTES), last=last and 2 * last)
    if owners:  # with fewer than two typical tensors for each rank, a bucket would keep only some of the links busy
        typical = next(size for size, total in zip(sizes, accumulate(sizes), strict=True) if 2 * total >= sum(sizes))
        caps = Caps(max(caps.each, 2 * owners * typical))
    buckets: list[list[int]] = []
    for numbers in group(parameters, *caps):
        if buckets and sum(parameters[number].nbytes for number in buckets[-1]) < SHORTEST_BYTES:
            buckets[-1] += numbers
        else:
            buckets.append(numbers)
    return buckets
