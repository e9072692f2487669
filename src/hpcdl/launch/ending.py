"""End the job when a rank of hpcdl run fails, since the others would wait for it."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any

from hpcdl.comm.job_report import STOPPED, report_stopped
from hpcdl.comm.waits import watched
from hpcdl.compat import stop_files
from hpcdl.diagnostics.job_abort import report, report_to_console, wait_until_read
from hpcdl.preemption import stop_request

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_STAGGERED_RANKS = 10
STOPPING_S = 30.0
"""How long the other ranks may take to exit with status 75 too, if nobody has asked the program to stop."""


class Ending(AbstractContextManager[None]):
    """A context around the program that passes its failure on to the job. Making one is a collective call."""

    def __init__(self, world: MPI.Intracomm) -> None:
        self.world, self._exit_comm, self._pid = world, watched(world).Dup(), os.getpid()
        self._rank = world.rank
        self.before_failure: Callable[[Any], None] = lambda code: None
        """Is called with the exit code before this rank waits for the others to exit."""

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        """End the job if the program has raised, or has exited with a failure that the other ranks do not share."""
        if isinstance(error, SystemExit):
            error.code = self.exit_with(error.code)
        elif type(error).__name__ == "ProcessExitedException" and getattr(error, "exit_code", 0) == STOPPED:
            raise SystemExit(self.exit_with(STOPPED))  # spawned workers have stopped in time
        elif error is not None:
            self._withdraw_stop()
            self._install_excepthook(trace)

    def exit_with(self, code: Any) -> Any:
        """Return the code with which this rank is to exit, for that of the program's SystemExit; or abort the job."""
        if code in (None, 0) or os.getpid() != self._pid:
            return code
        self.before_failure(code)
        # After a request to stop the other ranks may save for as long as they need. This one waits in MPI_Finalize.
        request = stop_request() if code == STOPPED else 0
        if code != STOPPED:
            self._withdraw_stop()
        if not request and self._has_peers() and not self._all_exit(code):
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            time.sleep(0.1 * min(self.world.rank, MAX_STAGGERED_RANKS))  # if all fail, only the first reports
            status = code if isinstance(code, int) else 1
            reason = "" if isinstance(code, int) else f"{code}\n"
            who = f"rank {self.world.rank} of {self.world.size}"
            self.abort(f"{reason}{who} exited with status {status}, and ends the job", status)
        if code != STOPPED:
            report_to_console(f"rank {self._rank} exited with {code!r}\n")
            return code
        stop_files.record_stop(request)
        return 0 if report_stopped(request) else code

    def abort(self, message: str, status: int = 1) -> None:
        """Print the message and end all ranks."""
        report(f"{message}\n")
        wait_until_read()
        self.world.Abort(status)

    def _withdraw_stop(self) -> None:
        if os.getpid() == self._pid:
            stop_files.withdraw_stop()

    def _has_peers(self) -> bool:
        from mpi4py import MPI

        return os.getpid() == self._pid and not MPI.Is_finalized() and self.world.size > 1  # a fork is no rank

    def _all_exit(self, code: Any) -> bool:
        """Return whether all ranks soon exit with a status too. That avoids an abort, which could truncate files."""
        if not isinstance(code, int):
            return False
        request = self._exit_comm.Ibarrier()
        deadline = time.monotonic() + (STOPPING_S if code == STOPPED else 1)
        while not request.Test():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True

    def _install_excepthook(self, trace: TracebackType | None) -> None:
        """Have Python report the exception without our frames, and end the job even if the program has a hook."""
        while trace and trace.tb_frame.f_globals.get("__package__") == __package__:
            trace = trace.tb_next
        program_hook = sys.excepthook

        def excepthook(kind: type[BaseException], error: BaseException, _: object) -> None:
            """Run the program's hook on the shortened traceback, then abort the job if there are other ranks."""
            sys.excepthook = program_hook
            if isinstance(error, FileExistsError) and self._has_peers():
                sys.stderr.write(
                    "hpcdl run: every rank runs the script, including its code before torch.multiprocessing.spawn, so "
                    "another rank may have created this: pass exist_ok=True, or create it on rank 0 only\n"
                )
            try:
                program_hook(kind, error.with_traceback(trace), trace)
            finally:
                if self._has_peers():
                    self.abort(f"rank {self.world.rank} of {self.world.size} raised {kind.__name__}, and ends the job")
                report_to_console(f"rank {self._rank} raised {kind.__name__}: {error}\n")

        sys.excepthook = excepthook
