"""A barrier that tells who has not come.

A failed one leaves messages behind, which MPI may deliver even to a later communicator. So each carries a number.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
from mpi4py import MPI
from torch import distributed as dist

from hpcdl.comm.backoff import Backoff
from hpcdl.comm.pending import keep_alive
from hpcdl.diagnostics import watch
from hpcdl.diagnostics.messages import PendingMessage
from hpcdl.diagnostics.record import ENDED, About, begin, now
from hpcdl.errors import RankEndedError
from hpcdl.kernel.instructions import PLAIN_TAG
from hpcdl.torch.backend.group_base import GroupBase

ARRIVAL_TAG, VERDICT_TAG = PLAIN_TAG + 2, PLAIN_TAG + 3
TEXT_BYTES = 1024
GRACE_S = 10.0
"""How long after the timeout rank 0's verdict may come: it first asks what the missing do."""


def barrier(process_group: Any, timeout: timedelta | None, wait_all_ranks: bool) -> None:
    """Each rank reports to rank 0, which answers whether all have arrived. Raise on all ranks if not."""
    group: Any = process_group or dist.group.WORLD
    if not issubclass(type(group), GroupBase):
        raise ValueError(
            f"monitored_barrier requires a process group of the backend hpcdl, got {group!r}; for gloo use "
            "torch.distributed.monitored_barrier"
        )
    timeout_s = group.timeout_s if timeout is None else timeout.total_seconds()
    if not timeout_s > 0:
        raise ValueError(f"timeout must be positive, got {timeout}")
    if group.health.broken:
        raise dist.DistBackendError(group.health.broken)
    group.monitored += 1
    group.barrier_messages = [each for each in group.barrier_messages if not all(map(MPI.Request.Test, each[1]))]
    verdict = _collect(group, timeout_s, wait_all_ranks) if group.channel.rank == 0 else _report(group, timeout_s)
    if verdict:
        group.health.has_stray_messages = True
        raise dist.DistBackendError(verdict)


def _collect(group: Any, timeout_s: float, wait_all_ranks: bool) -> str:
    wire, size, number = group.channel.wire, group.channel.size, group.monitored
    words = np.zeros(size, np.int64)
    waiting = {rank: wire.Irecv(words[rank : rank + 1], rank, ARRIVAL_TAG) for rank in range(1, size)}

    def have_all_arrived() -> bool:
        for rank, request in list(waiting.items()):
            if request.Test():
                if not 0 <= int(words[rank]) - number < 1 << 30:  # of an earlier barrier, or of an earlier group
                    waiting[rank] = wire.Irecv(words[rank : rank + 1], rank, ARRIVAL_TAG)
                else:
                    del waiting[rank]
        return not waiting

    is_complete, verdict = True, ""
    try:
        is_complete = _wait_for(group, waiting, have_all_arrived, timeout_s)
    except RankEndedError as error:
        verdict = str(error)
    finally:
        _cancel(waiting.values())
    if not is_complete:
        missing = list(waiting) if wait_all_ranks else list(waiting)[:1]
        activities = watch.watch().activity_lines(group.channel, missing)
        which = "ranks" if len(missing) > 1 else "rank"
        verdict = f"{which} {', '.join(map(str, missing))} did not enter monitored_barrier within {timeout_s:g} s:\n"
        verdict += "\n".join(activities)
    answer = np.zeros(8 + TEXT_BYTES, np.uint8)
    answer[:8].view(np.int64)[0] = number
    text = np.frombuffer(verdict.encode()[:TEXT_BYTES], np.uint8)
    answer[8 : 8 + len(text)] = text
    requests = [keep_alive(wire.Isend(answer, rank, VERDICT_TAG)) for rank in range(1, size) if not group.absent(rank)]
    # A rank that comes late is told so then.
    group.barrier_messages.append((answer, requests))
    _wait(lambda: all(map(MPI.Request.Test, requests)), 0.0 if verdict else timeout_s)
    return verdict


def _report(group: Any, timeout_s: float) -> str:
    if absent := group.absent(0):
        return f"{absent}, so monitored_barrier cannot complete{_other_absences(group)}"
    wire, number = group.channel.wire, group.monitored
    word = np.array([number])
    answer = np.zeros(8 + TEXT_BYTES, np.uint8)
    sent = keep_alive(wire.Isend(word, 0, ARRIVAL_TAG))
    group.barrier_messages.append((word, [sent]))
    request = [wire.Irecv(answer, 0, VERDICT_TAG)]

    def answered() -> bool:
        while request[0].Test():
            if answer[:8].view(np.int64)[0] == number:
                return True
            request[0] = wire.Irecv(answer, 0, VERDICT_TAG)
        return False

    try:
        if _wait_for(group, [0], answered, timeout_s + GRACE_S):
            return bytes(answer[8:]).rstrip(b"\0").decode(errors="replace")
    except RankEndedError as error:
        raise RankEndedError(f"{error}{_other_absences(group)}") from None
    finally:
        _cancel(request)
    activities = "\n".join(watch.watch().activity_lines(group.channel, [0]))
    return f"rank 0 did not answer in monitored_barrier within {timeout_s:g} s, and {GRACE_S:g} s more:\n{activities}"


def _other_absences(group: Any) -> str:
    """Name up to 8 ranks that have also ended. Rank 0 may have left because of them, with its verdict undelivered."""
    ended = [*filter(None, map(group.absent, range(1, group.channel.size)))]
    return "".join(f"; {each}" for each in ended[:8])


def _cancel(receives: Iterable[MPI.Request]) -> None:
    """Cancel the receives that are still pending, before their buffers are freed."""
    for request in filter(None, receives):
        with suppress(MPI.Exception):  # the sender has died
            request.Cancel()
            request.Wait()


def _wait_for(group: Any, ranks: Collection[int], is_done: Callable[[], bool], limit_s: float) -> bool:
    """Like `_wait`, but raise RankEndedError if a rank that is still among `ranks` has left."""
    operation = begin(About("monitored_barrier", group.channel.key), 0, 0, None)
    pending = {rank: PendingMessage(operation, group.channel, [rank], is_send=False) for rank in ranks}

    def checked() -> bool:
        if is_done():
            return True
        for rank in [*pending]:
            if rank not in ranks:
                del pending[rank]
            elif error := pending[rank].error:
                raise error
        return False

    try:
        return _wait(checked, limit_s)
    finally:
        operation[ENDED] = now()


def _wait(is_done: Callable[[], bool], limit_s: float) -> bool:
    backoff = Backoff()
    deadline = time.monotonic() + limit_s
    while not is_done():
        if time.monotonic() > deadline:
            return False
        backoff.pause()
    return True
