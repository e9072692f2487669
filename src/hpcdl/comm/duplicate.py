"""Duplicate a user's communicator without blocking, and without disturbing the program's own calls on it.

That is MPI_Comm_idup, except under Open MPI 4 and 5. There it starts collectives on the user's communicator at no fixed
time, which get mixed up with the program's non-blocking ones. So it is used only if all ranks are in a blocking call.
Otherwise a thread does what MPI_Comm_create_group does. That function's messages would match the program's receives of
any tag, and it refuses the negative tags that do not, so the library's exported function behind it is called.
"""

from __future__ import annotations

import ctypes
from collections.abc import Generator
from functools import cache, partial
from typing import Any, TypeAlias

import numpy as np
from mpi4py import MPI

from hpcdl.comm.pending import keep_alive
from hpcdl.comm.progress import without_blocking

Duplicating: TypeAlias = Generator[Any, None, MPI.Intracomm]

HIDDEN_TAG = -(1 << 20)
"""Open MPI's non-blocking collectives count their tags down from about -33: only a millionth one could meet this."""


def duplicate(comm: MPI.Intracomm, *, blocking: bool) -> Duplicating:
    """Start, as one collective call on `comm`, and return the remaining steps. `blocking` may differ among ranks."""
    if _create_group() is None:
        return _completed(*comm.Idup())
    all_block = np.array([blocking], np.int32)
    return _under_open_mpi(comm, all_block, keep_alive(comm.Iallreduce(MPI.IN_PLACE, all_block, MPI.MIN), all_block))


def _completed(made: MPI.Intracomm, request: MPI.Request) -> Duplicating:
    yield request
    return made


def _under_open_mpi(comm: MPI.Intracomm, all_block: Any, request: MPI.Request) -> Duplicating:
    yield request
    if all_block[0]:
        return (yield from _completed(*comm.Idup()))
    return (yield from without_blocking(partial(_by_group, comm), lambda: None))


def _by_group(comm: MPI.Intracomm) -> MPI.Intracomm:
    group, made = comm.Get_group(), ctypes.c_void_p()
    failed = _create_group()(
        ctypes.c_void_p(comm.handle), ctypes.c_void_p(group.handle), HIDDEN_TAG, ctypes.byref(made)
    )
    group.Free()
    if failed or made.value is None:
        raise MPI.Exception(MPI.ERR_INTERN)
    return MPI.Intracomm(MPI.Comm.fromhandle(made.value))


@cache
def _create_group() -> Any:
    """Return Open MPI's function, in the versions where its arguments are known; else None."""
    vendor, version = MPI.get_vendor()
    if vendor != "Open MPI" or version[0] not in (4, 5):
        return None
    return getattr(ctypes.CDLL(MPI.__file__), "ompi_comm_create_group", None)
