"""Early reduction: the reduce-scatter of each block of parameters starts as soon as its gradients seem to be final.

No rank can know that they are: another backward pass may follow, or the program may change them. So the means go to
separate buffers, and the local gradients are kept. When the ranks next need the means, they exchange flags that say
which blocks they have started, and changed since. Blocks that only some ranks have started are started by the others,
and changed blocks are reduced again. A wrong guess costs time, but does not change the result.

A tied embedding's gradient is final only when backward ends. As in ddp/tied.py, its block starts first with a partial
gradient, that of the output layer, and the rows that change afterwards are reduced again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hpcdl.arrays.device import Stream, device_of
from hpcdl.torch.calls import CallQueue, Calls, Ticket, call
from hpcdl.torch.ddp.optimizer_overlap import MOST_MISSES
from hpcdl.torch.embeddings import MOST_ROWS
from hpcdl.torch.private import version
from hpcdl.torch.sharded.block import Block

if TYPE_CHECKING:
    from mpi4py import MPI

STARTED, CHANGED, PARTIAL, LATE = 1, 2, 4, 8
"""A block's flags. A tied embedding is PARTIAL if it started with a partial gradient, and LATE if none arrived."""


class EarlyReduction:
    """Starts a block's reduction when its gradients have changed as often as in the last step."""

    def __init__(self, queue: CallQueue, wire: MPI.Intracomm) -> None:
        self.is_paused = False
        """Whether backward passes are known not to be the last."""
        self.order: list[Block] = []
        """All blocks, in the order in which backward completes them on rank 0."""
        self._queue = queue
        self._wire = wire
        self._is_ordered = False
        self._schedule: list[Block] = []
        """The blocks that the last step used. All ranks start them in this order."""
        self._change_counts = Counter[Block]()
        self._expected_counts = Counter[Block]()
        self._writer_streams: dict[Block, set[Stream]] = {}
        self._started_versions: dict[Block, int] = {}
        """The started blocks, each with the version counter of its gradients at that time."""
        self._changed: set[Block] = set()
        self._last_ticket: Ticket | None = None
        self.tied: Block | None = None
        """The block of a tied embedding."""
        self._has_partial = self._is_late = self._awaits_rest = False
        self._changed_rows: Tensor | None = None
        """1 for each row of the tied embedding that has changed since its reduction started."""
        self._steps_with_many_rows = self._late_steps = 0
        """Consecutive steps in which too many rows changed, and in which some rank had no partial gradient."""

    def add(self, block: Block) -> None:
        """Register a new block. The next step determines its position in `order`."""
        self.order.append(block)
        self._is_ordered = False

    # ---- on each rank alone --------------------------------------------------------------------------------------

    def wants_partial(self, block: Block) -> bool:
        """Record that the tied embedding's partial gradient has arrived. Return whether to start reducing it."""
        is_only_pass = not self.is_paused and not self._change_counts[block] and self._expected_counts[block] == 1
        self._has_partial = block is self.tied and is_only_pass and block.can_reduce_rows
        return self._has_partial and not self._started_versions and self._schedule[:1] == [block]

    def start_with_partial(self, block: Block) -> None:
        """Start reducing the tied embedding's block, which holds the partial gradient."""
        self.start(block)
        self._awaits_rest = True

    def awaits_rest(self, block: Block) -> bool:
        """Return whether the block still holds only the partial gradient that its reduction started with."""
        return self._awaits_rest and block is self.tied and version(block.gradients) == self._started_versions[block]

    def on_gradient(self, block: Block, changed_rows: Tensor | None = None) -> None:
        """Record that backward has added to a gradient of the block.

        `changed_rows` marks the rows that differ from a tied embedding's partial gradient. Without it, a reduction that
        has started must be repeated in full.
        """
        if block is self.tied:
            self._is_late = not self._has_partial
            self._has_partial = False
            self._awaits_rest = False
            self._changed_rows = changed_rows
        if changed_rows is None:
            self.invalidate([block])
        else:
            self._started_versions[block] = version(block.gradients)
        if not self.is_paused:
            self._change_counts[block] = self._change_counts.pop(block, 0) + 1  # the latest comes last
        if not block.values.is_cpu:  # autograd gives each gradient the stream of its forward pass
            self._writer_streams.setdefault(block, set()).add(device_of(block.values).current_stream())

    def on_access(self, block: Block) -> None:
        """Record that the program may change a gradient of the block."""
        self.invalidate([block])
        if block in self._change_counts and not self.is_paused:
            self._change_counts[block] += 1

    def invalidate(self, blocks: Iterable[Block]) -> None:
        """Mark those of the blocks that have started as needing another reduction."""
        self._changed.update(block for block in blocks if block in self._started_versions)

    def next_due(self) -> Block | None:
        """Return the next block of the schedule if its gradients seem final, else None."""
        if self.is_paused or not self._expected_counts or len(self._started_versions) >= len(self._schedule):
            return None
        block = self._schedule[len(self._started_versions)]
        return block if self._change_counts[block] >= self._expected_counts[block] else None

    def start(self, block: Block) -> None:
        """Queue the reduction of the block's current gradients, after the GPU streams that wrote them."""
        for stream in self._writer_streams.pop(block, ()):
            device = device_of(block.values)
            device.order(stream, device.current_stream())
        self._started_versions[block] = version(block.gradients)
        self._changed.discard(block)
        self._last_ticket = self._queue.add(block.reduce_overlapped(), block.gradients)

    def poll(self) -> None:
        """Let the reductions advance."""
        self._queue.poll()

    def flags(self, block: Block) -> int:
        """Return the block's flags on this rank."""
        flags = 0
        if block is self.tied:
            if self._is_late:
                flags |= LATE
            if self._changed_rows is not None:
                flags |= PARTIAL
        if block in self._started_versions:
            flags |= STARTED
            if (
                block in self._changed
                or version(block.gradients) != self._started_versions[block]
                or self.awaits_rest(block)
            ):
                flags |= CHANGED
        return flags

    # ---- collective calls; `flags` are combined over all ranks -----------------------------------------------------

    def abandon(self, flags: dict[Block, int]) -> None:
        """Complete the reductions that any rank has started, and discard their results."""
        self._complete_reductions(flags, ())
        self.mark_reduced(())

    def finish(self, flags: dict[Block, int], used_blocks: Collection[Block]) -> None:
        """Complete the `mean` of the used blocks, and take this step's order and counts as the guess for the next."""
        if used_blocks and not self._is_ordered:
            numbers = {block: number for number, block in enumerate(self.order)}
            rank_0_order = self._wire.bcast([numbers[block] for block in self._change_counts])
            completed = [self.order[number] for number in rank_0_order]
            self.order = [*dict.fromkeys(completed + self.order)]
            self._is_ordered = bool(rank_0_order)
        used_blocks = [block for block in self.order if block in used_blocks]
        self._complete_reductions(flags, used_blocks)
        if self.tied and self.tied in used_blocks and self.tied.can_reduce_rows:
            self._late_steps = self._late_steps + 1 if flags[self.tied] & LATE else 0
            if self._late_steps < MOST_MISSES:  # one step may be late, as after an evaluation
                used_blocks.sort(key=lambda block: block is not self.tied)
        if self._change_counts:  # else this rank was idle
            self._expected_counts, self._change_counts = self._change_counts, Counter()
        self._schedule = used_blocks or self._schedule
        self.mark_reduced(())

    def mark_reduced(self, blocks: Iterable[Block]) -> None:
        """Record that exactly these blocks have a `mean` that matches their current gradients."""
        self._started_versions = {block: version(block.gradients) for block in blocks}
        self._changed.clear()
        self._awaits_rest = False
        self._changed_rows = None

    def _complete_reductions(self, flags: dict[Block, int], used_blocks: Sequence[Block]) -> None:
        """Start what other ranks have started, reduce the used blocks that are missing or stale, and wait for all."""
        started_by_any = [block for block in self._schedule if flags[block] & STARTED]
        for block in started_by_any:
            if block not in self._started_versions:
                self.start(block)
        for block in used_blocks:
            if flags[block] & (STARTED | CHANGED) != STARTED:
                self.start(block)
            elif flags[block] & PARTIAL:
                self._last_ticket = self._queue.add(self._reduce_changed_rows(block), block.gradients)
        if self._last_ticket:
            self._queue.wait(self._last_ticket)

    def _reduce_changed_rows(self, block: Block) -> Calls[None]:
        """Yield the calls that reduce the rows that changed on any rank, or the entire block if there are many.

        After `MOST_MISSES` such steps in a row, partial gradients are no longer used.
        """
        assert block.topology.overlap_comms
        changed = self._changed_rows
        if changed is None:
            changed = torch.zeros(block.entries[0].shape[0], dtype=torch.uint8)
        for comm in filter(None, block.topology.overlap_comms):
            yield call("allreduce", changed, comm, op="max")
        rows = changed.nonzero()[:, 0]
        self._steps_with_many_rows = self._steps_with_many_rows + 1 if len(rows) > MOST_ROWS * len(changed) else 0
        if self._steps_with_many_rows == MOST_MISSES:
            self.tied = None
        if self._steps_with_many_rows:
            yield from block.reduce_overlapped()
        else:
            yield from block.reduce_rows(rows)
