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

from hpcdl.ranks.pending import keep_alive
from hpcdl.watching.record import boot

ROW_BYTES = 512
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


def exchange(wire: MPI.Intracomm, text: str) -> Generator[MPI.Request, None, list[str]]:
    """Every rank's text (512 bytes of it), by rank."""
    rows = np.zeros((wire.size, ROW_BYTES), np.uint8)
    mine = np.frombuffer(text.encode()[:ROW_BYTES].ljust(ROW_BYTES, b"\0"), np.uint8)
    yield keep_alive(wire.Iallgather(mine, rows))
    return [bytes(row).rstrip(b"\0").decode(errors="replace") for row in rows]


def allocate(
    wire: MPI.Intracomm, ranks: tuple[int, ...], part: int, problem: str = ""
) -> Generator[MPI.Request, None, Memory | str]:
    """New memory, zeroed, with a part of so many bytes for each of this node's ranks: a collective call.

    All ranks get one, or all get the reason why one of them could not, which may be a `problem` known ahead.
    """
    part = max(1, -(-part // mmap.PAGESIZE)) * mmap.PAGESIZE
    file, memory = -1, None
    try:
        announced = ""
        if wire.rank in (0, ranks[0]):
            try:
                if wire.rank == ranks[0]:
                    file = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
                    os.ftruncate(file, part * len(ranks))
                announced = announced_by(file)
            except OSError as error:
                problem = f"rank {wire.rank}: /dev/shm: {error}"
        rows = yield from exchange(wire, announced)
        try:
            if rows[ranks[0]]:
                if file < 0:
                    file = opened(rows[ranks[0]])
                os.posix_fallocate(file, ranks.index(wire.rank) * part, part)
                # With all pages mapped at once: else the first collective would fault on each page of every rank.
                memory = _mapped(file, part * len(ranks))
        except OSError as error:
            problem = f"rank {wire.rank}: {part * len(ranks):,} bytes in /dev/shm: {error}"
        # Also the barrier behind which the file may be closed.
        problems = [row for row in (yield from exchange(wire, problem)) if row]
    finally:
        if file >= 0:
            os.close(file)
    if problems or memory is None:
        return problems[0]
    memory.ranks, memory.part, memory.token = ranks, part, json.loads(rows[0])[3]
    memory.places = {rank: number * part for number, rank in enumerate(ranks)}
    return memory


def _mapped(file: int, nbytes: int) -> Memory:
    """Map a file over an anonymous mapping. Python's own mmap of a file would keep a descriptor as long as it lives."""
    memory = Memory(-1, nbytes, flags=mmap.MAP_PRIVATE)
    memory.address = np.frombuffer(memory, np.uint8).__array_interface__["data"][0]
    access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | mmap.MAP_POPULATE | MAP_FIXED
    if _mmap(memory.address, nbytes, access, flags, file, 0) != memory.address:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return memory


def announced_by(file: int) -> str:
    """By which other ranks of the node open this rank's file; and a number that is no other memory's."""
    return json.dumps([os.getpid(), file, os.fstat(file).st_ino, secrets.randbits(62)])


def opened(announced: str) -> int:
    """That file, for this process."""
    process, number, inode, _ = json.loads(announced)
    file = os.open(f"/proc/{process}/fd/{number}", os.O_RDWR | os.O_CLOEXEC)
    if os.fstat(file).st_ino != inode:
        os.close(file)
        raise OSError(f"/proc/{process} is another process here")
    return file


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
