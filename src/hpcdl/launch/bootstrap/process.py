"""MPI in this process: whether it runs, its initialisation with a stand-in for the launcher, and its end."""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from multiprocessing import parent_process, util
from typing import Any

import hpcdl
from hpcdl.comm.launch import note_own_world
from hpcdl.comm.waits import counts_of, watched
from hpcdl.diagnostics.job_abort import leave_ends_to_launcher
from hpcdl.launch.bootstrap import guard, interface, pmi_server
from hpcdl.launch.patching import environment_with

LAUNCHER_VARIABLES = ("PMI_", "PMIX_", "MPI_LOCAL", "OMPI_COMM_WORLD_", "SLURM_")
"""Prefixes of what a launcher above torchrun has set. It describes torchrun's place, not this rank's."""
INITIALIZE_S = 300
"""How long MPI_Init may take once all ranks are there."""
LINGER_S = 1.0
"""How long an exiting rank keeps MPI making progress for the others."""

_world_name, _initializing_pid = "", 0
_helpers: list[subprocess.Popen[bytes]] = []


def running_mpi() -> Any:
    """Return the module mpi4py.MPI if MPI is running, else None."""
    MPI = sys.modules.get("mpi4py.MPI")
    return MPI if MPI and MPI.Is_initialized() and not MPI.Is_finalized() else None


def has_finalized() -> bool:
    """Return whether MPI has run in this process and ended."""
    MPI = sys.modules.get("mpi4py.MPI")
    return bool(MPI and MPI.Is_finalized())


def world_name() -> str:
    """Return the random name of the world that `initialize` has joined; empty if it has not."""
    return _world_name


def is_inherited() -> bool:
    """Return whether the running MPI may be a forked copy of another process's."""
    return os.getpid() != _initializing_pid if _world_name else parent_process() is not None


def without_launcher() -> dict[str, str]:
    """Return the environment without the variables of a launcher above this process."""
    return {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_VARIABLES)}


def start_helper(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a process that ends by itself. It has its own session, since torchrun kills a rank's process group."""
    _helpers.append(subprocess.Popen(command, start_new_session=True, **options))
    return _helpers[-1]


def isolated_python(file: str | None, *arguments: object) -> list[str]:
    """Return the command for a program that needs only the standard library."""
    return [sys.executable, "-I", "-S", str(file), *map(str, arguments)]


def initialize(name: str, variables: Mapping[str, str], server: int | None = None, files: str = "") -> None:
    """Join the world that these variables describe. A collective call.

    `server` is the connection to the PMI server, and `files` the patterns of MPI's files in /dev/shm.
    """
    global _world_name, _initializing_pid
    import mpi4py

    # MPI_Finalize waits for all ranks, so torchrun would not see that one has exited with an error.
    mpi4py.rc.finalize = False
    connections = [] if server is None else [server]
    command = isolated_python(guard.__file__, os.getpid(), INITIALIZE_S, files, *connections)
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=connections, start_new_session=True):
        # UCX would take SIGHUP, which torchrun passes on to end its workers, for a request to debug.
        init_variables = {
            "UCX_DEBUG_SIGNO": os.environ.get("UCX_DEBUG_SIGNO", "0"),
            **interface.mpi_variables(),
            **variables,
        }
        # Only for now, since a rank's children are not ranks.
        with environment_with(init_variables, hiding=LAUNCHER_VARIABLES), _keeping_handler(signal.SIGUSR1):
            from mpi4py import MPI

            if not MPI.Is_initialized():  # mpi4py.rc.initialize is off
                MPI.Init_thread()
        watched(MPI.COMM_WORLD).Barrier()  # after this, all ranks have opened the files that the guard removes
        _initializing_pid = os.getpid()
        _world_name = name
        note_own_world()
        hpcdl.local_size()  # registers hpcdl's exit handler, which must run after ours: it makes waiting ranks raise
        from hpcdl.diagnostics.watch import watch  # which would have started MPI

        watched(MPI.COMM_WORLD).Barrier()  # now all watchdogs listen
        if MPI.COMM_WORLD.size > 1:
            watch().exits.hold_lifelines(counts_of(MPI.COMM_WORLD))
    if server is not None:
        with suppress(OSError):  # another rank has died just now
            os.write(server, pmi_server.STARTED)
    leave_ends_to_launcher()
    atexit.register(_linger)
    util.Finalize(None, _linger, exitpriority=0)  # multiprocessing's forked workers run no exit handlers


@contextmanager
def _keeping_handler(signum: int) -> Iterator[None]:
    """Restore a signal's handler, also one in C. MPICH takes SIGUSR1 for its launcher's notice of a failed rank."""
    sigaction = ctypes.CDLL(None).sigaction
    saved = ctypes.create_string_buffer(512)  # room for any struct sigaction
    sigaction(signum, None, saved)
    try:
        yield
    finally:
        sigaction(signum, saved, None)


@cache
def _linger() -> None:
    """In place of MPI_Finalize: let MPI deliver what it has buffered, until all ranks exit or a moment has passed.

    The watchdogs say who exits. A barrier would send to ranks that have gone, which crashes MPICH over TCP.
    """
    if os.getpid() == _initializing_pid and (MPI := running_mpi()) and MPI.COMM_WORLD.size > 1:
        from hpcdl.comm.pump import pump
        from hpcdl.diagnostics.watch import watch

        deadline = time.monotonic() + LINGER_S
        for _ in watch().exits.until_all_exit(counts_of(MPI.COMM_WORLD)):
            for _ in range(10):
                pump()
                time.sleep(1e-3)
            if time.monotonic() > deadline:
                break
