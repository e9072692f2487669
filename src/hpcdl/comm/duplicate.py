"""Duplicate a user's communicator without blocking, and without disturbing the program's own calls on it.

That is MPI_Comm_idup, except under Open MPI. There it starts collectives on the user's communicator at no fixed
time, which get mixed up with the program's non-blocking ones. So it is used only if all ranks are in a blocking call.
Otherwise a thread does what MPI_Comm_create_group does. That function's messages would match the program's receives of
any tag, and it refuses the negative tags that do not, so the library's exported function behind it is called.
In a version whose arguments of that function are unknown, only the blocking MPI_Comm_dup is safe.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl.comm.creation import creation_steps, duplicate_by_group, open_mpi_library
from hpcdl.comm.pending import keep_alive
from hpcdl.comm.progress import Polled
from hpcdl.comm.waits import watched
from hpcdl.errors import HpcdlError
from hpcdl.utils.logs import warn

type DuplicationSteps = Generator[Any, None, MPI.Intracomm]


def duplicate(comm: MPI.Intracomm, *, blocking: bool) -> DuplicationSteps:
    """Start, as one collective call on `comm`, and return the remaining steps. `blocking` may differ among ranks.

    MPI's ranks agree on a new communicator, so if none is left, all raise HpcdlError.
    """
    with _translate_errors():
        vendor, version = MPI.get_vendor()
        if vendor != "Open MPI":
            return _idup_steps(*comm.Idup())
        if open_mpi_library() is None:
            if not blocking and comm.size > 1:
                _warn_of_blocking(version)
            return _finished_steps(watched(comm).Dup())
        all_block = np.array([blocking], np.int32)
        request = keep_alive(comm.Iallreduce(MPI.IN_PLACE, all_block, MPI.MIN), all_block)
        return _open_mpi_steps(comm, all_block, request)


def _translating(request: MPI.Request) -> Polled:
    """Return the request with its tests inside `_translate_errors`."""
    return Polled(_translate_errors()(request.Test))


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Turn MPI's error for running out of communicators into an HpcdlError with a remedy."""
    try:
        yield
    except MPI.Exception as error:
        if error.Get_error_class() not in (MPI.ERR_OTHER, MPI.ERR_INTERN):
            raise
        raise HpcdlError(
            "hpcdl needs a duplicate of each communicator, and MPI could not make one: it has probably run out of "
            "communicators. MPICH has about 2,000, which is enough for 1,000 of yours. Free those that you no longer "
            "use, by comm.Free() or destroy_process_group(group), and continue with a new one"
        ) from error


@cache
def _warn_of_blocking(version: tuple[int, ...]) -> None:
    warn(
        f"with Open MPI {'.'.join(map(str, version))}, which this hpcdl does not know, the first call on a "
        "communicator waits for all ranks even if it is non-blocking. Call hpcdl.barrier(comm) first, or upgrade hpcdl"
    )


def _finished_steps(new_comm: MPI.Intracomm) -> DuplicationSteps:
    yield from ()
    return new_comm


def _idup_steps(new_comm: MPI.Intracomm, request: MPI.Request) -> DuplicationSteps:
    yield _translating(request)
    return new_comm


def _open_mpi_steps(comm: MPI.Intracomm, all_block: Any, request: MPI.Request) -> DuplicationSteps:
    """Wait for the all-reduce of `all_block`, then duplicate by Idup if all ranks block, else on a thread."""
    yield _translating(request)
    with _translate_errors():
        if all_block[0]:
            return (yield from _idup_steps(*comm.Idup()))
        return (yield from creation_steps(partial(duplicate_by_group, comm), lambda: None))
