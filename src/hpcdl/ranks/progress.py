"""The progress engine: a call that has been started completes, whatever its rank does next.

Whoever waits in hpcdl drives all calls in flight. What nobody drives, one thread does, if MPI allows a second thread.
It sleeps while there are no calls, and makes no MPI call while none is neglected.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Generator
from concurrent.futures import Future
from itertools import count
from typing import Any, Literal, Protocol, TypeVar

from mpi4py import MPI

from hpcdl.ranks.meeting import Awaited, Message
from hpcdl.watching.record import now

Result = TypeVar("Result")

NEGLECTED_NS = 1_000_000
"""A call is neglected if nobody waits for it so long after its start."""
FIRST_LOOK_S, LAST_LOOK_S = 1e-3, 16e-3
"""The time between two looks for neglected calls doubles while there is none, as each look takes the GIL."""
BURST = 16
"""MPI moves data only while it is called, and one test may move only 8 KiB. So the thread tests so often in a row."""
FIRST_NAP_S, LAST_NAP_S = 5e-5, 1e-3
"""The time between two bursts grows while nothing moves."""
WINDOW = 16
"""Calls mostly wait for older ones, so driving thousands at each turn would take time in the square of their number."""
STANDING_AFTER_S, STANDING_NAP_S = 1.0, 5e-3
"""The same for calls that wait for a rank which is far behind."""


class Driven(Protocol):
    """What can be in flight."""

    def drive(self) -> bool:
        """Go as far as is possible without waiting, and return whether anything moved. Raises only Ctrl-C."""

    def is_neglected(self, before_ns: int) -> bool:
        """Return whether it began before that time, and nobody waits for it."""


in_flight: dict[Any, object] = {}
"""All that is `Driven`, the oldest first, each with its channel."""


_turns = count(0, WINDOW)


def drive_all(but: object = None) -> bool:
    """Drive what is in flight, and return whether anything moved. Of very many: the oldest, and the others in turns."""
    moved, things = False, list(in_flight)
    if len(things) > 2 * WINDOW:
        first = WINDOW + next(_turns) % (-(-len(things) // WINDOW) * WINDOW - WINDOW)
        things = things[:WINDOW] + things[first : first + WINDOW]
    for each in things:
        if each is not but:
            moved |= each.drive()
    return moved


def wait(awaited: Awaited, me: object = None) -> Literal[True]:
    """Wait for one thing.

    What else is in flight goes on meanwhile: one rank may wait for A then B, another for B then A.
    """
    while in_flight and (len(in_flight) > 1 or me not in in_flight):
        if awaited.Test():
            return True
        engine.attended = True
        if not drive_all(me):
            os.sched_yield()  # the rank waited for may need this core
    awaited.Wait()
    return True


class Engine:
    """The thread. Whoever puts something in flight calls `wake` if `idle` is set."""

    def __init__(self) -> None:
        self.idle = True
        self.attended = False
        """Set by whoever else drives all calls, so that the thread stands back."""
        self._asleep, self._stopped = False, False
        self._wanted, self._lock = threading.Event(), threading.Lock()
        self._thread: threading.Thread | None = None

    def wake(self) -> None:
        """Have the thread look out for neglected calls."""
        self.idle = False
        if self._asleep:
            self._wanted.set()
        elif self._thread is None and has_threads():
            with self._lock:
                if self._thread is None and not self._stopped:
                    # A daemon: a rank that ends on an error must not wait for it.
                    self._thread = threading.Thread(target=self._run, name="hpcdl engine", daemon=True)
                    self._thread.start()

    def stop(self) -> None:
        """End the thread, which must not be inside MPI when that is finalised."""
        with self._lock:
            self._stopped = True
        self._wanted.set()
        if self._thread is not None:
            self._thread.join(5.0)

    def _run(self) -> None:
        look_s = FIRST_LOOK_S
        while not self._stopped:
            self.idle, self.attended = not in_flight, False
            time.sleep(look_s)
            look_s = min(2 * look_s, LAST_LOOK_S)
            if self._has_work():
                self._drive()
                look_s = FIRST_LOOK_S
            elif self.idle:
                self._asleep = True
                if self.idle and not in_flight and not self._stopped:  # else `wake` may not have seen it asleep
                    self._wanted.wait()
                self._asleep, look_s = False, FIRST_LOOK_S
                self._wanted.clear()

    def _has_work(self) -> bool:
        before_ns = now() - NEGLECTED_NS
        return not (self.attended or self._stopped) and any(each.is_neglected(before_ns) for each in list(in_flight))

    def _drive(self) -> None:
        nap_s, moved_at = FIRST_NAP_S, time.monotonic()
        while self._has_work():
            if any(drive_all() for _ in range(-(-BURST // max(1, len(in_flight))))):
                nap_s, moved_at = FIRST_NAP_S, time.monotonic()
            else:
                time.sleep(nap_s if time.monotonic() < moved_at + STANDING_AFTER_S else STANDING_NAP_S)
                nap_s = min(1.25 * nap_s, LAST_NAP_S)


engine = Engine()


def has_threads() -> bool:
    """Return whether MPI may be called from several threads at once."""
    return MPI.Query_thread() == MPI.THREAD_MULTIPLE


class Sequel:
    """An action that is taken once some things are no longer in flight."""

    def __init__(self, things: Collection[object], action: Callable[[], object]) -> None:
        self._things, self._action = things, [action]
        in_flight[self] = None
        engine.wake()

    def drive(self) -> bool:
        """Take the action if its time has come."""
        if any(each in in_flight for each in self._things):
            return False
        try:
            action = self._action.pop()  # one thread gets it
        except IndexError:
            return False
        del in_flight[self]
        action()
        return True

    def is_neglected(self, before_ns: int) -> bool:
        """Nobody ever waits for it."""
        return not any(each in in_flight for each in self._things)


class Polled:
    """A condition as a request."""

    def __init__(self, condition: Callable[[], object]) -> None:
        self.Test = condition


def until(condition: Callable[[], object], look: Callable[[], object]) -> Generator[Any, None, None]:
    """The steps of waiting for a condition, which whoever drives them polls."""
    if not condition():
        yield Message(Polled(condition), look)


def without_blocking(call: Callable[[], Result], look: Callable[[], object]) -> Generator[Any, None, Result]:
    """The steps of an MPI call that has no non-blocking form: it gets a thread, if MPI allows one."""
    if not has_threads():
        return call()
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    def is_done() -> bool:
        thread.join(FIRST_NAP_S)  # which lets it have the GIL
        return future.done()

    thread = threading.Thread(target=run, name="hpcdl set-up", daemon=True)
    thread.start()
    yield from until(is_done, look)
    return future.result()
