"""Run a script on host memory: the one loop that sends what a schedule moves."""

from __future__ import annotations

from typing import Any

import numpy as np
from mpi4py import MPI
from mpi4py.MPI import BYTE

from hpcdl.kernel.instructions import PENDING
from hpcdl.ranks.meeting import Message, Queued
from hpcdl.running.plan import Steps
from hpcdl.running.script import LINE_BYTES, MOVE, RECEIVE, SEND, WAIT, Script
from hpcdl.watching.record import traffic

SPARE_BUFFERS, SPARE_BYTES = 4, 32 << 20
"""How much scratch a communicator keeps for later calls: new memory costs a page fault every 4 KiB."""


def run(script: Script, ground: Any, buffers: tuple[Any, ...], tag: int, queue: Any = None) -> Steps:
    """Execute the lines on these buffers. `queue` is where the node's ranks meet, if the script has them do so."""
    wire = ground.wire
    requests: list[MPI.Request] = []
    views = MPI.buffer(buffers[0]), MPI.buffer(buffers[1]), buffers[2], *buffers[3:]
    traffic.sent_bytes += script.sent_bytes
    try:
        for kind, what, lo, hi, peer in script.lines:
            if kind == WAIT:
                request = requests[what]
                if not (request.Test() or request.Test() or request.Test()):
                    yield Message(request, ground.look)
            elif kind == SEND:
                requests.append(wire.Isend((views[what][lo:hi], BYTE), peer, tag))
            elif kind == RECEIVE:
                requests.append(wire.Irecv((views[what][lo:hi], BYTE), peer, tag))
            elif kind == MOVE:
                what.run(views)
            elif (queued := queue.start(0, what, views, 0)).state == PENDING:
                yield Queued(queue, queued, ground.poke)
    except BaseException as error:
        ground.interrupt(error, views, requests)
        raise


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
