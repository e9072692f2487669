"""A thread that ends a rank's waiting: at a test's time limit, and when other ranks have failed or finished."""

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

from hpcdl.diagnostics.record import ENDED
from hpcdl.testing import absence
from hpcdl.testing.link import Link
from hpcdl.testing.probe import BusyProbe, is_communicating
from hpcdl.testing.requirements import PYTESTS, is_users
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
        self.has_interrupted = False
        """Whether it has raised an exception in a test."""
        self.finished_at = math.inf
        """When this rank has finished the test, while it waits for the others."""
        self.overdue_at = math.inf
        self.futile: absence.FutileWait | None = None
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
                    self._check_absence()
                    if reason := self._check_limit() or self._check_others():
                        give_up(reason)
                sleep(TICK_S)

        _thread.start_new_thread(run, ())  # not among threading's threads, which tests may count

    def limit(self, seconds: float, activity: str) -> None:
        """Give the activity this much time. 0 lifts the limit."""
        self.start_time, self.seconds, self.activity, self.pending, self.signals = now(), seconds, activity, None, 0
        self.futile = None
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

    def finish(self, limit_s: float) -> None:
        """Note that this rank has finished the test without a problem, and waits for the others."""
        self.finished_at = now()
        self.overdue_at = math.inf if self.folder else self.start_time + limit_s

    def renew_patience(self) -> None:
        """Begin that time anew, if it runs."""
        if self.patience < math.inf:
            self.expect_others(has_failed=False)

    def relax(self) -> None:
        """Note that all ranks have met."""
        self.patience, self.has_failed, self.finished_at = math.inf, False, math.inf

    def _check_absence(self) -> None:
        """Tell the others if this rank has finished, and end a wait in hpcdl for one that has finished."""
        link = self.link
        meeting = link.meetings
        if self.finished_at < self.overdue_at < now():  # if rank 0 is stuck with the GIL, there will be no report
            self.overdue_at = math.inf
            os.write(self.stacks, f"\nRank {link.rank} finished {self.activity}.\n".encode())
        if now() > self.finished_at + absence.SETTLE_S:
            link.publish(meeting, link.rank, absence.final_counts())
        elif self.stage and link.states and not self.futile:
            finished = {rank: counts for rank, counts in link.states.copy().items() if counts is not None}
            if futile := absence.fail_futile_wait(finished, link.size, now() - self.start_time):
                self.futile, self.pending, self.has_interrupted = futile, futile.error, True
                self.deadline = now() + 4 * TICK_S  # a call that has not raised by then gets a signal

    def _check_limit(self) -> str:
        if self.stage == "test" and self.folder and exists(self.folder / "interrupt") and not self.has_interrupted:
            self.deadline = min(self.deadline, now())
            self.pending = KeyboardInterrupt()
        if self.futile and self.futile.operation[ENDED]:
            self.limit(max(self.seconds, 60), self.activity)
        if now() < self.deadline:
            return ""
        faulthandler.cancel_dump_traceback_later()
        self.signals += 1
        if self.signals * TICK_S <= INTERRUPT_S:
            self.pending = self.pending or pytest.fail.Exception(f"Timeout (>{self.seconds}s) from hpcdl.")
            signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT)
            return ""
        rank = f"Rank {self.link.rank} of {self.link.size}"
        if self.futile:
            return f"{rank} is stuck, since {self.futile.error}:\n{_stacks()}"
        return f"{rank} is still at {self.activity} after {self.seconds:g} s:\n{_stacks()}"

    def _interrupt(self, _: int, frame: FrameType | None) -> None:
        """Raise in the test. A call that may yet complete is left alone: later messages would not match."""
        __tracebackhide__ = True
        is_in_phase = private.is_in_phase(frame)
        error = self.pending
        if futile := self.futile:
            may_raise = is_communicating(frame) and not futile.operation[ENDED]
        else:
            may_raise = not is_communicating(frame)
        if error and now() >= self.deadline and is_in_phase and may_raise:
            self.has_interrupted = True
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


def _stacks() -> str:
    """Return the stack of the main thread, and of the others that run the user's code."""
    frames = sys._current_frames()
    main = traceback.extract_stack(frames.pop(threading.main_thread().ident or 0))
    others = map(traceback.extract_stack, frames.values())
    text = ""
    for stack in main, *others:
        shown = [each for each in stack if not any(part in each.filename for part in PYTESTS)]
        if stack is main or any(is_users(each.filename) for each in shown):
            text += "".join(traceback.format_list(shown)) + "\n"
    return text
