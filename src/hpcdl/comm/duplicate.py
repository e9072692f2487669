"""Duplicate a user's communicator without blocking, and without disturbing the program's own calls on it.

That is MPI_Comm_idup, except under Open MPI 4 and 5. There it starts collectives on the user's communicator at no fixed
time, which get mixed up with the program's non-blocking ones. So it is used only if all ranks are in a blocking call.
Otherwise a thread does what MPI_Comm_create_group does. That function's messages would match the program's receives of
any tag, and it refuses the negative tags that do not, so the library's exported function behind it is called.
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import Any, TypeAlias

import numpy as np
from mpi4py import MPI

from hpcdl.comm.creation import by_group, creating, open_mpi
from hpcdl.comm.pending import keep_alive

Duplicating: TypeAlias = Generator[Any, None, MPI.Intracomm]


def duplicate(comm: MPI.Intracomm, *, blocking: bool) -> Duplicating:
    """Start, as one collective call on `comm`, and return the remaining steps. `blocking` may differ among ranks."""
    if open_mpi() is None:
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
    return (yield from creating(partial(by_group, comm), lambda: None))
