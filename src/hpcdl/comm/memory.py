"""Allocate memory that is shared by all ranks of a node.

The memory is an unnamed file in /dev/shm (O_TMPFILE). The node's first rank creates it, and the others open it through
/proc. The kernel frees it with the last mapping, so nothing leaks even if the job is killed. Each rank reserves the
pages of its part before it uses them, so that a full /dev/shm is an error here and not a SIGBUS later.

The collective functions are generators: they yield MPI requests, which the caller completes before resuming them.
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
"""An upper bound on the length of what `announced_by` returns."""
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
        """Return the mapping that contains `rank`'s part. In this class, one mapping contains all parts.

        Its counterpart for torch's gradient buckets has one mapping for each rank.
        """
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
    except (OSError, AttributeError):
        return False
    return True


def label() -> str:
    """Return a string that is equal on ranks that can share memory.

    They need the same running kernel, the same /dev/shm, and the same PID namespace, to open each other's files through
    /proc.
    """
    try:
        shm = os.stat("/dev/shm")
        return f"{boot()} {os.readlink('/proc/self/ns/pid')} {shm.st_dev} {shm.st_ino}"
    except OSError:
        return f"{os.uname().nodename} has no memory to share"


def unsupported() -> str:
    """Return why this operating system cannot provide the shared memory, or "" if it can."""
    needed = (os, "O_TMPFILE"), (os, "posix_fallocate"), (mmap, "MAP_POPULATE")
    missing = [f"{module.__name__}.{name}" for module, name in needed if not hasattr(module, name)]
    return f"shared memory needs Linux, and this system has no {', '.join(missing)}" if missing else ""


def exchange(wire: MPI.Intracomm, text: str, nbytes: int = ROW_BYTES) -> Generator[MPI.Request, None, list[str]]:
    """All-gather one string from each rank, truncated to `nbytes`, and return the strings in rank order.

    This generator yields the MPI request for the caller to complete. `wire` is the communicator.
    """
    local_text = np.array([text.encode()], f"S{nbytes}")
    rows = np.zeros(wire.size, f"S{nbytes}")
    yield keep_alive(wire.Iallgather(local_text.view(np.uint8), rows.view(np.uint8)))
    return [row.decode(errors="replace") for row in rows.tolist()]


def first_problem(wire: MPI.Intracomm, problem: str) -> Generator[MPI.Request, None, str]:
    """Return the error message of the lowest rank that has one, or "" if all ranks pass "".

    This generator yields MPI requests for the caller to complete, and acts as a barrier. The messages are only
    exchanged if an all-reduce shows that there is one.
    """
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
    """Allocate zeroed shared memory with `part` bytes for each of this node's `ranks` (a collective call).

    This generator yields MPI requests for the caller to complete. Either all ranks of `wire` get their node's `Memory`,
    or all get a message that says why one of them failed. A rank that already knows it cannot take part passes the
    reason as `problem`. `wire` is the communicator, which may span several nodes. If there are `first` (offset,
    length) ranges, only those of this rank's part get their pages now; the rest needs `Memory.reserve`.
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
    """Map the first `nbytes` of an open file as shared memory. The descriptor may be closed afterwards.

    Python's mmap of a file would hold a duplicate descriptor for its lifetime, so this creates an anonymous mapping and
    maps the file over it. Pages are faulted in on first use, since a rank reads only a slice of the other ranks'
    arrays.
    """
    memory = Memory(-1, nbytes, flags=mmap.MAP_PRIVATE)
    memory.address = np.frombuffer(memory, np.uint8).__array_interface__["data"][0]
    _map_at(memory.address, nbytes, descriptor, 0, 0)
    return memory


def _map_at(address: int, nbytes: int, descriptor: int, offset: int, flags: int) -> None:
    """Map a range of a file, shared and writable, over the existing mapping at `address`. Raise OSError on failure."""
    access = mmap.PROT_READ | mmap.PROT_WRITE
    if _mmap(address, nbytes, access, flags | mmap.MAP_SHARED | MAP_FIXED, descriptor, offset) != address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def announce_file(descriptor: int) -> str:
    """Return the JSON with which other processes of the node can open this file, by passing it to `opened`.

    It lists this process's PID, the descriptor, the inode, and a random token that identifies the allocation.
    """
    return json.dumps([os.getpid(), descriptor, os.fstat(descriptor).st_ino, secrets.randbits(62)])


def open_announced(announcement: str) -> int:
    """Open another process's file through /proc, given its `announced_by` string, and return a new descriptor.

    Raise OSError if access is denied, or if the inode differs because the PID belongs to another namespace.
    """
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
