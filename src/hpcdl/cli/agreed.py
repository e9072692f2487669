"""What the commands that run on several ranks have in common: they are refused and complain alike on all."""

from __future__ import annotations

import argparse
import os
import platform
import sys
import time
from typing import TYPE_CHECKING

from hpcdl.comm import errors as verdict
from hpcdl.comm.launch import crowding, started_alone
from hpcdl.comm.waits import waiting
from hpcdl.logs import configure, logger

if TYPE_CHECKING:
    from mpi4py import MPI


class Refused(Exception):
    """The command cannot begin; all ranks that run it raise this alike."""


def init_command(comm: MPI.Comm) -> None:
    """Have the ranks' log on standard error, and say there if they outnumber the cores.

    Raise Refused if the launcher has started ranks that do not know of each other.
    """
    from mpi4py import MPI

    if comm != MPI.COMM_SELF and (problem := started_alone(MPI.COMM_WORLD.size, vendor=MPI.get_vendor()[0])):
        raise Refused(problem)
    configure(comm)
    if hint := crowding(comm):
        logger.info(hint)


def refuse_if(comm: MPI.Comm, problem: str | None) -> None:
    """Refuse if any rank has a problem."""
    if message := verdict.any_problem(comm, problem):
        raise Refused(message)


def require_same_arguments(comm: MPI.Comm, arguments: argparse.Namespace, *exempt: str) -> None:
    """Refuse arguments that differ between ranks, but for those that may."""
    for name, value in vars(arguments).items():
        if name not in ("run", *exempt):
            verdict.require_equal(comm, f"--{name.replace('_', '-')}", value, Refused)


def unwritable(*files: str | None) -> str | None:
    """Return why one of the named files cannot be written, or None. Nothing is changed or left behind."""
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
    """Wait for all, and leave the core to who still works, which may be on the same one."""
    with waiting(comm, "Ibarrier"):
        request = comm.Ibarrier()
        while not request.Test():
            time.sleep(0.001)


def complain(comm: MPI.Comm | None, line: str) -> None:
    """Print one line to standard error, once for all ranks."""
    if comm is None or comm.rank == 0:
        print(f"hpcdl: {line}", file=sys.stderr, flush=True)


def in_a_line(error: Exception) -> str:
    """What it is, and what it says."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


def versions() -> dict[str, str]:
    """On what software this is."""
    import mpi4py
    import numpy as np

    import hpcdl

    packages = {"mpi4py": mpi4py.__version__, "hpcdl": hpcdl.__version__}
    return {"Python": platform.python_version(), "NumPy": np.__version__, **packages}
