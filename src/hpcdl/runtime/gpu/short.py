"""Short GPU arrays are added on a copy in pinned memory: one download, one wait of the host, and no GPU kernel.

It sends the same messages as on the GPU, so each rank can choose this alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from weakref import WeakKeyDictionary

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.collectives import Span
from hpcdl.collectives.radix import merged
from hpcdl.comm.channel import Channel
from hpcdl.comm.pending import kept_on_error
from hpcdl.comm.progress import poll_until
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Irecv, Post
from hpcdl.runtime.compile.script import OUT, Script, X, whole_lines
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.host import programs
from hpcdl.runtime.plan import Steps

SHORT_BYTES = 128 << 10
"""The longest such array. The host adds it in about 16 us, roughly the time to launch a kernel and wait for it."""

Copies = list[tuple[int, Span]]
"""Pairs of a buffer's number and a range of its bytes."""


class HostTransport:
    """Downloads the arrays, runs the script on the host, and launches the upload of the result."""

    scratch_bytes = 0

    def __init__(self, channel: Channel, script: Script, device: Device, x: Vector, out: Vector) -> None:
        self._channel = channel
        self._script = script
        self._device = device
        self._x = x
        self._out = out

    def run(self, tag: int, turn: Turn) -> Steps:
        """Run the collective once with this MPI tag. The communication stream must be current at each resumption."""
        channel = self._channel
        device = self._device
        script = self._script
        x = self._x
        out = self._out
        if script not in _copies:
            _copies[script] = copies_of(script, in_place=out is x)
        downloads, uploads = _copies[script]
        stream = device.communication_stream()
        out_offset = 0 if out is x else whole_lines(x.nbytes)
        channel.pinned.reserve(device, SHORT_BYTES)
        while (pinned := channel.pinned.take(out_offset + out.nbytes, urgent=True)) is None:
            yield from poll_until(channel.pinned.is_idle, channel.check_errors)
        host_copies = pinned.host[: x.nbytes], pinned.host[out_offset:]
        memories: list[Any] = [x.device, out.device]
        if downloads:
            with kept_on_error(pinned.host):
                for buffer, (lo, hi) in downloads:
                    memories[buffer].download(lo, hi, host_copies[buffer][lo:hi])
                yield from poll_until(device.record(stream).query, channel.check_errors)
        scratch = programs.take_scratch(channel.spare, script.scratch_bytes)
        yield from programs.run(
            programs.program_of(script), channel.port, (*host_copies, scratch), tag, channel.waiting
        )
        for buffer, (lo, hi) in uploads:
            memories[buffer].upload(lo, hi, host_copies[buffer][lo:hi])
        channel.pinned.give(pinned, device.record(stream))


_copies: WeakKeyDictionary[Script, tuple[Copies, Copies]] = WeakKeyDictionary()


def copies_of(script: Script, *, in_place: bool) -> tuple[Copies, Copies]:
    """Return the byte ranges to copy from the GPU before a collective runs on the CPU, and those to copy back after.

    For each array, one range covers all that is read before it is written.
    """
    read: dict[int, list[Span]] = {X: [], OUT: []}
    written: dict[int, list[Span]] = {X: [], OUT: []}
    for buffer, span, writes in _accesses(script):
        if buffer in (X, OUT):
            buffer = X if in_place else buffer
            if writes:
                written[buffer] = merged([*written[buffer], span])
            elif not any(lo <= span.lo and span.hi <= hi for lo, hi in written[buffer]):
                read[buffer].append(span)
    hulls = [(buffer, Span(min(spans).lo, max(hi for _, hi in spans))) for buffer, spans in read.items() if spans]
    return hulls, [(buffer, span) for buffer, spans in written.items() for span in spans]


def _accesses(script: Script) -> Iterator[tuple[int, Span, bool]]:
    """Yield (buffer, byte range, is a write) for each memory access of the script, in order."""
    for line in script.lines:
        if isinstance(line, Post):
            yield line.buffer, Span(line.lo, line.hi), isinstance(line, Irecv)
        elif isinstance(move := line, Move):
            for number, (buffer, offset, _) in enumerate((*move.sources, move.target)):
                yield buffer, Span(offset, offset + move.length * script.itemsize), number == len(move.sources)
