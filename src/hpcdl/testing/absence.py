"""Find the call of hpcdl's in which a rank waits in vain, because another rank has finished the test.

The counts of calls decide that. Time alone never does, since any rank may be slow.
"""

from __future__ import annotations

import json
import sys
import threading
import traceback
from collections.abc import Mapping
from typing import NamedTuple

from hpcdl.diagnostics import watch
from hpcdl.diagnostics.counts import ChannelCounts, Final
from hpcdl.diagnostics.record import ABOUT, NUMBER, RUN, THREAD, WAITS, Operation, copied, describe, in_flight, now
from hpcdl.errors import RankEndedError
from hpcdl.testing.merge import name_ranks
from hpcdl.testing.requirements import is_users

SETTLE_S = 3
"""How long a rank must have been finished, or waiting, to count as such."""
Counts = dict[str, Final | None]
"""By a communicator's key, a finished rank's counts; None while it has a call there that they do not include yet."""


class FutileWait(NamedTuple):
    """A call that cannot complete."""

    operation: Operation
    error: RankEndedError


def final_counts() -> Counts | None:
    """Return how far this rank has come on its communicators, or None while its threads may yet make calls."""
    if _side_threads():
        return None
    if not (watchdog := watch.running()):
        return {}
    uncounted = dict.fromkeys(each[ABOUT].comm for each in in_flight() if not each[NUMBER])
    finals = watchdog.exits.freed | {each.key: each.final() for each in copied(watchdog.channels)}
    return {key: Final(*fields) for key, fields in json.loads(json.dumps(finals)).items()} | uncounted


def fail_futile_wait(finished: Mapping[int, Counts], size: int, test_s: float) -> FutileWait | None:
    """Find a call of the last `test_s` seconds that needs a finished rank, and let it raise. `size` is the job's."""
    watchdog = watch.running()
    channels = {each.key: each for each in copied(watchdog.channels)} if watchdog else {}
    side_threads = _side_threads()  # such a thread may be listening for a later test
    for operation in in_flight():
        waited_s = (now() - operation[WAITS]) / 1e9 if operation[WAITS] else 0
        if not SETTLE_S < waited_s < test_s or operation[THREAD] in side_threads:
            continue
        if channel := channels.get(operation[ABOUT].comm):
            if error := _fail_on_channel(operation, channel, finished):
                return FutileWait(operation, error)
        else:  # the members are unknown, but too few ranks may be left
            absent = sorted(rank for rank, counts in finished.items() if "" not in counts)
            if operation[ABOUT].size > size - len(absent):
                return FutileWait(operation, _error(absent, operation))
    return None


def _fail_on_channel(
    operation: Operation, channel: ChannelCounts, finished: Mapping[int, Counts]
) -> RankEndedError | None:
    """If the counts prove the operation futile, set the error that its waits raise on any thread, and return it."""
    all_finals = (finished.get(peer.rank, {}).get(channel.key) for peer in channel.peers)
    finals = {rank: final for rank, final in enumerate(all_finals) if final}
    for message in copied(channel.messages):
        peers = sorted({*message.ranks} - {channel.rank})
        is_lost = all(rank in finals and not message.is_in_transit(channel, rank, finals[rank]) for rank in peers)
        if message.operation is operation and peers and is_lost:
            message.error = error = _error([channel.peers[rank].rank for rank in peers], operation)
            return error
    absent = [rank for rank, final in finals.items() if final.misses(operation[NUMBER], operation[RUN])]
    if not absent:
        return None
    channel.verdict = error = _error([channel.peers[rank].rank for rank in absent], operation)
    return error


def _error(ranks: list[int], operation: Operation) -> RankEndedError:
    subject = f"{name_ranks(ranks).lower()} {'have' if len(ranks) > 1 else 'has'}"
    return RankEndedError(
        f"{subject} finished the test, and will not enter {describe(operation)}: all ranks must make the same calls"
    )


def _side_threads() -> set[int | None]:
    """Return the threads, except the main one, that run the user's code or that Python would wait for at its exit."""
    frames = sys._current_frames()
    idents = set()
    for thread in threading.enumerate():
        stack = traceback.walk_stack(frames[thread.ident]) if thread.ident in frames else ()
        if not thread.daemon or any(is_users(frame.f_code.co_filename) for frame, _ in stack):
            idents.add(thread.ident)
    return idents - {threading.main_thread().ident}
