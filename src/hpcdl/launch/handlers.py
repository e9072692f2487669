"""Notice the requests to stop that a program handles by itself.

hpcdl start does not see a signal to one of srun's ranks or steps. And there is no hpcdl start to ask in
container.sbatch, behind a firewall, or under a plain mpiexec or srun.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from functools import cache, wraps
from types import FrameType
from typing import Any

from hpcdl.jobs.job_report import REQUESTS
from hpcdl.preemption import note_request

received_at: dict[int, float] = {}
"""When each request last reached a handler."""
listeners: set[Callable[[int], None]] = set()
"""Are called with each request, before its handler."""


class _Recording:
    """A program's handler, which first records its signal."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> object:
        note_request(number)
        received_at[number] = time.monotonic()
        for listener in listeners:
            listener(number)
        return self.handler(number, frame)


@cache
def record_handled_requests() -> None:
    """Have the present and later handlers record their requests. The program sees them unchanged."""
    install, look_up = signal.signal, signal.getsignal

    @wraps(install)
    def install_recording(signalnum: int, handler: Any) -> Any:
        is_recorded = signalnum in REQUESTS and callable(handler)
        return _unwrapped(install(signalnum, _Recording(handler) if is_recorded else handler))

    @wraps(look_up)
    def getsignal(signalnum: int) -> Any:
        return _unwrapped(look_up(signalnum))

    vars(signal).update(signal=install_recording, getsignal=getsignal)
    for number in REQUESTS:
        if callable(handler := look_up(number)):
            install_recording(number, handler)


def _unwrapped(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Recording) else handler
