"""The kernel's shortcut for a call whose plan is cached: what `bind`, `start_check` and `begin` do, but faster.

    shortcut(port, cache, collective, x, op, algorithm, out, root, patience_ns, counts=None)

returns None, having done nothing, unless the arrays are contiguous, the cache has a plan with a `shortcut` for their
signature, and any spare scratch suffices. If the plan `keeps_order`, x and out may also have the same permuted axes.
An x that is only read may be read-only or a NumPy scalar, and `op` may be one of mpi4py's constants.
Otherwise it starts the call, as a blocking one if `patience_ns` > 0.
If a blocking call has ended, it returns `COMPLETED`, or the slice of the flat x that is the result of an in-place
reduce-scatter. Otherwise it returns a `PendingCall`.

    shortcut_check(port, prepared, patience_ns)
    shortcut_plan((port, work, buffers, tag, guard), about, number, run, patience_ns)

do the same for a blocking call without arrays, and for a run of a persistent plan, unless the `guard` of its
`Binding` shows that an array may have moved. The kernel holds on to the plans of recent calls until
`forget_shortcuts()`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

import numpy as np

from hpcdl import kernel
from hpcdl.arrays.host import NUMPY_NAMES
from hpcdl.arrays.torch import PLAIN_TENSORS
from hpcdl.comm.start_and_wait import new_scratch
from hpcdl.diagnostics import record
from hpcdl.runtime.native import MPI_OPS

COMPLETED = True
type PendingCall = tuple[Any, ...]
"""A call that a shortcut has started: its plan, its buffers, its entry in the flight recorder, and the port's call."""


def _load_shortcuts() -> tuple[Callable[..., Any], ...]:
    """Configure the kernel's shortcuts, and return their four functions. The Python twin has stubs that return None."""
    if not kernel.NATIVE:
        return (lambda *_: None,) * 4
    native = import_module("hpcdl.kernel._native")
    types = np.ndarray, np.generic, NUMPY_NAMES, MPI_OPS, PLAIN_TENSORS
    native.configure_shortcut(*types, record, record.readers, sys._getframe, new_scratch)
    record.other_records.append(native.remembered)
    return native.shortcut, native.shortcut_check, native.shortcut_plan, native.forget_shortcuts


shortcut, shortcut_check, shortcut_plan, forget_shortcuts = _load_shortcuts()
