"""Programs and ports in Python: the reference for program.c and port.c, and what runs where those were not built."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from time import perf_counter_ns
from typing import Any

from hpcdl.kernel.instructions import (
    BY_NUMBER,
    CALL,
    CHECK_TAG,
    DIFFERENT,
    DONE,
    ENTER,
    GATES,
    INWARD,
    JOIN,
    LEAVE,
    MERGE,
    MOVE,
    NODE,
    NUMBERED_TAGS,
    PENDING,
    RECEIVE,
    SCRATCH,
    SEND,
    SPARE_BUFFERS,
    SPARE_BYTES,
    STAMP,
    WAIT,
    WATCH,
    WATCH_NS,
    EncodedLine,
)
from hpcdl.kernel.twin import SPIN_NS, Queue, Routine, Run
from hpcdl.utils.locks import TryLock

PROBE_NS, FOLLOW_NS, CROWDED_NS, SLICE_NS = 2_000, 150_000, 4_000, 50_000_000
HEADER = Struct("QQ")
CLOCK = Struct("q")

_unfinished: set[Transfer] = set()
"""If one never ends, MPI may still use its buffers."""
_sent = [0]
_thread = threading.local()


def sent_bytes() -> int:
    """Return the bytes of data that the transfers of this process have sent."""
    return _sent[0]


def thread_sent_bytes() -> int:
    """Return the part of `sent_bytes` whose transfers have ended on this thread, as its blocking calls do."""
    return getattr(_thread, "sent", 0)


class Program:
    """Lines that send `sent_bytes` of data. The first `checks` messages have CHECK_TAG, the others the call's tag.

    A `persistent` program always runs on the same buffers, by persistent requests. The C kernel also keeps a request
    for any message that has had the same address and tag twice in a row, up to 2**15 in a process. They belong to one
    port.
    """

    def __init__(self, lines: Sequence[EncodedLine], sent_bytes: int, checks: int, persistent: bool, /) -> None:
        self.lines, self.sent_bytes, self.checks = tuple(lines), sent_bytes, checks
        self.persistent_requests: dict[int, Any] | None = {} if persistent else None
        self.busy = self.closed = False

    def Free(self) -> None:
        """Free the requests, after the transfer that uses them if there is one."""
        self.closed = True
        while self.persistent_requests and not self.busy:
            self.persistent_requests.popitem()[1].Free()


class Transfer:
    """One execution of a program. `state`, `lowest`, `highest` and `met_ns` are those of a `Run`.

    `number` is that of the port's call, and `tag` that of its messages.
    """

    state = PENDING
    met_ns = 0
    listening = False
    """Whether it waits for a message."""

    def __init__(self, port: Port, program: Program, code: int, buffers: tuple[Any, ...], tag: int) -> None:
        self.lowest = self.highest = code
        self.port, self.patience_ns, self._lock = port, 0, TryLock()
        self.number = port.started + 1
        self._awaits_tag = tag == BY_NUMBER and self.number > port.tags
        self.tag = tag = NUMBERED_TAGS + self.number % port.tags if tag == BY_NUMBER else tag
        self._watched: dict[int, int] = {}
        self._watched_ns = 0
        self._steps = self._execute(port, program, buffers, tag, self.number)
        _unfinished.add(self)

    def step(self, patience_ns: int) -> bool:
        """Execute lines until one has to wait, and return whether anything moved."""
        return bool(self._lock.attempt(self._step, patience_ns))

    def _step(self, patience_ns: int) -> bool:
        self.patience_ns = patience_ns
        return next(self._steps, self.state != PENDING)

    def _execute(self, port: Port, program: Program, buffers: tuple[Any, ...], tag: int, number: int) -> Iterator[bool]:
        self._buffers_and_requests = buffers, (requests := list[Any]())
        persistent = None if program.closed else program.persistent_requests
        wire = port.wire
        gate = -1
        moved = False
        views: dict[int, memoryview] = {}
        runs: list[tuple[Queue, Run]] = []
        program.busy = persistent is not None
        running = program
        lines = enumerate(program.lines, 1)
        while (line := next(lines, None)) is not None:
            following, (kind, operand, lo, hi, peer, *floats) = line
            if self._awaits_tag and kind in (SEND, RECEIVE) and len(requests) >= program.checks:
                while port.is_tag_free and not port.is_tag_free(number):
                    yield moved
                    moved = False
                self._awaits_tag = False
            if kind == WAIT:
                self.listening = True
                while not _has_ended(requests, operand, 0 if self.patience_ns else lo):
                    self._look_at_watched(WATCH_NS)
                    yield moved
                    moved = False
                if self._watched:
                    self._look_at_watched(WATCH_NS)
                self.listening = False
            elif kind in (SEND, RECEIVE) and self.lowest != self.highest and len(requests) >= program.checks:
                requests.append(None)
            elif floats:
                segment = memoryview(buffers[operand]).cast("B")[lo:hi]
                if kind == RECEIVE:
                    requests.append(_CodableReceive(wire.Irecv(segment, peer, tag), port.coder, segment, *floats))
                elif port.coder.is_on:
                    requests.append(port.coder.Isend(segment, *floats, peer, tag))
                else:
                    requests.append(wire.Isend(segment, peer, tag))
            elif kind in (SEND, RECEIVE):
                line_number = len(requests)
                if persistent is None or line_number not in persistent:
                    if operand not in views:
                        views[operand] = memoryview(buffers[operand]).cast("B")
                    arguments = (
                        (views[operand][lo:hi], port.byte),
                        peer,
                        CHECK_TAG if line_number < program.checks else tag,
                    )
                if persistent is None:
                    requests.append((wire.Isend if kind == SEND else wire.Irecv)(*arguments))
                else:
                    if line_number not in persistent:
                        persistent[line_number] = (wire.Send_init if kind == SEND else wire.Recv_init)(*arguments)
                    requests.append(persistent[line_number])
                    persistent[line_number].Start()
            elif kind == MOVE:
                operand.run(buffers)
            elif kind == NODE:
                runs.append((port.queues[lo], port.queues[lo].append(self.lowest, self.highest, operand, buffers, 0)))
            elif kind == JOIN:
                for queue, run in runs:
                    while run.state == PENDING:
                        moved |= _work_on(queue, run, self.patience_ns)
                        if run.state == PENDING:
                            yield moved
                            moved = False
                    self._note(run.lowest, run.highest)
                runs.clear()
            elif kind == ENTER:
                while port.gates[operand] + 1 != number:
                    yield moved
                    moved = False
                gate = operand
            elif kind == LEAVE:
                port.gates[gate], gate = number, -1
            elif kind == STAMP:
                HEADER.pack_into(buffers[operand], lo, self.lowest, self.highest)
            elif kind == MERGE:
                self._note(*HEADER.unpack_from(buffers[operand], lo))
            elif kind == WATCH:
                CLOCK.pack_into(buffers[SCRATCH], lo, perf_counter_ns())
                self._watched[operand] = lo + CLOCK.size
            elif kind == CALL:
                self._look_at_watched(0)
                while not (answer := operand(self, buffers)):
                    yield moved
                    moved = False
                if isinstance(answer, Program):
                    running = answer
                    lines = enumerate(answer.lines[following:], following + 1)
                    persistent = None
            else:
                self.met_ns = perf_counter_ns()
                if self.lowest != self.highest:
                    while not all(_has_ended(requests, message) for message in range(len(requests))):
                        yield moved
                        moved = False
                    break
            moved = True
        if gate >= 0:
            port.gates[gate] = number
        if self.lowest == self.highest:
            _sent[0] += running.sent_bytes
            _thread.sent = thread_sent_bytes() + running.sent_bytes
        self._end(port, program, buffers[SCRATCH] if len(buffers) > SCRATCH else None)

    def _look_at_watched(self, every_ns: int) -> None:
        if self._watched and (time := perf_counter_ns()) - self._watched_ns >= every_ns:
            buffers, requests = self._buffers_and_requests
            for message in [message for message in self._watched if _has_ended(requests, message)]:
                CLOCK.pack_into(buffers[SCRATCH], self._watched.pop(message), time)
            self._watched_ns = perf_counter_ns()

    def _note(self, lowest: int, highest: int) -> None:
        self.lowest, self.highest = min(self.lowest, lowest), max(self.highest, highest)

    def _end(self, port: Port, program: Program, scratch: Any) -> None:
        agreed, spare, program.busy = self.lowest == self.highest, port.spare, False
        if scratch is not None and spare is not None and len(spare) < SPARE_BUFFERS and len(scratch) <= SPARE_BYTES:
            spare.append(scratch)
        if program.closed:
            program.Free()
        del self._buffers_and_requests
        _unfinished.discard(self)
        self.state = DONE if agreed else DIFFERENT


class Port:
    """Where a rank starts its calls, in the same order as the other ranks, and waits for them.

    Messages are calls of `wire`, an mpi4py communicator, with the datatype `byte`.
    `probe` lets MPI work while the rank waits for anything else. `queues` are INWARD and OUTWARD,
    or None. A transfer that has ended leaves its scratch in `spare`, if that is a list. BY_NUMBER wraps after `tags`;
    from then on such a call starts no message but those of its check until `is_tag_free(number)`.

    Programs with messages that may be coded need a `coder`, whose interface is that of `hpcdl.comm.coding.Coder`. Only
    the C kernel times the link for it.
    """

    started = 0
    """How many calls have been started with a code."""
    _crowded = False

    def __init__(
        self,
        wire: Any,
        byte: Any,
        probe: Callable[[], object] | None,
        queues: tuple[Any, Any],
        spare: list[Any] | None,
        tags: int,
        coder: Any = None,
        is_tag_free: Callable[[int], bool] | None = None,
        /,
    ) -> None:
        self.wire, self.byte, self.queues, self.spare = wire, byte, queues, spare
        self._probe, self.tags, self.coder, self.is_tag_free = probe, tags, coder, is_tag_free
        self.gates = [0] * GATES
        """For each gate, the last call that has left it."""

    def start(
        self, code: int | None, work: Program | Routine | None, buffers: tuple[Any, ...], tag: int, patience_ns: int, /
    ) -> Transfer | Run:
        """Start a program, or a run in the INWARD queue, and `advance` it.

        With a code it is the next call, which must pass every gate that the others do. Without one it has no gates.
        """
        started: Transfer | Run
        if isinstance(work, Program):
            started = Transfer(self, work, code or 0, buffers, tag)
        else:
            started = self.queues[INWARD].start(code or 0, work, buffers, 0)
        self.started += code is not None
        if patience_ns or isinstance(started, Transfer):
            self.advance(started, patience_ns)
        return started

    def advance(self, started: Transfer | Run, patience_ns: int, /) -> bool:
        """Work until it has ended or nothing has moved for `patience_ns`. Return whether anything moved."""
        result, start_ns, idle_since_ns, self._crowded = False, 0, 0, False
        while started.state == PENDING:
            if isinstance(started, Transfer):
                moved = started.step(patience_ns)
                listening = started.listening
            else:
                moved = _work_on(self.queues[INWARD], started, patience_ns)
                listening = False
            result |= moved
            if patience_ns <= 0 or started.state != PENDING:
                break
            time = perf_counter_ns()
            start_ns = start_ns or time
            idle_since_ns = time if moved else idle_since_ns or time
            if time - idle_since_ns >= patience_ns or time - start_ns >= SLICE_NS:
                break
            if not listening:
                if not self.wire or self._probe is None:
                    break
                self._probe()
            if self._crowded or time - idle_since_ns > SPIN_NS:
                time = perf_counter_ns()
                os.sched_yield()
                self._crowded |= perf_counter_ns() - time > CROWDED_NS
        return result

    def is_crowded(self) -> bool:
        """Return whether another process has wanted the core while this one waited."""
        return self._crowded

    def is_idle(self) -> bool:
        """Return whether all that it has started has ended."""
        queue = self.queues[INWARD]
        return (queue is None or queue.is_empty()) and all(each.port is not self for each in _unfinished.copy())


class _CodableReceive:
    """A request for a segment of floats, which is decoded if it arrives shorter than it is."""

    def __init__(self, request: Any, coder: Any, segment: memoryview, dtype: str) -> None:
        self._request, self._coder, self._segment, self._dtype = request, coder, segment, dtype

    def Test(self) -> bool:
        if not self._request.Test(status := self._coder.Status()):
            return False
        if status.count < len(self._segment):
            self._coder.decode(self._segment, self._dtype, status.count)
        return True


def _has_ended(requests: list[Any], message: int, more_tests: int = 0) -> bool:
    request = requests[message]
    if request is not None and (request.Test() or any(request.Test() for _ in range(more_tests))):
        requests[message] = None
    return requests[message] is None


def _work_on(queue: Queue, run: Run, patience_ns: int) -> bool:
    """Until all ranks have arrived, a run gives MPI its turns. After that they are all at work in the node's memory."""
    moved = queue.advance(run, patience_ns if run.met_ns else min(patience_ns, PROBE_NS))
    if moved and run.met_ns and run.state == PENDING and not patience_ns:
        queue.advance(run, FOLLOW_NS)
    return moved
