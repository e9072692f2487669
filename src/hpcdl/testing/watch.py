"""A thread that ends a rank's waiting: at a test's time limit, and when other ranks do not follow its failure."""

from __future__ import annotations

import _thread
import faulthandler
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType

import pytest

from hpcdl.testing.link import Link
from hpcdl.testing.probe import BusyProbe, is_communicating
from hpcdl.testing.requirements import PYTESTS
from hpcdl_plugins import pytest_private as private

TICK_S = 0.25
GRACE_S = 5  # how long a rank that has failed or skipped waits for the others
INTERRUPT_S = 2  # for Python to handle a signal; inside MPI it never does
KILL_S = 15  # from a limit to the kernel's end of the process
INTERRUPT = signal.SIGVTALRM
ALL_IN_TEARDOWN = "all ranks have begun the teardown"
# Bound here, so that tests that replace the clock do not affect them.
now = partial(time.monotonic)
sleep = partial(time.sleep)
exists = partial(os.access, mode=os.F_OK)  # and from those that replace Path.exists


class Watch:
    """The limits of one rank."""

    def __init__(self, link: Link, probe: BusyProbe, stacks: int, folder: Path | None) -> None:
        """`stacks` is a file descriptor for dumps, and `folder` is where a starter passes on Ctrl-C."""
        self.link, self.probe, self.stacks, self.folder = link, probe, stacks, folder
        self.is_running = True
        self.stage = ""
        """"test" or "teardown" while a test runs."""
        self.has_timed_out = False
        self.start_time, self.deadline, self.patience = now(), math.inf, math.inf
        self.seconds, self.activity, self.signals, self.has_failed = 0.0, "", 0, False
        self.pending: BaseException | None = None
        # Both work while a call into MPI holds the GIL: the handler of faulthandler is C, and the kernel itself ends a
        # process at SIGALRM.
        faulthandler.register(signal.SIGUSR1, file=stacks, all_threads=True)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.signal(INTERRUPT, self._interrupt)

    def start(self, check_progress: Callable[[], None], give_up: Callable[[str], None]) -> None:
        """Start the thread. During a long test it calls `check_progress` often, and `give_up` to end the job."""

        def run() -> None:
            while self.is_running:
                if now() > self.start_time + 2 * TICK_S:  # short tests are left undisturbed
                    self.link.receive()
                    check_progress()
                    if reason := self._check_limit() or self._check_others():
                        give_up(reason)
                sleep(TICK_S)

        _thread.start_new_thread(run, ())  # not among threading's threads, which tests may count

    def limit(self, seconds: float, activity: str) -> None:
        """Give the activity this much time. 0 lifts the limit."""
        self.start_time, self.seconds, self.activity, self.pending, self.signals = now(), seconds, activity, None, 0
        self.deadline = self.start_time + seconds if seconds else math.inf
        signal.setitimer(signal.ITIMER_REAL, seconds and seconds + KILL_S)
        if seconds:  # for when the thread cannot run; it comes before another rank gives up
            faulthandler.dump_traceback_later(seconds + INTERRUPT_S, file=self.stacks)
        else:
            faulthandler.cancel_dump_traceback_later()

    def expect_others(self, *, has_failed: bool) -> None:
        """Begin the time in which the other ranks must follow this rank's failure or skip."""
        self.has_failed |= has_failed
        # The ranks give up one after the other, so that only the first does.
        self.patience = now() + GRACE_S + 4 * TICK_S * min(self.link.rank, 8)

    def renew_patience(self) -> None:
        """Begin that time anew, if it runs."""
        if self.patience < math.inf:
            self.expect_others(has_failed=False)

    def relax(self) -> None:
        """Note that all ranks have met."""
        self.patience, self.has_failed = math.inf, False

    def _check_limit(self) -> str:
        if self.stage == "test" and self.folder and exists(self.folder / "interrupt") and not self.has_timed_out:
            self.deadline = min(self.deadline, now())
            self.pending = KeyboardInterrupt()
        if now() < self.deadline:
            return ""
        faulthandler.cancel_dump_traceback_later()
        self.signals += 1
        if self.signals * TICK_S <= INTERRUPT_S:
            self.pending = self.pending or pytest.fail.Exception(f"Timeout (>{self.seconds}s) from hpcdl.")
            signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT)
            return ""
        text = f"Rank {self.link.rank} of {self.link.size} is still at {self.activity} after {self.seconds:g} s:\n"
        for ident, frame in sys._current_frames().items():
            stack = [each for each in traceback.extract_stack(frame) if not any(p in each.filename for p in PYTESTS)]
            if ident != _thread.get_ident() and not all("/threading.py" in each.filename for each in stack):
                text += "".join(traceback.format_list(stack)) + "\n"
        return text

    def _interrupt(self, _: int, frame: FrameType | None) -> None:
        """Raise in the test. A rank that communicates is left alone: the messages of later tests would not match."""
        __tracebackhide__ = True
        is_in_phase = private.is_in_phase(frame)
        error = self.pending
        if error and now() >= self.deadline and is_in_phase and not is_communicating(frame):
            self.has_timed_out = True
            self.limit(max(self.seconds, 60), f"the teardown of {self.activity}")
            raise error

    def _check_others(self) -> str:
        if self.link.gone is not None:
            sleep(4 * TICK_S)  # a launcher that ends the job itself has the better status
            return f"{self.activity}: rank {self.link.gone} has ended.\n" if self.is_running else ""
        if self.patience == math.inf or self.stage == "test":
            return ""
        are_all_in_teardown = ALL_IN_TEARDOWN in self.link.news
        # Ranks that are merely slow may yet skip, too, or finish their teardown. And so may this one.
        if not self.has_failed or are_all_in_teardown or self.stage:
            if self.probe.has_reply or (self.stage and (are_all_in_teardown or not self.has_failed)):
                self.renew_patience()
            self.probe.send()
        if now() < self.patience:
            return ""
        self.probe.signal_others(signal.SIGUSR1)
        return f"{self.activity}: not all ranks finished it.\n"
