"""Tell from another thread whether the main thread is blocked in communication with other ranks."""

from __future__ import annotations

import dis
import sys
import threading
import time
from types import FrameType

from hpcdl.diagnostics.record import thread_frames

COMMUNICATING_MODULES = (
    *("torch.distributed.distributed_c10d", "torch.distributed.rendezvous"),
    *("hpcdl.api", "hpcdl.runtime.", "hpcdl.comm.", "hpcdl.horovod", "hpcdl.preemption", "hpcdl.survive"),
    *("hpcdl.torch.backend", "hpcdl.torch.checkpoint", "hpcdl.torch.objects", "mpi4py."),
)
MPI_CALLS = (
    *("barrier", "bcast", "gather", "scatter", "reduce", "allgather", "allreduce", "alltoall", "scan", "exscan"),
    *("send", "ssend", "recv", "probe", "wait", "dup", "clone", "split", "create", "allocate", "open"),
)
"""The prefixes of mpi4py's blocking methods, in lower case."""


class BlockDetector:
    """Samples the main thread's stack. mpi4py's methods are compiled and cannot be wrapped, so there is no hook."""

    def __init__(self) -> None:
        self._site: tuple[FrameType, int] | None = None
        self._start_time = 0.0

    def blocked_seconds(self) -> float:
        """Take a sample. Return for how long the samples have shown the same communication call."""
        site = _communication_site(thread_frames().get(threading.main_thread().ident or 0))
        if site is None or site != self._site:
            self._site, self._start_time = site, time.monotonic()
            return 0.0
        return time.monotonic() - self._start_time

    def reset(self) -> None:
        """Forget the samples, and the frame that they keep alive."""
        self._site = None


def _communication_site(top: FrameType | None) -> tuple[FrameType, int] | None:
    """Return where a stack communicates, as a frame and an instruction, or None.

    That is the outermost frame of a communication module (instruction -1), or else the top frame if it calls mpi4py.
    """
    site, frame = None, top
    while frame:
        module = str(frame.f_globals.get("__name__"))
        if frame.f_code.co_name != "<module>" and module.startswith(COMMUNICATING_MODULES):
            site = frame, -1
        frame = frame.f_back
    if site is None and top and _calls_mpi(top):
        return top, top.f_lasti
    return site


def _calls_mpi(frame: FrameType) -> bool:
    """Return whether the frame's current line names a blocking MPI method, and its variables include mpi4py's."""
    spans = [(start, end) for start, end, line in frame.f_code.co_lines() if line == frame.f_lineno]
    if not any(name.lower().startswith(MPI_CALLS) for name in frame.f_code.co_names):
        return False
    loads = [each for each in dis.get_instructions(frame.f_code) if each.opname in ("LOAD_ATTR", "LOAD_METHOD")]
    names = [load.argval for load in loads if any(start <= load.offset < end for start, end in spans)]
    MPI = sys.modules["mpi4py.MPI"]
    if not any(name.lower().startswith(MPI_CALLS) and _is_mpi_method(MPI, name) for name in names):
        return False
    values = [*frame.f_globals.values(), *frame.f_locals.values()]
    return any(value is MPI or value is sys.modules["mpi4py"] or issubclass(type(value), MPI.Comm) for value in values)


def _is_mpi_method(MPI: object, name: str) -> bool:
    return any(hasattr(getattr(MPI, kind), name) for kind in ("Intracomm", "Request", "Win", "File"))
