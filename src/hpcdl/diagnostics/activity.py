"""What this rank is doing, for a rank that has to tell a slow peer from one that waits for it."""

from __future__ import annotations

import linecache
import re
from traceback import walk_stack
from typing import Any

from hpcdl.diagnostics.record import WAITS, in_flight, main_thread_frame


def activity() -> dict[str, Any]:
    """Return whether this rank waits in a call of hpcdl's, and which calls its main thread is in.

    Compiled methods, such as mpi4py's, have no frame. So "methods" are those that the innermost source line calls.
    """
    innermost = main_thread_frame()
    frames = [*walk_stack(innermost)] if innermost else []
    line = "".join(linecache.getline(frame.f_code.co_filename, number or 0) for frame, number in frames[:1])
    return {
        "is_waiting": any(operation[WAITS] for operation in in_flight()),
        "functions": [frame.f_code.co_name for frame, _ in frames],
        "methods": re.findall(r"\.(\w+)\(", line),
    }
