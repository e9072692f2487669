"""HPCDL_TRACE=FILE: what every rank did when, in one file for Perfetto or chrome://tracing.

Rank 0 writes for all; the others send it what has ended, once a second, through their watch. The file is an
array of events (Trace Event Format: "X" events, with microseconds since the beginning on rank 0's clock), and valid
JSON after every write, so also if the job is killed.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from hpcdl.diagnostics import record, spared
from hpcdl.diagnostics.job_abort import report
from hpcdl.diagnostics.record import (
    ABOUT,
    CHECKED,
    CODE,
    ENDED,
    INSTRUCTION,
    NUMBER,
    RUN,
    STARTED,
    THREAD,
    WAIT_STARTED,
    Operation,
    boot,
    now,
)

FILE_BYTES = 64 << 20
"""The file grows no longer: what comes later is counted."""
MOST_PENDING, BATCH = 200_000, 5_000
ALIGN_S, TRIES = 30.0, 5
"""How often to look at rank 0's clock, and how many answers to choose the quickest from."""
TAIL = b"\n]\n"


class Tracer:
    """This process's part of the trace; on rank 0 the file too."""

    def __init__(self, file: str, rank: int, host: str) -> None:
        self.rank, self.file = rank, file
        self.start = now()
        """When the trace begins, on rank 0's clock."""
        self.ended: set[int] = {rank}
        """The ranks that have sent their last."""
        self._offset, self._aligned = 0, -ALIGN_S
        self._pending: deque[Operation] = deque(maxlen=MOST_PENDING)
        self._open: list[Operation] = []
        name = json.dumps(f"rank {rank} on {host}")
        self._unsent = [f'{{"ph":"M","name":"process_name","pid":{rank},"args":{{"name":{name}}}}}']
        self._threads: dict[int, int] = {}
        self._saved_bytes = 0
        self._lock = threading.Lock()
        self._descriptor, self._place = -1, 0
        self._left_out: dict[int, int] = {}
        self._first_unsent = 0
        self._received: dict[int, int] = {}  # by rank: the number of its next line
        if rank == 0:
            self._open_file(file)
        record.copy_to(self._pending)

    def _open_file(self, file: str) -> None:
        flags = os.O_CREAT | os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC | os.O_NONBLOCK  # opening a FIFO would block
        try:
            self._descriptor = os.open(file, flags, 0o644)
            self._append(b"[")
        except OSError as error:
            self._give_up(error, "no trace is written")

    # ---- from the record to lines --------------------------------------------------------------------------------

    def send(self, write: Callable[..., object], *, last: bool) -> None:
        """Have written what has ended since, a line of JSON each; at the last what has not, too."""
        waiting = self._open + [self._pending.popleft() for _ in range(len(self._pending))]
        self._open = [each for each in waiting if not each[ENDED]]
        reportable = [each for each in waiting if last or each[ENDED]]
        self._unsent += [self._line(each) for each in reportable if each[NUMBER]]
        self._unsent += [self._instant(spared.changes.popleft()) for _ in range(len(spared.changes))]
        if (saved := record.traffic.saved_bytes) != self._saved_bytes:
            self._saved_bytes = saved
            self._unsent.append(self._counter(saved))
        self._first_unsent += max(0, len(self._unsent) - MOST_PENDING)
        del self._unsent[:-MOST_PENDING]
        has_more = True
        while has_more:
            lines = self._unsent[:BATCH]
            has_more = len(self._unsent) > BATCH
            if isinstance(
                write(lines=lines, rank=self.rank, last=last and not has_more, first=self._first_unsent), str
            ):
                return  # rank 0 cannot be reached: they are sent with the next
            self._first_unsent += len(lines)
            del self._unsent[:BATCH]

    def _instant(self, change: spared.Change) -> str:
        event = {"ph": "i", "name": str(change), "cat": "shares", "s": "p", "pid": self.rank, "tid": 0}
        return json.dumps(
            event | {"ts": (change.time_ns + self._offset - self.start) / 1e3, "args": {"comm": change.comm}}
        )

    def _counter(self, saved_bytes: int) -> str:
        event = {"ph": "C", "name": "saved by lossless coding", "cat": "coding", "pid": self.rank, "tid": 0}
        return json.dumps(event | {"ts": (now() + self._offset - self.start) / 1e3, "args": {"bytes": saved_bytes}})

    def _line(self, operation: Operation) -> str:
        about = operation[ABOUT]
        started = operation[STARTED]
        ended = operation[ENDED] or now()
        thread = self._threads.setdefault(operation[THREAD], len(self._threads))
        name, call, algorithm, comm = _words(about.call, about.algorithm, about.comm)
        extra_fields = f',"waited_us":{(operation[CHECKED] - started) / 1e3:.3f}' if operation[CHECKED] else ""
        extra_fields += f',"run":{operation[RUN]}' if operation[RUN] else ""
        extra_fields += f',"bucket":{about.bucket}' if about.bucket is not None else ""
        extra_fields += f',"route":"{about.route}"' if about.route else ""
        if len(operation) > WAIT_STARTED:  # it was not a blocking call
            exposed = max(0, ended - max(started, operation[WAIT_STARTED] or ended))
            extra_fields += f',"started":true,"exposed_us":{exposed / 1e3:.3f}'
        extra_fields += "" if operation[ENDED] else ',"unfinished":true'
        return (
            f'{{"ph":"X","name":{name},"cat":"collective","ts":{(started + self._offset - self.start) / 1e3:.3f},'
            f'"dur":{(ended - started) / 1e3:.3f},"pid":{self.rank},"tid":{thread},"args":{{"call":{call},'
            f'"number":{operation[NUMBER]},"bytes":{about.nbytes},"algorithm":{algorithm},"comm":{comm},'
            f'"at":{_place(operation[CODE], operation[INSTRUCTION])}{extra_fields}}}}}'
        )

    # ---- clocks --------------------------------------------------------------------------------------------------

    def clock(self) -> dict[str, Any]:
        """What a rank must know to use this one's clock."""
        return {"time": now(), "start": self.start, "boot": boot()}

    def align(self, query_clock: Callable[[], Any]) -> None:
        """Compare the clock with rank 0's, from time to time."""
        if time.monotonic() - self._aligned < ALIGN_S:
            return
        self._aligned = time.monotonic()
        best = None
        for _ in range(TRIES):
            sent = now()
            answer = query_clock()
            received = now()
            if not isinstance(answer, dict) or "boot" not in answer:
                return
            self.start = answer["start"]
            if answer["boot"] and answer["boot"] == boot():
                self._offset = 0  # one machine, one clock
                return
            if best is None or received - sent < best:
                best = received - sent
                self._offset = answer["time"] - (sent + received) // 2

    # ---- the file ------------------------------------------------------------------------------------------------

    def write(self, lines: Sequence[str], rank: int, last: bool, first: int | None = None) -> None:
        """Put a rank's lines into the file, if there is room.

        `first` is the number of the first line. A rank sends lines again if the answer was late; those are skipped.
        """
        with self._lock:
            if first is not None:
                received = self._received.get(rank, 0)
                self._received[rank] = max(received, first + len(lines))
                lines = lines[max(0, received - first) :]
            if last:
                self.ended.add(rank)
            if self._descriptor < 0:
                return
            if self._place + sum(len(line) + 2 for line in lines) > FILE_BYTES:
                self._left_out[rank] = self._left_out.get(rank, 0) + len(lines)
                lines = []
            if last and (missing := self._left_out.get(rank)):
                lines = [*lines, f'{{"ph":"M","name":"hpcdl_left_out","pid":{rank},"args":{{"events":{missing}}}}}']
            if not lines:
                return
            text = (b",\n" if self._place > 1 else b"\n") + ",\n".join(lines).encode()
            try:
                self._append(text)
            except OSError as error:
                self._give_up(error, "it ends here")

    def _append(self, text: bytes) -> None:
        """Write over the end of the array, in one call if there is room: the file is valid before and after."""
        data, written = text + TAIL, 0
        while written < len(data):  # a disk that fills up takes a part, and only the next call fails
            written += os.pwrite(self._descriptor, data[written:], self._place + written)
        self._place += len(text)

    def _give_up(self, error: OSError, outcome: str) -> None:
        """Warn, and close the file with the events that were written in full."""
        report(f"hpcdl: HPCDL_TRACE={self.file}: {error.strerror}; {outcome}\n")
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            tail = TAIL if self._place else b""
            with suppress(OSError):
                os.ftruncate(descriptor, self._place + len(tail))
                os.pwrite(descriptor, tail, self._place)
            with suppress(OSError):  # NFS reports a full disk here too
                os.close(descriptor)


@lru_cache(maxsize=1024)
def _words(call: str, algorithm: str, comm: str) -> tuple[str, str, str, str]:
    """The call's name, itself and the others, as JSON."""
    name = call.removeprefix("the ").partition(" ")[0]  # as of the reduction of 4 gradients
    return json.dumps(name), json.dumps(call), json.dumps(algorithm), json.dumps(comm)


@lru_cache(maxsize=1024)
def _place(code: Any, instruction: int) -> str:
    return json.dumps(record.place(code, instruction))
