"""Helpers for commands that run on several ranks, which must all fail together and report an error only once."""

from __future__ import annotations

import argparse
import os
import platform
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from hpcdl.comm import errors as verdict
from hpcdl.comm.launch import crowding, singleton_error
from hpcdl.comm.waits import waiting
from hpcdl.utils.logs import configure, logger
from hpcdl.utils.redaction import scrubbed

if TYPE_CHECKING:
    from mpi4py import MPI


class Refused(Exception):
    """The command cannot start. All ranks raise this together; `main` prints it once and exits with status 2."""


def init_command(comm: MPI.Comm) -> None:
    """Check the launch, set up logging, and log a hint if there are more ranks than cores (a collective call).

    Raise Refused if the launcher started several processes but each is alone in its COMM_WORLD, as happens with the
    mpiexec of another MPI library.
    """
    from mpi4py import MPI

    if comm != MPI.COMM_SELF and (problem := singleton_error(MPI.COMM_WORLD.size, vendor=MPI.get_vendor()[0])):
        raise Refused(problem)
    configure(comm)
    if hint := crowding(comm):
        logger.info(hint)


def refuse_if(comm: MPI.Comm, problem: str | None) -> None:
    """Raise Refused on all ranks if any rank passes an error message (a collective call)."""
    if message := verdict.any_problem(comm, problem):
        raise Refused(message)


def require_same_arguments(comm: MPI.Comm, arguments: argparse.Namespace, *exempt: str) -> None:
    """Raise Refused on all ranks if a command-line argument differs between them (a collective call).

    The arguments named in `exempt` may differ. So may `run`, which is the command's function and not an option.
    """
    for name, value in vars(arguments).items():
        if name not in ("run", *exempt):
            verdict.require_equal(comm, f"--{name.replace('_', '-')}", value, Refused)


def unwritable(*files: str | None) -> str | None:
    """Return why one of the named files cannot be written, or None. No file is changed, and no new one remains."""
    for file in filter(None, files):
        existed = os.path.lexists(file)
        try:
            open(file, "a").close()
        except OSError as error:
            return f"{file} cannot be written: {error.strerror}"
        if not existed:
            os.remove(file)
    return None


def rest(comm: MPI.Comm) -> None:
    """Wait at a barrier, sleeping between polls.

    MPI's blocking barrier spins, which would slow down a rank that is still working on the same core.
    """
    with waiting(comm, "Ibarrier"):
        request = comm.Ibarrier()
        while not request.Test():
            time.sleep(0.001)


@contextmanager
def extra_patience(seconds: float) -> Iterator[None]:
    """Within the block, have the watchdog wait so much longer before it reports a stall."""
    from hpcdl import settings

    stall_s = settings.STALL_S
    settings.STALL_S = stall_s and stall_s + seconds  # 0 means that it is off
    try:
        yield
    finally:
        settings.STALL_S = stall_s


def complain(comm: MPI.Comm | None, line: str) -> None:
    """Print a line to standard error on rank 0 of `comm`, or on this process if `comm` is None."""
    if comm is None or comm.rank == 0:
        print(f"hpcdl: {scrubbed(line)}", file=sys.stderr, flush=True)


def in_a_line(error: Exception) -> str:
    """Format an exception as one line: its class name and up to 300 characters of its message."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


def versions() -> dict[str, str]:
    """Return the versions of Python, NumPy, mpi4py and hpcdl, by name."""
    import mpi4py
    import numpy as np

    import hpcdl

    packages = {"mpi4py": mpi4py.__version__, "hpcdl": hpcdl.__version__}
    return {"Python": platform.python_version(), "NumPy": np.__version__, **packages}
