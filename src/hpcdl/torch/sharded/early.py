"""The reduce-scatter of each block starts during backward, as soon as its gradients seem to be final.

No rank can know that they are: another pass may follow, or the program may change them. So the means go to buffers of
their own, and the gradients stay each rank's. When the ranks next need the means they tell each other which blocks they
have started, and changed since. Those that are behind catch up, and changed blocks are reduced again. A wrong guess
costs time, and changes no bit.

A tied embedding's gradient is final only when backward ends. As in ddp/tied.py its block starts first, with the output
layer's part, and the rows that have changed since are reduced again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from hpcdl.arrays.device import Stream, device_of
from hpcdl.torch.calls import CallQueue, Calls, Ticket, call
from hpcdl.torch.ddp.ahead import MOST_MISSES
from hpcdl.torch.embeddings import MOST_ROWS
from hpcdl.torch.private import version
from hpcdl.torch.sharded.block import Block

if TYPE_CHECKING:
    from mpi4py import MPI

STARTED, CHANGED, PARTIAL, LATE = 1, 2, 4, 8
"""The flags of a block. The last two are a tied embedding's: it has started with a part; no part came ahead."""


class EarlyReduction:
    """Guesses that a block is final when it has changed as often as in the last step."""

    def __init__(self, queue: CallQueue, wire: MPI.Intracomm) -> None:
        self.is_paused = False
        """Whether backward passes are known not to be the last."""
        self.order: list[Block] = []
        """All blocks, in the order in which backward completes them on rank 0."""
        self._queue = queue
        self._wire = wire
        self._is_ordered = False
        self._schedule: list[Block] = []
        """Those that the last step has used. All ranks start them in this order."""
        self._change_counts = Counter[Block]()
        self._expected_counts = Counter[Block]()
        self._writer_streams: dict[Block, set[Stream]] = {}
        self._started_versions: dict[Block, int] = {}
        """With the version that the gradients had then."""
        self._changed: set[Block] = set()
        self._last_ticket: Ticket | None = None
        self.tied: Block | None = None
        """The block of a tied embedding."""
        self._has_partial = self._is_late = self._awaits_rest = False
        self._changed_rows: Tensor | None = None
        """1 for each row that has changed since that block started with a part."""
        self._steps_with_many_rows = self._late_steps = 0
        """For how many steps in a row too many rows have changed, and no part has come on some rank."""

    def add(self, block: Block) -> None:
        """Take on a new block, whose place in the order the next step finds."""
        self.order.append(block)
        self._is_ordered = False

    # ---- on each rank alone --------------------------------------------------------------------------------------

    def wants_partial(self, block: Block) -> bool:
        """Note that the first part of the tied embedding's gradient is there. Return whether to start with it."""
        is_only_pass = not self.is_paused and not self._change_counts[block] and self._expected_counts[block] == 1
        self._has_partial = block is self.tied and is_only_pass and block.can_reduce_rows
        return self._has_partial and not self._started_versions and self._schedule[:1] == [block]

    def start_with_partial(self, block: Block) -> None:
        """Start to reduce the tied embedding's block, which holds that part."""
        self.start(block)
        self._awaits_rest = True

    def awaits_rest(self, block: Block) -> bool:
        """Return whether the block still holds the part that it has started with."""
        return self._awaits_rest and block is self.tied and version(block.gradients) == self._started_versions[block]

    def on_gradient(self, block: Block, changed_rows: Tensor | None = None) -> None:
        """Note that backward has added to a gradient of the block; if it `awaits_rest`, to the marked rows only."""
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
        """Note that the program may change a gradient of the block."""
        self.invalidate([block])
        if block in self._change_counts and not self.is_paused:
            self._change_counts[block] += 1

    def invalidate(self, blocks: Iterable[Block]) -> None:
        """Have these blocks reduced again if they were started."""
        self._changed.update(block for block in blocks if block in self._started_versions)

    def next_due(self) -> Block | None:
        """Return the next block to start, if its time has come."""
        if self.is_paused or not self._expected_counts or len(self._started_versions) >= len(self._schedule):
            return None
        block = self._schedule[len(self._started_versions)]
        return block if self._change_counts[block] >= self._expected_counts[block] else None

    def start(self, block: Block) -> None:
        """Start to reduce the block's gradients as they are."""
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
        """Return what the other ranks need to know of a block."""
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

    # ---- collective calls; `flags` are those of any rank -----------------------------------------------------------

    def abandon(self, flags: dict[Block, int]) -> None:
        """Complete what any rank has started, and forget it."""
        self._complete_reductions(flags, ())
        self.mark_reduced(())

    def finish(self, flags: dict[Block, int], used: Collection[Block]) -> None:
        """Give the used blocks their `mean`, and begin anew."""
        if used and not self._is_ordered:
            numbers = {block: number for number, block in enumerate(self.order)}
            rank_0_order = self._wire.bcast([numbers[block] for block in self._change_counts])
            completed = [self.order[number] for number in rank_0_order]
            self.order = [*dict.fromkeys(completed + self.order)]
            self._is_ordered = bool(rank_0_order)
        used = [block for block in self.order if block in used]
        self._complete_reductions(flags, used)
        if self.tied and self.tied in used and self.tied.can_reduce_rows:
            self._late_steps = self._late_steps + 1 if flags[self.tied] & LATE else 0
            if self._late_steps < MOST_MISSES:  # one step may be late, as after an evaluation
                used.sort(key=lambda block: block is not self.tied)
        if self._change_counts:  # else this rank was idle
            self._expected_counts, self._change_counts = self._change_counts, Counter()
        self._schedule = used or self._schedule
        self.mark_reduced(())

    def mark_reduced(self, blocks: Iterable[Block]) -> None:
        """Take the `mean` of these blocks for that of their gradients as they are now, and of no other block."""
        self._started_versions = {block: version(block.gradients) for block in blocks}
        self._changed.clear()
        self._awaits_rest = False
        self._changed_rows = None

    def _complete_reductions(self, flags: dict[Block, int], used: Sequence[Block]) -> None:
        for block in [
            block for block in self._schedule if flags[block] & STARTED and block not in self._started_versions
        ]:
            self.start(block)
        for block in used:
            if flags[block] & (STARTED | CHANGED) != STARTED:
                self.start(block)
            elif flags[block] & PARTIAL:
                self._last_ticket = self._queue.add(self._reduce_changed_rows(block), block.gradients)
        if self._last_ticket:
            self._queue.wait(self._last_ticket)

    def _reduce_changed_rows(self, block: Block) -> Calls[None]:
        """Reduce the rows again that have changed on any rank. If they are many for some steps, give up the parts."""
        assert block.topology.overlap_comms
        changed = (
            torch.zeros(block.entries[0].shape[0], dtype=torch.uint8)
            if self._changed_rows is None
            else self._changed_rows
        )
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
