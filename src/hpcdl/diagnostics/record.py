"""The flight recorder: the last 1,000 operations of this process, always on.

One costs less than a microsecond, so what is written down is what is at hand; words are made when it is read.
"""

from __future__ import annotations

import gc
import os
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from threading import RLock, get_ident
from time import perf_counter_ns
from types import CodeType, FrameType
from typing import Any, TypeAlias, TypeVar

from hpcdl.compat.imports import old_names

Thing = TypeVar("Thing")

LENGTH = 1000


@dataclass(slots=True)
class About:
    """What an operation is; all runs of a plan share one."""

    call: str
    """As the ranks agree on it, such as "allreduce sum of float32 1000 by auto"."""
    comm: str
    """The same on all ranks of the communicator."""
    nbytes: int = 0
    algorithm: str = ""
    """What was taken in the end."""
    bucket: int | None = None
    """The number of the gradient bucket, if it is one."""
    route: str = ""
    """How GPU arrays travel: "NCCL", "CUDA IPC", "device pointers" or "staged"."""


Operation: TypeAlias = list[Any]
"""A list, which costs a tenth of what an object does:

ABOUT, NUMBER the communicator's number of it, RUN of a plan (else 0), CODE and INSTRUCTION where it was called, THREAD,
and in nanoseconds BEGAN, CHECKED when the check had ended, WAITS since somebody waits for it, and ENDED.
One that runs while the rank computes also has NEEDED: when the rank stopped to wait for it, or 0.
"""
ABOUT, NUMBER, RUN, CODE, INSTRUCTION, THREAD, BEGAN, CHECKED, WAITS, ENDED, NEEDED = range(11)

now = perf_counter_ns
"""The clock: nanoseconds, the same for all processes of a machine."""


@cache
def boot() -> str:
    """The same for all that runs on one machine since it was started; empty if it cannot be told."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip()
    except OSError:
        return ""


class Traffic:
    """What this process has sent since it began, besides what the kernel counts."""

    sent_bytes = 0
    saved_bytes = 0
    """By how much the lossless code has shortened the messages of `stream`."""


traffic = Traffic()

operations: deque[Operation] = deque(maxlen=LENGTH)
keep = operations.append
readers: list[deque[Operation]] = []
"""Who gets every operation as it begins."""
other_records: list[Callable[[], list[Operation]]] = []
"""Each returns operations that have ended and were recorded elsewhere: by the C kernel, while there are no readers."""

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
_LIBRARIES = (_PACKAGE, os.path.dirname(os.__file__) + os.sep, "<frozen")


def begin(about: About, number: int, run: int, depth: int | None) -> Operation:
    """Write down that an operation begins, called by the frame so many above this function's caller.

    With None the caller is looked for, which takes longer: the first frame that is no library's.
    """
    try:
        frame = sys._getframe(1) if depth is None else sys._getframe(depth + 1)
    except ValueError:  # nobody's: an exit hook, say
        frame = sys._getframe()
    if depth is None:
        frame = _user(frame)
    time = now()
    operation = [about, number, run, frame.f_code, frame.f_lasti, get_ident(), time, 0, time, 0]
    keep(operation)
    return operation


def need(operation: Operation) -> None:
    """Note that the rank stops to wait for an operation that has run while it computed."""
    if operation[NEEDED:] == [0]:
        operation[NEEDED] = now()


def place(code: CodeType, instruction: int) -> str:
    """Where in a program that is, such as train.py:17."""
    line = code.co_firstlineno
    for start, end, number in code.co_lines():
        if start <= instruction < end and number is not None:
            line = number
    return f"{os.path.basename(code.co_filename)}:{line}"


def describe(operation: Operation) -> str:
    """An operation in words, such as "operation 41, allreduce sum of float32 1000 by ring, called at train.py:17"."""
    run = f", run {operation[RUN]} of the plan" if operation[RUN] else ""
    return (
        f"operation {operation[NUMBER]}, {operation[ABOUT].call}{run}, "
        f"called at {place(operation[CODE], operation[INSTRUCTION])}"
    )


def in_flight() -> Iterator[Operation]:
    """What has begun and not ended, the oldest first."""
    for operation in copied(operations):
        if not operation[ENDED]:
            yield operation


def snapshot() -> list[Operation]:
    """All that is remembered, the oldest first."""
    others = [operation for read in other_records for operation in read()]
    return sorted(copied(operations) + others, key=lambda operation: operation[BEGAN])[-LENGTH:]


def copied(things: Iterable[Thing]) -> list[Thing]:
    """All that there are now, also while other threads add some."""
    while True:
        try:
            return list(things)
        except RuntimeError:  # one was added just now
            continue


def copy_to(other: deque[Operation]) -> None:
    """Hand every operation to this one too, as it begins."""
    global keep
    remember, copy = operations.append, other.append

    def both(operation: Operation) -> None:
        remember(operation)
        copy(operation)

    keep, readers[:] = both, [other] if other.maxlen != 0 else []


_reading_frames = RLock()


def thread_frames() -> dict[int, FrameType]:
    """Return each thread's innermost frame.

    Python 3.11 can deadlock if a garbage collection starts meanwhile (gh-106883).
    """
    with _reading_frames:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames()
        finally:
            if was_enabled:
                gc.enable()


def whereabouts(frame: FrameType) -> str:
    """What a thread does now, by its innermost frame and the first of the user's own around it."""
    inner, user = frame, _user(frame)
    text = f"in {inner.f_code.co_name} at {place(inner.f_code, inner.f_lasti)}"
    if user is not inner and not _is_library(user.f_code.co_filename):
        text += f", from {user.f_code.co_name} at {place(user.f_code, user.f_lasti)}"
    return text


def _user(frame: FrameType) -> FrameType:
    """The innermost frame that is no library's; if all are, the outermost."""
    while _is_library(frame.f_code.co_filename) and frame.f_back is not None:
        frame = frame.f_back
    return frame


@cache
def _is_library(file: str) -> bool:
    """Is it ours, the standard library's or an installed package's, and so no place that a user would look at?"""
    return file.startswith(_LIBRARIES) or "site-packages" in file or "dist-packages" in file


__getattr__ = old_names(__name__)
