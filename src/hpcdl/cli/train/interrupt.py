"""Make Ctrl-C save a checkpoint before the run stops."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from types import FrameType

from hpcdl.preemption import ask_to_stop

ECHO_S = 1.0
"""A second SIGINT within this time is the same Ctrl-C, delivered by both the terminal and the launcher."""


@contextmanager
def ctrl_c_saves(has_checkpoints: bool) -> Iterator[None]:
    """Within the block, make Ctrl-C act like SIGTERM: the run saves a checkpoint and stops.

    A second Ctrl-C raises KeyboardInterrupt. Nothing changes without checkpoints, outside the main thread, or if the
    program has installed a SIGINT handler.
    """
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if not (has_checkpoints and has_default_handler and threading.current_thread() is threading.main_thread()):
        yield
        return
    rank_pid = os.getpid()
    first_press_at = list[float]()

    def on_ctrl_c(number: int, frame: FrameType | None) -> None:
        """Handle SIGINT: the first one requests a checkpoint and a stop, and a later one interrupts.

        The first one interrupts too if the run cannot take such a request at the moment.
        """
        if os.getpid() != rank_pid:  # a DataLoader's worker, whose batches the rank needs until it has saved
            return
        if not first_press_at and ask_to_stop(number):
            first_press_at.append(monotonic())
        # Within ECHO_S, a second SIGINT is the same key press, delivered by both the terminal and the launcher.
        elif not first_press_at or monotonic() - first_press_at[0] > ECHO_S:
            raise KeyboardInterrupt

    signal.signal(signal.SIGINT, on_ctrl_c)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)
