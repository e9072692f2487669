"""The process that copies a rank's output to its log files and to the console: python tee.py STREAMS_AS_JSON

Unlike a thread it works while the rank holds the GIL, and passes on the last lines of a rank that has crashed. It
imports only the standard library.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import time
from contextlib import suppress
from typing import NamedTuple

PARTIAL_S = 0.1
"""How long an unfinished line waits for its end before it is shown."""
MAX_LINE_BYTES = 1 << 20


class Stream(NamedTuple):
    """Where one pipe's bytes go. An empty path is no file."""

    pipe: int
    log: str
    console: int | None
    prefix: str
    filtered_log: str
    """Gets the console's lines that contain one of `filters`."""
    filters: list[str]


class File:
    """An output that is given up, with a warning, at its first error: the job goes on."""

    def __init__(self, target: str | int | None) -> None:
        self._name, self._descriptor = target, target if isinstance(target, int) else None
        if target and isinstance(target, str):
            try:
                self._descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
            except OSError as error:
                self._give_up(error)

    def write(self, data: bytes) -> None:
        """Write all bytes, unless the output has failed."""
        while data and self._descriptor is not None:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # a launcher's pipe may be non-blocking
                select.select([], [self._descriptor], [])
            except OSError as error:
                self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        self._descriptor = None
        if isinstance(self._name, str):
            with suppress(OSError):
                os.write(2, os.fsencode(f"hpcdl run: {self._name}: {error.strerror}; this log ends here\n"))


class Copier:
    """Copies one stream."""

    def __init__(self, stream: Stream) -> None:
        self._log, self._console, self._filtered = File(stream.log), File(stream.console), File(stream.filtered_log)
        self._prefix, self._filters = os.fsencode(stream.prefix), [*map(os.fsencode, stream.filters)]
        self._line, self._shown_bytes = b"", 0
        self.show_deadline: float | None = None
        """When to show the unfinished line."""

    def take(self, data: bytes) -> None:
        """Log the bytes, and show the lines that they complete. A carriage return ends a line too."""
        self._log.write(data)
        for piece in data.splitlines(keepends=True):
            self._line += piece
            if piece.endswith((b"\n", b"\r")) or len(self._line) > MAX_LINE_BYTES:
                self.end_line()
        if self._line and self.show_deadline is None:
            self.show_deadline = time.monotonic() + PARTIAL_S

    def show(self) -> None:
        """Show the part of the current line that the console lacks. One write, so that ranks do not mix in a line."""
        if rest := self._line[self._shown_bytes :]:
            self._console.write(rest if self._shown_bytes else self._prefix + rest)
        self._shown_bytes, self.show_deadline = len(self._line), None

    def end_line(self) -> None:
        """Finish the current line."""
        self.show()
        if self._line and any(word in self._line for word in self._filters):
            self._filtered.write(self._prefix + self._line.rstrip(b"\r\n") + b"\n")
        self._line, self._shown_bytes = b"", 0


def copy(streams: list[Stream]) -> None:
    """Copy until every writer has closed the pipes."""
    copiers = {stream.pipe: Copier(stream) for stream in streams}
    pipes = select.poll()
    for pipe in copiers:
        pipes.register(pipe, select.POLLIN)
    while copiers:
        unfinished = any(copier.show_deadline is not None for copier in copiers.values())
        for pipe, _ in pipes.poll(PARTIAL_S * 1000 if unfinished else None):
            if data := os.read(pipe, 1 << 16):
                copiers[pipe].take(data)
            else:
                pipes.unregister(pipe)
                copiers.pop(pipe).end_line()
        for copier in copiers.values():
            if copier.show_deadline is not None and copier.show_deadline <= time.monotonic():
                copier.show()


def main() -> None:
    """Return at once, and copy in a process that is no child of the rank: a program may wait for all its children."""
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)  # SLURM signals every process of a job; the rank may still print
    if os.fork() == 0:
        copy([Stream(*fields) for fields in json.loads(sys.argv[1])])


if __name__ == "__main__":
    main()
