"""Early reduction: the reduce-scatter of each block of parameters starts as soon as its gradients seem to be final.

No rank can know that they are: another backward pass may follow, or the program may change them. So the means go to
separate buffers, and the local gradients are kept. When the ranks next need the means, they exchange flags that say
which blocks they have started, and changed since. Blocks that only some ranks have started are started by the others,
and changed blocks are reduced again. A wrong guess costs time, but does not change the result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from hpcdl.arrays.device import Stream, device_of
from hpcdl.torch.calls import CallQueue, Ticket
from hpcdl.torch.private import version
from hpcdl.torch.sharded.block import Block

if TYPE_CHECKING:
    from mpi4py import MPI

STARTED, CHANGED = 1, 2
"""A block's flags."""


class EarlyReduction:
    """Starts a block's reduction when its gradients have changed as often as in the last step."""

    def __init__(self, queue: CallQueue, wire: MPI.Intracomm) -> None:
        self.is_paused = False
        """Whether backward passes are known not to be the last."""
        self.order: list[Block] = []
        """All blocks, in the order in which backward completes them on rank 0."""
        self.queue = queue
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

    def add(self, block: Block) -> None:
        """Register a new block. The next step determines its position in `order`."""
        self.order.append(block)
        self._is_ordered = False

    # ---- on each rank alone --------------------------------------------------------------------------------------

    def on_gradient(self, block: Block) -> None:
        """Record that backward has added to a gradient of the block."""
        self.invalidate([block])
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
        self._last_ticket = self.queue.add(block.reduce_overlapped(), block.gradients)

    def flags(self, block: Block) -> int:
        """Return the block's flags on this rank."""
        flags = 0
        if block in self._started_versions:
            flags |= STARTED
            if block in self._changed or version(block.gradients) != self._started_versions[block]:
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
        if self._change_counts:  # else this rank was idle
            self._expected_counts, self._change_counts = self._change_counts, Counter()
        self._schedule = used_blocks or self._schedule
        self.mark_reduced(())

    def mark_reduced(self, blocks: Iterable[Block]) -> None:
        """Record that exactly these blocks have a `mean` that matches their current gradients."""
        self._started_versions = {block: version(block.gradients) for block in blocks}
        self._changed.clear()

    def _complete_reductions(self, flags: dict[Block, int], used_blocks: Sequence[Block]) -> None:
        """Start what other ranks have started, reduce the used blocks that are missing or stale, and wait for all."""
        started_by_any = [block for block in self._schedule if flags[block] & STARTED]
        for block in started_by_any:
            if block not in self._started_versions:
                self.start(block)
        for block in used_blocks:
            if flags[block] & (STARTED | CHANGED) != STARTED:
                self.start(block)
        if self._last_ticket:
            self.queue.wait(self._last_ticket)
