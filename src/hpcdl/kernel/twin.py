"""The kernel in Python and NumPy: the reference for the C kernel, and what runs where that was not built."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from time import perf_counter_ns
from typing import Any

import numpy as np
from numpy import frombuffer

from hpcdl.errors import HpcdlError
from hpcdl.kernel import arithmetic
from hpcdl.kernel.fence import fence
from hpcdl.kernel.instructions import (
    ARRIVED,
    COMPARED,
    DIFFERENT,
    DONE,
    PENDING,
    POST_BYTES,
    POSTS,
    REFUSED,
    ROOM,
    SLOTS,
    STAGE_BITS,
    Barrier,
    Instruction,
    Move,
)
from hpcdl.utils.locks import TryLock

WORD, MASK, NEGATIVE = 8, (1 << 64) - 1, 1 << 63
FLOAT32 = np.dtype("float32")
POLLS = range(16)
"""Polling a flag this often takes as long as coming back to it."""
SPIN_NS = 10_000
"""How long to poll before yielding the core between polls."""


def address(buffer: Any) -> int:
    """Return where a contiguous buffer begins."""
    return int(np.frombuffer(buffer, np.uint8).__array_interface__["data"][0])


def overlap(one: Any, other: Any) -> bool:
    """Return whether two contiguous buffers have a byte in common."""
    return bool(np.may_share_memory(np.frombuffer(one, np.uint8), np.frombuffer(other, np.uint8)))


def swap_ends(buffer: Any, length: int, new: bytes | None) -> bytes:
    """Return the first and the last 8 of a contiguous buffer's first `length` bytes, and replace each by any `new`."""
    memory = np.frombuffer(buffer, np.uint8, length).data
    old = bytes(memory[:8]) + bytes(memory[-8:])
    if new is not None:
        memory[:8] = memory[-8:] = new
    return old


class Routine:
    """Instructions on elements of one type, run `chunks` times, each time on the next `chunk` elements of each move.

    `direct` does the same by direct copies between two barriers, and is tried first. Systems may forbid those, and this
    implementation makes none. After any rank has refused one, all ranks of the queue run the instructions instead.
    """

    def __init__(
        self,
        instructions: Sequence[Instruction],
        dtype: str,
        op: str,
        chunk: int,
        chunks: int,
        direct: Routine | None = None,
        /,
    ) -> None:
        self._direct = direct
        self._instructions, self._dtype, self._op = instructions, dtype, op
        self._chunk, self._chunks, self._stored = chunk, chunks, arithmetic.stored_as(dtype)

    def run(self, buffers: tuple[Any, ...], /) -> None:
        """Run a routine that has neither barriers nor slots on contiguous buffers."""
        for _ in self.stages(buffers, None):
            raise ValueError("a routine with barriers or slots needs a queue")

    def stages(self, buffers: tuple[Any, ...], queue: Any) -> Iterator[bool]:
        """Execute the instructions, and yield at each barrier."""
        if self._direct and not queue.refused:
            yield from (True, True)
            queue.refused = True
        for chunk in range(self._chunks):
            first = chunk * self._chunk
            for instruction in self._instructions:
                if isinstance(instruction, Barrier):
                    if instruction.chunk in (-1, chunk):
                        yield True
                elif first < instruction.length:
                    self._move(instruction, first, buffers, queue)

    def _move(self, move: Move, first: int, buffers: tuple[Any, ...], queue: Any) -> None:
        target, sources, length, divisor, _ = move
        length = min(self._chunk, length - first)
        stored = self._stored
        views = []
        slots = queue and queue.slots[queue.turn]
        for buffer, offset, wide in (target, *sources):
            kind = FLOAT32 if wide else stored
            if buffer >= 0:
                views.append(frombuffer(buffers[buffer], kind, length, offset + first * kind.itemsize))
            else:
                views.append(frombuffer(slots[~buffer], kind, length, offset))
            slots = queue and queue.slots[queue.turn - 1]
        if len(sources) == 1 == divisor and target[2] == wide:
            views[0][...] = views[1]
        else:
            arithmetic.reduce(views[0], views[1:], self._dtype, self._op, divisor)


class Run:
    """One entry of a queue.

    `state` tells how it ended. `lowest` and `highest` are of all ranks' codes, and `met_ns` is when they were known.
    """

    state = PENDING
    met_ns = 0
    stage = 0
    """How many barriers this rank has reached."""

    def __init__(self, number: int, lowest: int, highest: int, stages: Iterator[bool] | None) -> None:
        self.number, self.stages = number, stages
        self.lowest, self.highest = lowest, highest


class Queue:
    """The runs of one rank in memory that a node's ranks share. All ranks start theirs in the same order.

    Each rank announces a code with each run. The routine passes its first barrier only if all codes are equal.
    """

    _broken = False

    def __init__(self, memory: Any, rank: int, size: int, part_bytes: int, slot_bytes: int, /) -> None:
        all_bytes = memoryview(memory)
        self._words = all_bytes.cast("Q")
        self._local_offset = rank * part_bytes // WORD
        self._peer_offsets = [other * part_bytes // WORD for other in range(size) if other != rank]
        self.slots = [
            [all_bytes[other * part_bytes + SLOTS + turn * slot_bytes :][:slot_bytes] for other in range(size)]
            for turn in (0, 1)
        ]
        self.slots += [slots[::-1] if size == 2 else slots for slots in self.slots]
        self.refused, self._words[self._local_offset + REFUSED // WORD] = False, 1  # from the first run on
        self.turn = self.started = self._compared_by_all = 0
        self._to_post, self._to_compare, self._to_execute = deque[Run](), deque[Run](), deque[Run]()
        self._starting, self._advancing = threading.Lock(), TryLock()

    def start(self, code: int, routine: Routine | None, buffers: tuple[Any, ...], patience_ns: int, /) -> Run:
        """Append a run, which without a routine only compares codes, and `advance` it."""
        return self.append(code, code, routine, buffers, patience_ns)

    def append(
        self, lowest: int, highest: int, routine: Routine | None, buffers: tuple[Any, ...], patience_ns: int
    ) -> Run:
        """`start` for a port, which may know of several codes."""
        with self._starting:
            self.started += 1
            run = Run(self.started, lowest, highest, routine.stages(buffers, self) if routine else None)
            if routine:
                self._to_execute.append(run)
            self._to_post.append(run)
        self.advance(run, patience_ns)
        return run

    def advance(self, run: Run, patience_ns: int, /) -> bool:
        """Work until the run has ended or nothing has moved for `patience_ns`. Return whether anything moved.

        Long work may return early, so that the caller can handle signals.
        """
        moved, since = False, 0
        while run.state == PENDING:
            if self._step():
                moved, since = True, 0
                continue
            time = perf_counter_ns()
            since = since or time
            if time - since >= patience_ns:
                break
            if time - since > SPIN_NS:
                os.sched_yield()
        return moved

    def is_empty(self) -> bool:
        """Return whether all runs have ended."""
        return not (self._to_post or self._to_compare or self._to_execute)

    def _step(self) -> bool:
        if self._broken:
            raise HpcdlError("a collective on this communicator was interrupted half-way: continue with a new one")
        return bool(self._advancing.attempt(self._work))  # else another thread does the work

    def _work(self) -> bool:
        try:
            moved = False
            while self._to_post and self._post(self._to_post[0]):
                self._to_compare.append(self._to_post.popleft())
                moved = True
            executing, comparing = self._to_execute, self._to_compare
            if executing and not executing[0].stage:  # hand in while the other ranks' posts arrive
                moved |= self._execute(executing[0])
            while comparing and self._compare(comparing[0]):
                comparing.popleft()
                moved = True
            while executing and self._execute(executing[0]):
                moved = True
            return moved
        except BaseException:
            self._broken = True  # a move may be half done: no flag must tell the other ranks that it is complete
            raise

    def _post(self, run: Run) -> bool:
        words = self._words
        if run.number - ROOM > self._compared_by_all:
            self._compared_by_all = min(
                words[rank + COMPARED // WORD] for rank in (self._local_offset, *self._peer_offsets)
            )
            if run.number - ROOM > self._compared_by_all:
                return False
            fence()
        post = self._local_offset + (POSTS + POST_BYTES * (run.number % ROOM)) // WORD
        words[post + 1], words[post + 2] = run.lowest, run.highest
        fence()
        words[post] = run.number
        return True

    def _compare(self, run: Run) -> bool:
        words, post = self._words, (POSTS + POST_BYTES * (run.number % ROOM)) // WORD
        for other in self._peer_offsets:
            if words[other + post] != run.number:
                return False
        fence()
        for other in self._peer_offsets:
            if (code := words[other + post + 1]) < run.lowest:
                run.lowest = code
            if (code := words[other + post + 2]) > run.highest:
                run.highest = code
        fence()
        words[self._local_offset + COMPARED // WORD] = run.number
        run.met_ns = perf_counter_ns()
        if run.stages is None:
            run.state = DONE if run.lowest == run.highest else DIFFERENT
        return True

    def _execute(self, run: Run) -> bool:
        """Pass the barrier that the run waits at, if all have reached it, and execute up to the next."""
        assert run.stages is not None
        words, flag = self._words, (run.number << STAGE_BITS) + run.stage
        if run.lowest != run.highest:
            return self._end(run, DIFFERENT)
        if run.stage:
            if not run.met_ns:
                return False
            for other in self._peer_offsets:
                for _ in POLLS:
                    if not (words[other + ARRIVED // WORD] - flag) & NEGATIVE:  # flags wrap round
                        break
                else:
                    return False
            fence()
            self.turn = (self.turn + 1) % 4
        if not next(run.stages, False):
            return bool(run.met_ns) and self._end(run, DONE)
        run.stage += 1
        fence()
        words[self._local_offset + ARRIVED // WORD] = (flag + 1) & MASK
        return True

    def _end(self, run: Run, state: int) -> bool:
        self._to_execute.popleft()
        run.stages, run.state = None, state
        return True
