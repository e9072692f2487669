"""Run a script on host memory: here is sent what a schedule moves."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI
from mpi4py.MPI import BYTE

from hpcdl.kernel import Queue, Run
from hpcdl.kernel.instructions import PENDING
from hpcdl.ranks.meeting import Awaited, Message, Queued
from hpcdl.running.plan import Steps
from hpcdl.running.script import LINE_BYTES, MOVE, RECEIVE, SEND, WAIT, Script
from hpcdl.watching.record import traffic

SPARE_BUFFERS, SPARE_BYTES = 4, 32 << 20
"""How much scratch a communicator keeps for later calls: new memory costs a page fault every 4 KiB."""

_POLLS = range(8)
"""A short message inside a node arrives within these, sooner than whoever drives the steps could begin to wait."""


def run(script: Script, ground: Any, buffers: tuple[Any, ...], tag: int, queue: Any = None) -> Steps:
    """Execute the lines on these buffers. `queue` is where the node's ranks meet, if the script has them do so."""
    wire, polls = ground.wire, _POLLS
    requests: list[MPI.Request] = []
    first = MPI.buffer(buffers[0])
    views = (first, first if buffers[1] is buffers[0] else MPI.buffer(buffers[1])) + buffers[2:]  # noqa: RUF005  # faster
    traffic.sent_bytes += script.sent_bytes
    try:
        for kind, what, lo, hi, peer in script.lines:
            if kind == WAIT:
                test = requests[what].Test
                if not test():
                    for _ in polls:
                        if test():
                            break
                    else:
                        yield Message(requests[what], ground.look)
            elif kind == SEND:
                requests.append(wire.Isend((views[what][lo:hi], BYTE), peer, tag))
            elif kind == RECEIVE:
                requests.append(wire.Irecv((views[what][lo:hi], BYTE), peer, tag))
            elif kind == MOVE:
                what.run(views)
            elif queued := _pending(queue, ground, queue.start(0, what, views, 0)):
                yield queued
    except BaseException as error:
        ground.interrupt(error, views, requests)
        raise


class Persistent:
    """A script that stays with its buffers. Its messages are persistent requests, which their owner must free."""

    def __init__(self, script: Script, ground: Any, buffers: tuple[Any, ...], tag: int, queue: Any = None) -> None:
        self.requests: list[MPI.Prequest] = []
        self._sent_bytes = script.sent_bytes
        self._lines: list[tuple[Callable[[], Any], Callable[[Any], Awaited | None] | None]] = []
        """What to call; and, if it may have to be waited for, what makes that of its result."""
        for kind, what, lo, hi, peer in script.lines:
            if kind in (SEND, RECEIVE):
                prepare = ground.wire.Send_init if kind == SEND else ground.wire.Recv_init
                self.requests.append(prepare((MPI.buffer(buffers[what])[lo:hi], BYTE), peer, tag))
                self._lines.append((self.requests[-1].Start, None))
            elif kind == WAIT:
                self._lines.append((self.requests[what].Test, {False: Message(self.requests[what], ground.look)}.get))
            elif kind == MOVE:
                self._lines.append((partial(what.run, buffers), None))
            else:
                self._lines.append((partial(queue.start, 0, what, buffers, 0), partial(_pending, queue, ground)))

    def run(self) -> Steps:
        """Execute the lines."""
        traffic.sent_bytes += self._sent_bytes
        for call, pending in self._lines:
            result = call()
            if pending and (awaited := pending(result)):
                yield awaited


def _pending(queue: Queue, ground: Any, run: Run) -> Queued | None:
    return Queued(queue, run, ground.poke) if run.state == PENDING else None


def new_scratch(nbytes: int) -> MPI.buffer:
    """Return memory that begins on a cache line."""
    memory = MPI.buffer(np.empty(nbytes + LINE_BYTES, np.uint8))
    return memory[-memory.address % LINE_BYTES :]


def take_scratch(spare: list[MPI.buffer], nbytes: int) -> MPI.buffer:
    """Return scratch that no other call uses: a spare buffer, or a new one in place of one that is too short."""
    try:
        scratch = spare.pop()
    except IndexError:
        return new_scratch(nbytes)
    return scratch if len(scratch) >= nbytes else new_scratch(nbytes)


def return_scratch(spare: list[MPI.buffer], scratch: MPI.buffer) -> None:
    """Keep the scratch of a call that has ended, within the bounds."""
    if len(spare) < SPARE_BUFFERS and len(scratch) <= SPARE_BYTES:
        spare.append(scratch)
