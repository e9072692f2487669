"""One copy of the parameters for the ranks of a node, and a gradient buffer for each, in a file of /dev/shm.

The model sees the parameters through a copy-on-write mapping. It follows the updates, which go through a shared one,
but what a program writes stays in its own process, where the page table shows it. So no write is a race.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import weakref
from contextlib import ExitStack
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from hpcdl.comm.errors import raise_on_all_ranks

if TYPE_CHECKING:
    from mpi4py import MPI

PAGE = mmap.PAGESIZE


class NodeMemory:
    """The mappings of one file."""

    def __init__(self, file: int, nbytes: int, stride: int) -> None:
        self.stride = stride
        self.shared = mmap.mmap(file, nbytes)
        """The parameters, then the gradients of each rank of the node; `stride` bytes each."""
        self.private = mmap.mmap(file, stride, flags=mmap.MAP_PRIVATE)
        """The parameters again, copy-on-write."""
        self._file = os.dup(file)
        self._faults_when_clean = -1
        weakref.finalize(self, os.close, self._file).atexit = False
        # Sandboxes may offer a page table that says nothing, or copy a page when it is read.
        value = self.private[0]
        is_clean = not len(self.written_pages())
        self.private[0] = value
        if not is_clean or self.written_pages().tolist() != [0]:
            raise OSError("/proc/self/pagemap does not show which pages were written to")
        self.discard_writes()

    def written_pages(self) -> NDArray[np.intp]:
        """Return the numbers of the pages of the private mapping that this process has written to."""
        usage = resource.getrusage(resource.RUSAGE_SELF)
        if (faults := usage.ru_minflt + usage.ru_majflt) == self._faults_when_clean:
            return np.empty(0, np.intp)  # the first write to a page is a page fault
        address = ctypes.addressof(ctypes.c_char.from_buffer(self.private))
        entries = np.empty(self.stride // PAGE, np.uint64)
        with open("/proc/self/pagemap", "rb") as pagemap:
            pagemap.seek(address // PAGE * entries.itemsize)
            if pagemap.readinto(entries.data) != entries.nbytes:
                raise OSError("/proc/self/pagemap is too short")
        # Bits 63, 62 and 61 say: present, swapped out, the file's own page.
        status_bits = entries >> np.uint64(61)
        pages = np.flatnonzero((status_bits == 0b100) | (status_bits == 0b010))
        self._faults_when_clean = -1 if len(pages) else faults
        return pages

    def discard_writes(self) -> None:
        """Drop the pages that this process has written to, so that the private mapping shows the file again."""
        if len(pages := self.written_pages()):
            self.private.madvise(mmap.MADV_DONTNEED, int(pages[0]) * PAGE, int(pages[-1] - pages[0] + 1) * PAGE)

    def release(self, start: int, stop: int) -> None:
        """Give back the whole pages between two offsets, which must not be touched until they are reserved again."""
        first, last = -(-start // PAGE), stop // PAGE
        if last > first:
            self.shared.madvise(mmap.MADV_REMOVE, first * PAGE, (last - first) * PAGE)

    def reserve(self, start: int, stop: int) -> None:
        """Allocate the pages between two offsets. Raise OSError if /dev/shm is full."""
        os.posix_fallocate(self._file, start, stop - start)


def allocate(wire: MPI.Intracomm, node: tuple[int, ...], nbytes: int, *, has_gradients: bool) -> NodeMemory:
    """Map zeroed shared memory for `nbytes` of parameters (a collective call). Raise OSError on all if one fails.

    The node's first rank creates the file, and the others open it. The gradient buffers must be reserved later.
    """
    from hpcdl.comm.memory import announce_file, open_announced  # starts MPI

    pages = -(-nbytes // PAGE)
    local_rank = node.index(wire.rank)
    stride = pages * PAGE
    file_address = ""
    total = stride * (1 + has_gradients * len(node))
    with ExitStack() as stack:
        with raise_on_all_ranks(wire, OSError):
            if not local_rank:
                file = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
                stack.callback(os.close, file)
                os.ftruncate(file, total)
                file_address = announce_file(file)
        file_address = wire.allgather(file_address)[node[0]]
        with raise_on_all_ranks(wire, OSError):
            if local_rank:
                file = open_announced(file_address)
                stack.callback(os.close, file)
            # Reserved here, so that too little space is no bus error later, and each part lies near its rank.
            first, last = (pages * position // len(node) for position in (local_rank, local_rank + 1))
            if last > first:
                os.posix_fallocate(file, first * PAGE, (last - first) * PAGE)
        with raise_on_all_ranks(wire, OSError):
            memory = NodeMemory(file, total, stride)
    return memory
