"""Start MPI in a rank before its tests run, also for a suite that expects to start it itself."""

from __future__ import annotations

import atexit
from functools import partial
from typing import Any

import mpi4py
from mpi4py import MPI

_patched: dict[str, Any] = {}


def start() -> MPI.Intracomm:
    """Return MPI.COMM_WORLD. With `mpi4py.rc.initialize = False`, MPI seems not started until the suite starts it.

    The ranks need MPI to find each other, and it starts only once, so the suite's call of MPI.Init does nothing more.
    """
    if not MPI.Is_initialized():
        MPI.Init_thread(MPI.THREAD_MULTIPLE)
        atexit.register(lambda: None if MPI.Is_finalized() else MPI.Finalize())
    elif not mpi4py.rc.initialize:
        return MPI.COMM_WORLD
    _patched.update({name: getattr(MPI, name) for name in ("Init", "Init_thread", "Is_initialized")})
    vars(MPI).update(Init=partial(_claim, None), Init_thread=partial(_claim, MPI.Query_thread()))
    vars(MPI).update(Is_initialized=lambda: not _patched or bool(mpi4py.rc.initialize))
    return MPI.COMM_WORLD


def end_collection() -> None:
    """Restore mpi4py's functions unless a file has turned `mpi4py.rc.initialize` off."""
    if mpi4py.rc.initialize:
        _claim(None)


def postpone_finalize() -> None:
    """Keep MPI running until Python exits. To a suite that calls MPI.Finalize, it seems to end then."""
    finalize, is_finalized = MPI.Finalize, MPI.Is_finalized

    def restore() -> None:
        is_due = MPI.Is_finalized() and not is_finalized()
        vars(MPI).update(Finalize=finalize, Is_finalized=is_finalized)
        if is_due:
            finalize()

    vars(MPI).update(Finalize=lambda: vars(MPI).update(Is_finalized=lambda: True))
    atexit.register(restore)


def _claim(level: int | None, required: int = MPI.THREAD_MULTIPLE) -> int | None:
    vars(MPI).update(_patched)
    _patched.clear()
    return level
