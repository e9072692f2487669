"""Starting the consistency check, and waiting for MPI's requests and for calls that the kernel runs."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np
from mpi4py import MPI

from hpcdl.comm.backoff import Backoff
from hpcdl.compat.imports import old_names
from hpcdl.diagnostics.record import NUMBER, About, Operation
from hpcdl.kernel import Port, Program, Routine, Run, Transfer
from hpcdl.kernel.instructions import NUMBERED_TAGS, PENDING, PLAIN_TAG, SILENT_TAG

Started: TypeAlias = "Run | Transfer"
"""A call that a port of the kernel has started."""

LOOKS = 12
"""How often to poll before yielding the core between polls. With a core for every rank more polls gain nothing; where
ranks share cores, with each other or with anything else, they hold up the ranks that they wait for."""

PATIENCE_S, NAP_S = 3e-4, 5e-5
"""How long to yield before sleeping between polls. A rank that yields is ready to run, so where ranks outnumber cores
the system leaves two that wait on one core and two that compute on the other."""

NAPS = 20
"""After this many sleeps a rank tests again whether its core is contended. If not, it polls until `Backoff` applies."""

KERNEL_WAIT_NS = 150_000
"""How long the kernel waits before signal handlers get a turn: longer than another rank needs for a chunk."""


class Awaited(Protocol):
    """What a collective waits for: an MPI request, or an object with the same two methods."""

    def Test(self) -> bool: ...

    def Wait(self) -> object: ...


class Message:
    """An MPI request that is polled, so that Ctrl-C gets through. `check_errors` raises the watchdog's error."""

    def __init__(self, request: Any, check_errors: Callable[[], object]) -> None:
        self._request, self._check_errors = request, check_errors

    def Test(self) -> bool:
        """Return whether the request is complete. If it is not, raise any error that the watchdog has reported."""
        if self._request.Test():
            return True
        self._check_errors()
        return False

    def Wait(self) -> None:
        """Poll until the request is complete. MPI's own Wait would block Ctrl-C and the watchdog's errors."""
        polls, test, backoff = 0, self._request.Test, Backoff()
        while not test():
            polls += 1
            if polls > LOOKS:
                self._check_errors()
                backoff.pause()


class Queued:
    """A call that a port of the kernel has started, with the interface of an MPI request.

    `poke` lets MPI progress other messages, for which another rank may be waiting, and raises the watchdog's error.
    """

    moved = False
    """Whether the last test made progress."""

    def __init__(self, port: Port, started: Started, poke: Callable[[], object]) -> None:
        self._port, self._started, self._poke = port, started, poke

    def Test(self, patience_ns: int = 0) -> bool:
        """Advance the call until nothing has moved for `patience_ns`, and return whether it has ended."""
        self.moved = self._port.advance(self._started, patience_ns)
        if self._started.state != PENDING:
            return True
        self._poke()
        return False

    def Wait(self) -> None:
        """Advance the call until it has ended. Sleep between polls if it stalls for long, or others need the core."""
        port, started, idle_ns, naps = self._port, self._started, 0, 0
        backoff, nap_s = Backoff(), 0.0
        while True:
            if port.advance(started, 0 if naps or nap_s else KERNEL_WAIT_NS):
                idle_ns = naps = 0
                backoff.reset()
            if started.state != PENDING:
                return
            self._poke()
            listening = getattr(started, "listening", False)
            idle_ns += KERNEL_WAIT_NS
            if nap_s := backoff.nap_s():
                time.sleep(nap_s)
            elif naps:
                naps -= 1
                time.sleep(NAP_S)
            elif not listening and idle_ns > PATIENCE_S * 1e9 and port.is_crowded():
                naps = NAPS


@cache
def tags() -> int:
    """Return how many distinct MPI tags there are for numbered operations."""
    return (MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767) - NUMBERED_TAGS


def new_port(wire: MPI.Intracomm, queues: tuple[Any, Any] | None, spare: list[Any] | None, coder: object) -> Port:
    """Return a kernel port that sends on `wire`, runs routines in `queues`, and returns used scratch to `spare`.

    The segments of `stream` go through `coder`, the channel's `Coder`.
    """
    # A probe that finds a message makes no progress.
    probe = partial(wire.Iprobe, wire.rank, SILENT_TAG)
    return Port(wire, MPI.BYTE, probe, queues or (None, None), spare, tags(), coder)


def new_scratch(nbytes: int) -> MPI.buffer:
    """Allocate at least `nbytes` of uninitialised memory, aligned to a cache line."""
    memory = MPI.buffer(np.empty(nbytes + 64, np.uint8))
    return memory[-memory.address % 64 :]


def spare_scratch(spare: list[MPI.buffer], nbytes: int) -> MPI.buffer | None:
    """Pop the most recently used scratch and return it. Return None if there is none, or if it is too short."""
    try:
        scratch = spare.pop()
    except IndexError:
        return None
    return scratch if len(scratch) >= nbytes else None


DEVICE, PRIVATE, MOVABLE, IN_NODE = range(4)
"""Where a call's array lies. An array in node-shared memory has a number from IN_NODE on, which names the memory and
the place in it. A movable array is private, and may be moved to such memory."""

WHERE_BITS = 31
WHERE = (1 << WHERE_BITS) - 1
OFFERS_IPC, OFFERS_NCCL = 1, 2
OFFERING = WHERE - OFFERS_IPC - OFFERS_NCCL
"""A device array whose rank offers CUDA IPC or NCCL has this number plus its offers. Such a route is taken only if all
ranks make the same offers."""
UNCHECKED = 0
"""The code of every call that the ranks do not compare."""


def code_of(call: str) -> int:
    """Return the hash by which ranks compare a call. Its low bits are free for where the array lies."""
    return zlib.crc32(call.encode()) << WHERE_BITS


class Prepared(NamedTuple):
    """A call without arrays, ready for the kernel's shortcut."""

    work: Program | None
    about: About
    code: int


def start_check(
    channel: Any,
    operation: Operation,
    code: int,
    work: Routine | Program | None = None,
    buffers: tuple[Any, ...] = (),
    tag: int = PLAIN_TAG,
    patience_ns: int = 0,
) -> Started:
    """Start the channel's next operation in the kernel, number it in `operation`, and return the started call.

    `work` is a routine or program that begins with the check of `code`; with None only the check runs. The kernel waits
    for it until nothing has moved for `patience_ns`.
    """
    if work is None and channel.board is None:
        work, nbytes = channel.only_check, channel.check.scratch_bytes
        buffers = None, None, (spare_scratch(channel.spare, nbytes) or new_scratch(nbytes)) if nbytes else None
    with channel.lock:  # with two threads, the number and the place in the order must go together
        operation[NUMBER] = channel.port.started + 1
        started: Started = channel.port.start(code, work, buffers, tag, patience_ns)
    return started


__getattr__ = old_names(__name__)
