"""A worker of spawn: an ordinary process, which takes its rank's requests to stop."""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from multiprocessing.connection import Connection
from typing import Any

from hpcdl.comm.after_import import after_import
from hpcdl.jobs import job_report
from hpcdl.jobs.reporter import REPEATED_S, SPREAD_S
from hpcdl.launch import children, handlers
from hpcdl.launch.ending import is_about_ended_rank
from hpcdl.launch.spawn.refusals import refuse_before_start
from hpcdl.launch.torchrun.nodes import RANK_VARIABLES
from hpcdl.preemption import has_agreed, keep_for_later, keep_until_exit

LEFT_WAITING = "left waiting"
"""A worker's word that it has failed only because another has left."""
GLOO_LOST_PEER = re.compile(r"gloo.*(Connection (closed|reset) by peer|Broken pipe)")


@dataclass
class Worker:
    """The program's function, with what its process needs. torch pickles this, and calls it in that process."""

    function: Callable[..., object]
    index: int
    variables: Mapping[str, str]
    parent: Connection
    job: str
    """Where the rank reports to its job; empty outside a job."""

    def __call__(self, _: int, *arguments: Any) -> None:
        """Prepare this process, and call the function."""
        for name in [*filter(RANK_VARIABLES.match, os.environ)]:  # it is not the launcher's rank
            del os.environ[name]
        os.environ.update(self.variables)  # a fork server has its own
        children.allow_groups()
        after_import("mpi4py.MPI", refuse_before_start)
        self._listen()
        try:
            self.function(self.index, *arguments)
        except Exception as error:
            has_lost_peer = is_about_ended_rank(error) or GLOO_LOST_PEER.search(str(error))
            if has_lost_peer and not has_agreed():  # else all have stopped at one step, and it is a mistake
                with suppress(OSError):
                    self.parent.send(LEFT_WAITING)
            raise

    def _listen(self) -> None:
        """Take requests to stop from now on, as a job's rank does."""
        handlers.record_handled_requests()
        if not callable(signal.getsignal(signal.SIGUSR1)):
            keep_until_exit(signal.SIGUSR1)
        if self.job:
            os.environ[job_report.RANK_VARIABLE] = self.job
            job_report.listen(reports=False)
        threading.Thread(target=self._take_requests, name="hpcdl requests", daemon=True).start()

    def _take_requests(self) -> None:
        """Raise the parent's signals here. Some launchers and sites signal every process, and none may come twice."""
        with suppress(EOFError, OSError):
            while True:
                number = self.parent.recv()
                duplicate_after = time.monotonic() - REPEATED_S
                time.sleep(SPREAD_S)
                # As for a rank, a preemption's SIGTERM becomes the signal that the program waits for.
                if self.job and number == signal.SIGTERM and not _is_handled(number) and _is_handled(signal.SIGUSR1):
                    number = signal.SIGUSR1
                if handlers.received_at.get(number, -inf) < duplicate_after:
                    signal.pthread_kill(threading.main_thread().ident or 0, number)


def _is_handled(number: int) -> bool:
    handler = signal.getsignal(number)
    return callable(handler) and handler is not keep_for_later
