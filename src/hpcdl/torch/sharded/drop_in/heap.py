"""Keeps glibc's heap from growing around the tensors that a step frees. Other C libraries are left alone.

Left to itself, each rank's heap keeps five to fifteen freed gradients in memory, where one or two would do.
"""

from __future__ import annotations

import ctypes
import mmap
import resource
import weakref

LARGE_BYTES = 1 << 20
"""A hole of this size is worth the 30 microseconds of `merge_freed_memory`."""
TRIM_GROWTH = 1.02
"""The heap is trimmed when the process has grown by this factor."""
TRIM_BACKOFF = 1.125
"""The step count must also have grown by this factor, since the steps after a trim are slow."""

_libc = ctypes.PyDLL(None)  # keeps the GIL, which is faster for such short calls
_IS_GLIBC = hasattr(_libc, "malloc_trim")
_malloc, _free = _libc["malloc"], _libc["free"]
_malloc.restype, _free.restype, _free.argtypes = ctypes.c_void_p, None, [ctypes.c_void_p]
_SMALL_SIZES = [size for size in range(24, 105, 16) for _ in range(2 * 7)]


def release_freed_memory() -> None:
    """Give the heap's free pages back to the system. Those that are used again cost a page fault each."""
    if _IS_GLIBC:
        ctypes.CDLL(None).malloc_trim(0)


def merge_freed_memory() -> None:
    """Let the next tensor reuse the memory of a freed one of the same size.

    torch allocates with posix_memalign, which takes 112 bytes too many and frees them at once. They land in the
    thread's cache, 7 chunks of each size, where they merge with nothing. So a freed tensor's hole is too small for the
    next one (glibc's bug 30723). Here other chunks push them out of the cache.
    """
    if _IS_GLIBC:
        _free_all([*map(_malloc, _SMALL_SIZES)])


class Heap:
    """Tracks the process's memory from step to step, and trims the heap when it grows."""

    def __init__(self) -> None:
        self._fillers: list[int] = []
        self._steps = self._trimmed_at = self._settled_bytes = self._trimmed_bytes = 0
        weakref.finalize(self, _free_all, self._fillers).atexit = False

    def compact(self, max_filler_bytes: int) -> None:
        """Trim the heap, and plug its large holes with up to `max_filler_bytes` of allocations that are never touched.

        Otherwise tensors of each size would settle in different holes. At the end of the heap they reuse the same
        pages.
        """
        _free_all(self._fillers)
        self._trim()
        limits = {resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
        if not _IS_GLIBC or limits != {resource.RLIM_INFINITY}:  # a filler is never touched, but counts against these
            return
        sbrk = _libc["sbrk"]
        size = LARGE_BYTES // 2
        sbrk.restype = ctypes.c_void_p
        end = sbrk(ctypes.c_ssize_t(0))
        while len(self._fillers) < max_filler_bytes // size and (chunk := _malloc(size)):
            if chunk + size > end:
                _free(chunk)
                break
            self._fillers.append(chunk)

    def after_step(self) -> None:
        """Trim the heap if the process has grown since the step after the last trim.

        Growth back to the size before that trim does not count: the program uses those pages between its steps.
        """
        self._steps += 1
        usual_bytes = max(self._settled_bytes, self._trimmed_bytes)
        if not self._settled_bytes:
            self._settled_bytes = _private_bytes()
        elif self._steps > TRIM_BACKOFF * self._trimmed_at and (nbytes := _private_bytes()) > TRIM_GROWTH * usual_bytes:
            self._trim()
            self._trimmed_bytes = nbytes

    def _trim(self) -> None:
        release_freed_memory()
        self._trimmed_at = self._steps
        self._settled_bytes = 0


def _private_bytes() -> int:
    """Return the process's resident memory outside files, or 0 if that is unknown."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            _, resident, in_files, *_ = map(int, file.read(256).split())
    except OSError:
        return 0
    return (resident - in_files) * mmap.PAGESIZE


def _free_all(chunks: list[int]) -> None:
    while chunks:
        _free(chunks.pop())
