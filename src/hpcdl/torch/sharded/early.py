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
        self._changes = Counter[Block]()
        self._expected = Counter[Block]()
        self._writers: dict[Block, set[Stream]] = {}
        self._started: dict[Block, int] = {}
        """With the version that the gradients had then."""
        self._changed: set[Block] = set()
        self._last: Ticket | None = None
        self.tied: Block | None = None
        """The block of a tied embedding."""
        self._has_part = self._is_late = self._awaits_rest = False
        self._rows: Tensor | None = None
        """1 for each row that has changed since that block started with a part."""
        self._misses = self._lates = 0
        """For how many steps in a row too many rows have changed, and no part has come on some rank."""

    def add(self, block: Block) -> None:
        """Take on a new block, whose place in the order the next step finds."""
        self.order.append(block)
        self._is_ordered = False

    # ---- on each rank alone --------------------------------------------------------------------------------------

    def wants_part(self, block: Block) -> bool:
        """Note that the first part of the tied embedding's gradient is there. Return whether to start with it."""
        is_last = not self.is_paused and not self._changes[block] and self._expected[block] == 1
        self._has_part = block is self.tied and is_last and block.can_reduce_rows
        return self._has_part and not self._started and self._schedule[:1] == [block]

    def start_with_part(self, block: Block) -> None:
        """Start to reduce the tied embedding's block, which holds that part."""
        self.start(block)
        self._awaits_rest = True

    def awaits_rest(self, block: Block) -> bool:
        """Return whether the block still holds the part that it has started with."""
        return self._awaits_rest and block is self.tied and version(block.gradients) == self._started[block]

    def arrived(self, block: Block, rows: Tensor | None = None) -> None:
        """Note that backward has added to a gradient of the block; if it `awaits_rest`, to the marked rows only."""
        if block is self.tied:
            self._is_late = not self._has_part
            self._has_part = False
            self._awaits_rest = False
            self._rows = rows
        if rows is None:
            self.invalidate([block])
        else:
            self._started[block] = version(block.gradients)
        if not self.is_paused:
            self._changes[block] = self._changes.pop(block, 0) + 1  # the latest comes last
        if not block.values.is_cpu:  # autograd gives each gradient the stream of its forward pass
            self._writers.setdefault(block, set()).add(device_of(block.values).current_stream())

    def touched(self, block: Block) -> None:
        """Note that the program may change a gradient of the block."""
        self.invalidate([block])
        if block in self._changes and not self.is_paused:
            self._changes[block] += 1

    def invalidate(self, blocks: Iterable[Block]) -> None:
        """Have these blocks reduced again if they were started."""
        self._changed.update(each for each in blocks if each in self._started)

    def due(self) -> Block | None:
        """Return the next block to start, if its time has come."""
        if self.is_paused or not self._expected or len(self._started) >= len(self._schedule):
            return None
        block = self._schedule[len(self._started)]
        return block if self._changes[block] >= self._expected[block] else None

    def start(self, block: Block) -> None:
        """Start to reduce the block's gradients as they are."""
        for stream in self._writers.pop(block, ()):
            device = device_of(block.values)
            device.order(stream, device.current_stream())
        self._started[block] = version(block.gradients)
        self._changed.discard(block)
        self._last = self._queue.add(block.reduce_aside(), block.gradients)

    def poll(self) -> None:
        """Let the reductions advance."""
        self._queue.poll()

    def flags(self, block: Block) -> int:
        """Return what the other ranks need to know of a block."""
        flags = 0
        if block is self.tied:
            if self._is_late:
                flags |= LATE
            if self._rows is not None:
                flags |= PARTIAL
        if block in self._started:
            flags |= STARTED
            if block in self._changed or version(block.gradients) != self._started[block] or self.awaits_rest(block):
                flags |= CHANGED
        return flags

    # ---- collective calls; `flags` are those of any rank -----------------------------------------------------------

    def abandon(self, flags: dict[Block, int]) -> None:
        """Complete what any rank has started, and forget it."""
        self._reduce(flags, ())
        self.accept(())

    def finish(self, flags: dict[Block, int], used: Collection[Block]) -> None:
        """Give the used blocks their `mean`, and begin anew."""
        if used and not self._is_ordered:
            numbers = {block: number for number, block in enumerate(self.order)}
            first = self._wire.bcast([numbers[each] for each in self._changes])
            completed = [self.order[number] for number in first]
            self.order = [*dict.fromkeys(completed + self.order)]
            self._is_ordered = bool(first)
        used = [each for each in self.order if each in used]
        self._reduce(flags, used)
        if self.tied and self.tied in used and self.tied.can_reduce_rows:
            self._lates = self._lates + 1 if flags[self.tied] & LATE else 0
            if self._lates < MOST_MISSES:  # one step may be late, as after an evaluation
                used.sort(key=lambda each: each is not self.tied)
        if self._changes:  # else this rank was idle
            self._expected, self._changes = self._changes, Counter()
        self._schedule = used or self._schedule
        self.accept(())

    def accept(self, blocks: Iterable[Block]) -> None:
        """Take the `mean` of these blocks for that of their gradients as they are now, and of no other block."""
        self._started = {each: version(each.gradients) for each in blocks}
        self._changed.clear()
        self._awaits_rest = False
        self._rows = None

    def _reduce(self, flags: dict[Block, int], used: Sequence[Block]) -> None:
        for block in [each for each in self._schedule if flags[each] & STARTED and each not in self._started]:
            self.start(block)
        for block in used:
            if flags[block] & (STARTED | CHANGED) != STARTED:
                self.start(block)
            elif flags[block] & PARTIAL:
                self._last = self._queue.add(self._correct(block), block.gradients)
        if self._last:
            self._queue.wait(self._last)

    def _correct(self, block: Block) -> Calls[None]:
        """Reduce the rows again that have changed on any rank. If they are many for some steps, give up the parts."""
        assert block.ranks.aside
        changed = torch.zeros(block.entries[0].shape[0], dtype=torch.uint8) if self._rows is None else self._rows
        for comm in filter(None, block.ranks.aside):
            yield call("allreduce", changed, comm, op="max")
        rows = changed.nonzero()[:, 0]
        self._misses = self._misses + 1 if len(rows) > MOST_ROWS * len(changed) else 0
        if self._misses == MOST_MISSES:
            self.tied = None
        if self._misses:
            yield from block.reduce_aside()
        else:
            yield from block.reduce_rows(rows)
