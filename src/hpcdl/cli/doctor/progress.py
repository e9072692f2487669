"""Show the steps of the acceptance run, and leave a report that names the one in which it ends early."""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

from hpcdl.cli.collective_errors import in_a_line
from hpcdl.cli.doctor.gpu_checks import Result
from hpcdl.cli.doctor.verdict import show
from hpcdl.cli.doctor.watch import EXTRA_S, RAISED, Child
from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

UNFINISHED = "Verdict: NOT FINISHED. Unless the run is still going on, it has crashed or hung at"


class Progress:
    """Shows each step of the acceptance run, and writes the report before it, so that a crash or a hang leaves one."""

    def __init__(self, comm: MPI.Intracomm, child: Child, save: Callable[[list[str]], None]) -> None:
        """`child` announces the steps to the parent process. `save` writes the report with these last lines."""
        self._comm = comm
        self._child = child
        self._save = save
        self._start_time = time.monotonic()
        self._step = "its start"
        self._remedy = ""

    def begin(self, step: str, remedy: str, extra_s: float) -> None:
        """Announce a step, which may take `extra_s` longer than other phases of the doctor (a collective call)."""
        self._step = step
        self._remedy = remedy
        self._child.report_phase(step, do=remedy, **{EXTRA_S: extra_s})
        self._save([f"{UNFINISHED}: {step}", f"Settings: {remedy}"])
        watched(self._comm).Barrier()  # no rank may crash before the report names the step

    def end(self, result: Result) -> None:
        """Show the step's result on rank 0."""
        if self._comm.rank == 0:
            line = f"[{time.monotonic() - self._start_time:3.0f} s] {self._step}: {show(result)}"
            print(line, file=sys.stderr, flush=True)

    def fail(self, error: Exception) -> NoReturn:
        """End this process after an error in a step. The other ranks may be blocked, so the launcher must end them."""
        traceback.print_exc()
        self._save([f"Verdict: FAILED: {in_a_line(error)}. That was at: {self._step}", f"Settings: {self._remedy}"])
        self._child.report_phase(self._step, **{RAISED: in_a_line(error)})
        sys.stderr.flush()
        os._exit(1)
