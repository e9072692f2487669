"""At a clean exit, complete the collectives that nobody has waited for, as gloo does."""

from __future__ import annotations

import atexit
import os
import sys
from functools import cache, partial
from multiprocessing import util

from mpi4py import MPI

from hpcdl.comm.progress import engine, in_flight
from hpcdl.diagnostics.record import NUMBER
from hpcdl.diagnostics.watch import watch
from hpcdl.torch.backend.posted import MessageTask
from hpcdl.torch.backend.progress import Lane, Task

CHECK_S = 0.05
"""How often an exiting rank checks whether the others have left."""


@cache
def finish_at_exit() -> None:
    """Register the hooks. They run before those that MPI's start has registered, which announce the exit."""
    engine.unfinished[__name__] = finish = partial(_finish, os.getpid())  # for the program's own MPI.Finalize
    atexit.register(finish)
    util.Finalize(None, finish, exitpriority=1)  # multiprocessing's forked workers run no exit handlers


@cache  # only the first hook of a multiprocessing worker sees its exception
def _finish(pid: int) -> None:
    failure = error.code if isinstance(error := sys.exc_info()[1], SystemExit) else error
    if failure or hasattr(sys, "last_value") or os.getpid() != pid or MPI.Is_finalized():
        return
    for lane in [each for each in list(in_flight) if isinstance(each, Lane)]:
        while (entry := lane.first()) and not (isinstance(entry, Task) and _is_given_up(entry)):
            lane.wait(entry, CHECK_S)


def _is_given_up(task: Task) -> bool:
    """Return whether it is a message, the program has stopped waiting for it, or a rank has ended without it."""
    has_lost_rank = watch().exits.ended_before(task.lane.health.channel, task.operation[NUMBER], 0)
    return not task.done and bool(isinstance(task, MessageTask) or task.was_awaited or has_lost_rank)
