"""Postpone Python's signal handlers while the main thread advances calls that the program does not know of.

A handler runs between any two bytecodes. If it raised there, as Ctrl-C does, the call would be lost on all ranks. If it
needed the call's result, it would wait for the code that it has interrupted.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # signal's wrappers convert to enums, at 50 times the cost
import ctypes
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType

SECOND_INTERRUPT_S = 2.0
"""A second Ctrl-C this long after the first is not postponed, so that a wait for a stuck rank can be ended."""
SIGACTION_BYTES = 1 << 10  # more than any system's struct has
_sigaction = ctypes.PyDLL(None).sigaction
_SIGNAL_NUMBERS = sorted(_signal.valid_signals())
_postponing: set[object] = set()


@contextmanager
def signals_postponed() -> Iterator[None]:
    """Delay signal handlers until the end of the outermost such block."""
    if _postponing or threading.current_thread() is not threading.main_thread():
        yield
        return
    handlers = {number: installed for number in _SIGNAL_NUMBERS if callable(installed := _signal.getsignal(number))}
    # Python does not know of a handler's flags, nor of a library's handler that passes signals on to it.
    actions = {number: ctypes.create_string_buffer(SIGACTION_BYTES) for number in handlers}
    arrived: dict[int, tuple[float, FrameType | None]] = {}

    def record(number: int, frame: FrameType | None) -> None:
        arrival_time, _ = arrived.setdefault(number, (time.monotonic(), frame))
        if record not in _postponing or (
            number == _signal.SIGINT and time.monotonic() > arrival_time + SECOND_INTERRUPT_S
        ):
            del arrived[number]
            handlers[number](number, frame)

    # Until `record` is in the set, and after it has left, it passes signals on. So no moment loses one.
    try:
        for number in handlers:
            _sigaction(number, None, actions[number])
            _signal.signal(number, record)
        _postponing.add(record)
        yield
    finally:
        _postponing.discard(record)
        for number, handler in handlers.items():
            if _signal.getsignal(number) is record:
                _signal.signal(number, handler)
                _sigaction(number, actions[number], None)
        if arrived:
            with ExitStack() as stack:  # all run, even if one raises
                while arrived:  # `record` refers to itself, so frames left here would live until a garbage collection
                    number = next(reversed(arrived))
                    stack.callback(handlers[number], number, arrived.pop(number)[1])
