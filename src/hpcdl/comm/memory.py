"""Memory that all ranks of a node map.

It is a file in /dev/shm without a name: each rank reserves the pages of its own part, so that too little space
is an error here and not a bus error later, and the memory lives exactly as long as somebody maps it. Nothing can be
left behind in /dev/shm, not by a kill either.
"""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import secrets
import weakref
from collections.abc import Generator
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.diagnostics.record import boot

ROW_BYTES = 512
ANNOUNCED_BYTES = 72
"""Room for what `announced_by` returns."""
MAP_FIXED = 0x10

_mmap = ctypes.CDLL(None, use_errno=True).mmap
_mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
_mmap.restype = ctypes.c_void_p


class Memory(mmap.mmap):
    """The memory of one node, as one file: a part for each of its ranks, in the order of their numbers, on pages of its
    own."""

    ranks: tuple[int, ...]
    """The node's ranks, as the communicator counts them."""
    part: int
    """Bytes of each part."""
    places: dict[int, int]
    """Where each rank's part begins, in bytes."""
    address: int
    token: int
    """The same number on all ranks of the communicator, and in no other memory."""
    members: tuple[str, ...] = ()
    """The processes of the communicator that it was made for, by rank."""

    def file(self, rank: int) -> mmap.mmap:
        """In what a rank's part lies."""
        return self


def label() -> str:
    """What is equal on ranks that can map the same file: they see one /dev/shm, and each other's open files."""
    try:
        shm = os.stat("/dev/shm")
        return f"{boot()} {os.readlink('/proc/self/ns/pid')} {shm.st_dev} {shm.st_ino}"
    except OSError:
        return f"{os.uname().nodename} has no memory to share"


def unsupported() -> str:
    """Why this system cannot share memory in this way; empty if it can."""
    needed = (os, "O_TMPFILE"), (os, "posix_fallocate"), (mmap, "MAP_POPULATE")
    missing = [f"{module.__name__}.{name}" for module, name in needed if not hasattr(module, name)]
    return f"shared memory needs Linux, and this system has no {', '.join(missing)}" if missing else ""


def exchange(wire: MPI.Intracomm, text: str, nbytes: int = ROW_BYTES) -> Generator[MPI.Request, None, list[str]]:
    """Every rank's text (so many bytes of it), by rank."""
    own_text = np.array([text.encode()], f"S{nbytes}")
    rows = np.zeros(wire.size, f"S{nbytes}")
    yield keep_alive(wire.Iallgather(own_text.view(np.uint8), rows.view(np.uint8)))
    return [row.decode(errors="replace") for row in rows.tolist()]


def first_problem(wire: MPI.Intracomm, problem: str) -> Generator[MPI.Request, None, str]:
    """The problem of the lowest rank that has one, or "". Also a barrier."""
    any_failed = np.array([bool(problem)], np.int32)
    yield keep_alive(wire.Iallreduce(MPI.IN_PLACE, any_failed, MPI.MAX), any_failed)
    return next(filter(None, (yield from exchange(wire, problem)))) if any_failed[0] else ""


def allocate(
    wire: MPI.Intracomm, ranks: tuple[int, ...], part: int, problem: str = ""
) -> Generator[MPI.Request, None, Memory | str]:
    """New memory, zeroed, with a part of so many bytes for each of this node's ranks: a collective call.

    All ranks get one, or all get the reason why one of them could not, which may be a `problem` known ahead.
    """
    part = max(1, -(-part // mmap.PAGESIZE)) * mmap.PAGESIZE
    descriptor = -1
    memory = None
    problem = problem or unsupported()
    try:
        announcement = ""
        if wire.rank == ranks[0] and not problem:
            try:
                descriptor = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
                os.ftruncate(descriptor, part * len(ranks))
                announcement = announced_by(descriptor)
            except OSError as error:
                problem = f"rank {wire.rank}: /dev/shm: {error}"
        announcements = yield from exchange(wire, announcement, ANNOUNCED_BYTES)
        try:
            if announcements[ranks[0]] and not problem:
                if descriptor < 0:
                    descriptor = opened(announcements[ranks[0]])
                # Linux puts a page on the NUMA node of whoever allocates it, so nobody touches another rank's part yet.
                start = ranks.index(wire.rank) * part
                os.posix_fallocate(descriptor, start, part)
                memory = mapped(descriptor, part * len(ranks))
                _map_at(memory.address + start, part, descriptor, start, mmap.MAP_POPULATE)
        except OSError as error:
            problem = f"rank {wire.rank}: {part * len(ranks):,} bytes in /dev/shm: {error}"
        # Also the barrier behind which the file may be closed.
        problem = yield from first_problem(wire, problem)
    finally:
        if descriptor >= 0:
            os.close(descriptor)
    if problem or memory is None:
        return problem
    memory.ranks = ranks
    memory.part = part
    memory.token = json.loads(announcements[0])[3]
    memory.places = {rank: number * part for number, rank in enumerate(ranks)}
    return memory


def mapped(descriptor: int, nbytes: int) -> Memory:
    """Map a file over an anonymous mapping. Python's own mmap of a file would keep a descriptor as long as it lives.

    Pages enter the page tables when they are used: of other ranks' arrays, a rank needs only the slice that it sums.
    """
    memory = Memory(-1, nbytes, flags=mmap.MAP_PRIVATE)
    memory.address = np.frombuffer(memory, np.uint8).__array_interface__["data"][0]
    _map_at(memory.address, nbytes, descriptor, 0, 0)
    return memory


def _map_at(address: int, nbytes: int, descriptor: int, offset: int, flags: int) -> None:
    access = mmap.PROT_READ | mmap.PROT_WRITE
    if _mmap(address, nbytes, access, flags | mmap.MAP_SHARED | MAP_FIXED, descriptor, offset) != address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def announced_by(descriptor: int) -> str:
    """By which other ranks of the node open this rank's file; and a number that is no other memory's."""
    return json.dumps([os.getpid(), descriptor, os.fstat(descriptor).st_ino, secrets.randbits(62)])


def opened(announcement: str) -> int:
    """That file, for this process."""
    pid, remote_descriptor, inode, _ = json.loads(announcement)
    try:
        descriptor = os.open(f"/proc/{pid}/fd/{remote_descriptor}", os.O_RDWR | os.O_CLOEXEC)
    except PermissionError as error:
        raise OSError(
            f"{error}; if each rank has its own user namespace, start a node's ranks in one `apptainer instance`"
        ) from error
    if os.fstat(descriptor).st_ino != inode:
        os.close(descriptor)
        raise OSError(f"/proc/{pid} is another process here")
    return descriptor


# ---- users' arrays in such memory


lent: weakref.WeakSet[Any] = weakref.WeakSet()
"""All such memory that this process knows of: `Memory`, or what behaves like it."""
lent_ranges: dict[int, tuple[int, int]] = {}
"""Where each begins and ends, by its token."""


class Place(NamedTuple):
    """Where an array lies in node-shared memory."""

    memory: Any
    offset: int
    """In this rank's part; the same on all ranks, or the place counts for nothing."""
