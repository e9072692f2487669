"""Allocate memory that is shared by all ranks of a node.

The memory is an unnamed file in /dev/shm (O_TMPFILE). The node's first rank creates it, and the others open it through
/proc. Linux frees it with the last mapping, so nothing leaks even if the job is killed. Each rank reserves the
pages of its part before it uses them, so that a full /dev/shm is an error here and not a SIGBUS later.

The functions that take a `wire` are collective, and run as steps.
"""

from __future__ import annotations

import ctypes
import errno
import json
import mmap
import os
import secrets
import weakref
from collections.abc import Generator, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.diagnostics.record import boot

ROW_BYTES = 512
"""The default size of each rank's text in `exchange`."""
ANNOUNCEMENT_BYTES = 72
MAP_FIXED, MADV_POPULATE_WRITE = 0x10, 23

_mmap = ctypes.CDLL(None, use_errno=True).mmap
_mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
_mmap.restype = ctypes.c_void_p


class Memory(mmap.mmap):
    """A node's shared memory: one file with a page-aligned part for each of its ranks, in rank order."""

    ranks: tuple[int, ...]
    """The node's ranks in the communicator."""
    part: int
    """The size of each rank's part, in bytes."""
    places: dict[int, int]
    """The byte offset of each rank's part."""
    address: int
    token: int
    """A random ID of this allocation, equal on all ranks of the communicator."""
    members: tuple[str, ...] = ()
    """The processes of the communicator for which it was allocated, by rank."""

    def file(self, rank: int) -> mmap.mmap:
        """Return the mapping that contains `rank`'s part: this one. torch's gradient buckets have one for each rank."""
        return self

    def reserve(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Allocate the pages of these (offset, length) ranges, without changing them. Raise OSError if that fails."""
        filesystem = os.statvfs("/dev/shm")
        # Unlike fallocate, madvise keeps the pages that it got before it failed, and MPI needs some room too.
        if filesystem.f_blocks and filesystem.f_bavail * filesystem.f_frsize < sum(length for _, length in ranges):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        for offset, length in ranges:
            self.madvise(MADV_POPULATE_WRITE, offset - offset % mmap.PAGESIZE, length + offset % mmap.PAGESIZE)


@cache
def can_reserve_later() -> bool:
    """Return whether `Memory.reserve` works here, as it does from Linux 5.14 on."""
    try:
        with mmap.mmap(-1, mmap.PAGESIZE) as page:
            page.madvise(MADV_POPULATE_WRITE)
    except OSError, AttributeError:
        return False
    return True


def label() -> str:
    """Return a string that is equal on ranks that can share memory: same boot, /dev/shm and PID namespace."""
    try:
        shm = os.stat("/dev/shm")
        return f"{boot()} {os.readlink('/proc/self/ns/pid')} {shm.st_dev} {shm.st_ino}"
    except OSError:
        return f"{os.uname().nodename} has no memory to share"


def unsupported() -> str:
    """Return why this operating system cannot provide the shared memory, or "" if it can."""
    requirements = (os, "O_TMPFILE"), (os, "posix_fallocate"), (mmap, "MAP_POPULATE")
    missing = [f"{module.__name__}.{name}" for module, name in requirements if not hasattr(module, name)]
    return f"shared memory needs Linux, and this system has no {', '.join(missing)}" if missing else ""


def exchange(wire: MPI.Intracomm, text: str, nbytes: int = ROW_BYTES) -> Generator[MPI.Request, None, list[str]]:
    """All-gather one string from each rank, truncated to `nbytes`."""
    local_text = np.array([text.encode()], f"S{nbytes}")
    rows = np.zeros(wire.size, f"S{nbytes}")
    yield keep_alive(wire.Iallgather(local_text.view(np.uint8), rows.view(np.uint8)))
    return [row.decode(errors="replace") for row in rows.tolist()]


def first_problem(wire: MPI.Intracomm, problem: str) -> Generator[MPI.Request, None, str]:
    """Return the error message of the lowest rank that has one, or "". This is also a barrier."""
    any_failed = np.array([bool(problem)], np.int32)
    yield keep_alive(wire.Iallreduce(MPI.IN_PLACE, any_failed, MPI.MAX), any_failed)
    return next(filter(None, (yield from exchange(wire, problem)))) if any_failed[0] else ""


def allocate(
    wire: MPI.Intracomm,
    ranks: tuple[int, ...],
    part_bytes: int,
    problem: str = "",
    initial_ranges: Sequence[tuple[int, int]] = (),
) -> Generator[MPI.Request, None, Memory | str]:
    """Allocate zeroed shared memory with `part_bytes` for each of this node's `ranks`.

    All ranks of `wire` get their node's memory, or all get the reason why one has failed, such as its `problem`. With
    `initial_ranges` (offset, length), the rest of this rank's part needs `Memory.reserve` before use.
    """
    # Round up to whole pages.
    part_bytes = max(1, -(-part_bytes // mmap.PAGESIZE)) * mmap.PAGESIZE
    descriptor = -1
    memory = None
    problem = problem or unsupported()
    try:
        announcement = ""
        # The node's first rank creates the file, and publishes how to open it.
        if wire.rank == ranks[0] and not problem:
            try:
                descriptor = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
                os.ftruncate(descriptor, part_bytes * len(ranks))
                announcement = announce_file(descriptor)
            except OSError as error:
                problem = f"rank {wire.rank}: /dev/shm: {error}"
        announcements = yield from exchange(wire, announcement, ANNOUNCEMENT_BYTES)
        try:
            if announcements[ranks[0]] and not problem:
                if descriptor < 0:
                    descriptor = open_announced(announcements[ranks[0]])
                # Linux puts a page on the NUMA node of the process that allocates it, so each rank allocates and
                # touches only its part.
                start = ranks.index(wire.rank) * part_bytes
                for offset, length in initial_ranges or [(0, part_bytes)]:
                    os.posix_fallocate(descriptor, start + offset, length)
                memory = map_file(descriptor, part_bytes * len(ranks))
                if not initial_ranges:
                    _map_at(memory.address + start, part_bytes, descriptor, start, mmap.MAP_POPULATE)
        except OSError as error:
            problem = f"rank {wire.rank}: {part_bytes * len(ranks):,} bytes in /dev/shm: {error}"
        # This is also a barrier: after it, all ranks have opened the file, and its creator can close it.
        problem = yield from first_problem(wire, problem)
    finally:
        if descriptor >= 0:
            os.close(descriptor)
    if problem or memory is None:
        return problem
    memory.ranks = ranks
    memory.part = part_bytes
    memory.token = json.loads(announcements[0])[3]  # rank 0's random number: the allocation's ID on all nodes
    memory.places = {rank: number * part_bytes for number, rank in enumerate(ranks)}
    return memory


def map_file(descriptor: int, nbytes: int) -> Memory:
    """Map a file's first `nbytes` as shared memory, whose pages are faulted in on first use.

    The file is mapped over an anonymous mapping, as Python's mmap would keep a duplicate of the descriptor.
    """
    memory = Memory(-1, nbytes, flags=mmap.MAP_PRIVATE)
    memory.address = np.frombuffer(memory, np.uint8).__array_interface__["data"][0]
    _map_at(memory.address, nbytes, descriptor, 0, 0)
    return memory


def _map_at(address: int, nbytes: int, descriptor: int, offset: int, flags: int) -> None:
    """Map a range of a file, shared and writable, over the mapping at `address`, or raise OSError."""
    access = mmap.PROT_READ | mmap.PROT_WRITE
    if _mmap(address, nbytes, access, flags | mmap.MAP_SHARED | MAP_FIXED, descriptor, offset) != address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def announce_file(descriptor: int) -> str:
    """Return the JSON for `open_announced`: PID, descriptor, inode, and a random ID of the allocation."""
    return json.dumps([os.getpid(), descriptor, os.fstat(descriptor).st_ino, secrets.randbits(62)])


def open_announced(announcement: str) -> int:
    """Open another process's file through /proc, and return the descriptor, or raise OSError."""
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


# ---- users' arrays in shared memory


lent: weakref.WeakSet[Any] = weakref.WeakSet()
"""The shared memory that holds users' arrays in this process: `Memory`, or objects with the same interface."""
lent_ranges: dict[int, tuple[int, int]] = {}
"""The start and end address of each entry of `lent`, by its token."""


class Place(NamedTuple):
    """The location of an array in a node's shared memory."""

    memory: Any
    offset: int
    """The byte offset within this rank's part. The location is only used if it is equal on all ranks."""
