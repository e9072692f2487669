"""Keep the buffers of MPI requests alive when their caller may stop waiting, as after an exception.

In mpi4py a request object owns its buffers, and dropping it frees them although MPI still uses them. The requests of
reductions and of Iallgatherv do not refer to their buffers at all.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py import MPI


def keep_past_exit(value: object) -> None:
    """Never free a value: MPI_Finalize still delivers messages after Python has cleared its modules."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


@contextmanager
def kept_on_error(buffer: object) -> Iterator[None]:
    """Never free a host buffer if the block raises: a copy from a GPU may still be on its way there."""
    try:
        yield
    except BaseException:
        keep_past_exit(buffer)
        raise


_pending: dict[int, tuple[MPI.Request, tuple[object, ...]]] = {}
keep_past_exit(_pending)


def keep_alive[Request: "MPI.Request"](request: Request, *buffers: object) -> Request:
    """Keep a request and its buffers until it has completed or, if persistent, is freed. Return it."""
    release_completed()
    _pending[id(request)] = request, buffers
    return request


def release_completed() -> None:
    """Drop the null requests. This calls no MPI function, so another thread may be waiting for any request."""
    for key, (request, _) in _pending.copy().items():
        if not request:
            _pending.pop(key, None)
