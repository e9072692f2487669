"""At an exit without an exception, complete the collectives that nobody has waited for, as gloo does."""

from __future__ import annotations

import atexit
import os
from functools import cache, partial
from multiprocessing import util

from mpi4py import MPI

from hpcdl.comm.progress import engine, in_flight
from hpcdl.diagnostics.job_abort import has_failed
from hpcdl.diagnostics.record import NUMBER
from hpcdl.diagnostics.watch import watch
from hpcdl.torch.backend.p2p_work import MessageTask
from hpcdl.torch.backend.progress import Callback, Lane, Task

CHECK_S, PATIENCE_S = 0.5, 30.0
"""How often an exiting rank checks on the others, and how long it waits without progress: it may have failed unseen."""


@cache
def finish_at_exit() -> None:
    """Register the hooks. They run before those that MPI's start has registered, which announce the exit."""
    engine.unfinished[__name__] = finish = partial(_finish, os.getpid())  # for the program's own MPI.Finalize
    atexit.register(finish)
    util.Finalize(None, finish, exitpriority=1)  # multiprocessing's forked workers run no exit handlers


@cache  # only the first hook of a multiprocessing worker sees its exception
def _finish(pid: int) -> None:
    if has_failed() or os.getpid() != pid or MPI.Is_finalized():
        return
    for lane in [each for each in list(in_flight) if isinstance(each, Lane)]:
        idle_s = 0.0
        while idle_s < PATIENCE_S and (entry := lane.first()) and not _is_given_up(entry, idle_s):
            moves_before = lane.moves
            idle_s = 0.0 if lane.wait(entry, CHECK_S) or lane.moves != moves_before else idle_s + CHECK_S


def _is_given_up(entry: Task | Callback, idle_s: float) -> bool:
    """Return whether it is a message, the program has stopped waiting for it, or a rank will never enter it."""
    if entry.done or isinstance(entry, Callback):
        return False
    is_futile = idle_s > 0 and watch().is_futile(entry.lane.health.channel, entry.operation[NUMBER])
    return isinstance(entry, MessageTask) or entry.was_awaited or is_futile
