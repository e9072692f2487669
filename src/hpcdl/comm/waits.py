"""Blocking mpi4py calls that the watchdog sees: hpcdl makes none without one of these.

    values = watched(comm).allgather(value)
    with waiting(comm, "Bcast"):
        comm.Bcast(array)
    with waiting_for(comm, [0], "a server"):
        comm.Recv(array, 0)

Collectives are recorded and counted, so all ranks must make them in the watched form.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from types import FrameType
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.diagnostics.counts import ChannelCounts
    from hpcdl.diagnostics.peers import PeerWait
    from hpcdl.diagnostics.server import Peer


COLLECTIVES = ("allgather", "allreduce", "alltoall", "bcast", "gather", "scatter", "barrier", "Barrier")
CONSTRUCTORS = ("Dup", "Split", "Split_type")
LONG_WAITS = ("allgather", "barrier", "Barrier")
"""The calls in which ranks may wait long for one that works alone, as on a checkpoint."""
_SKIPPED_MODULES = (
    __name__,
    "hpcdl.comm.errors",
    "hpcdl.torch.checkpoint.pending",
    "hpcdl.train.ranks.group",
    "contextlib",
)


def watched[Comm: "MPI.Comm"](comm: Comm) -> Comm:
    """Return the same communicator with its `COLLECTIVES` and `CONSTRUCTORS` watched, also on what those return."""
    from mpi4py import MPI

    return cast(Comm, _watched_class()(comm)) if type(comm) is MPI.Intracomm else comm


@contextmanager
def waiting(comm: MPI.Comm, call: str, *, collective: bool = True, has_data: bool = True) -> Iterator[bool]:
    """Have the watchdog report a stall in this block, and which ranks are missing.

    If it is not `collective`, as for a message, a watched collective must follow. Yield False if no rank `has_data`, so
    that the call can be skipped.
    """
    from hpcdl.comm.absence import require_members, require_ranks
    from hpcdl.comm.pending import keep_alive
    from hpcdl.comm.start_and_wait import Message
    from hpcdl.diagnostics import job_abort, record, watch

    if comm.size == 1:
        yield True
        return
    counts = counts_of(comm)
    number = counts.last_number + 1
    if counts.key:
        require_members(counts, number, 0, call)
    else:
        watch.watch()  # no channel has started it yet
        require_ranks(comm, range(comm.size), call)
    if collective:
        counts.last_number = number
    about = record.About(f"{call} in {_caller_name()}", counts.key, size=comm.size if call in LONG_WAITS else 0)
    operation = record.begin(about, number, 0, None)
    try:
        # A blocking call spins, and cannot raise the error about a lost rank. So the ranks meet before it.
        senders = array("i", [1])
        if collective and (call in LONG_WAITS or job_abort.may_raise_in_waits()):
            local_has_data = array("i", [has_data])
            request = keep_alive(comm.Iallreduce(local_has_data, senders), local_has_data, senders)
            Message(request, counts.check_errors, is_transfer=False).Wait()
        yield senders[0] > 0
    finally:
        operation[record.ENDED] = record.now()


@contextmanager
def waiting_for(comm: MPI.Comm, ranks: Sequence[int], description: str) -> Iterator[PeerWait]:
    """Have the watchdog report a stall in a wait for messages from `ranks`. The wait is not counted."""
    from hpcdl.diagnostics import peers, watch

    wait = peers.PeerWait(counts_of(comm), ranks, description)
    if comm.size > 1:
        watch.watch()
    peers.waits.add(wait)
    try:
        yield wait
    finally:
        peers.waits.discard(wait)


def counts_of(comm: MPI.Comm) -> ChannelCounts:
    """Return the count of a communicator's watched calls, which is freed with it."""
    from hpcdl.diagnostics.counts import ChannelCounts

    counts = cast("ChannelCounts | None", comm.Get_attr(_keyval()))
    if counts is None:
        counts = ChannelCounts()
        counts.key, counts.rank = "", comm.rank
        comm.Set_attr(_keyval(), counts)
    return counts


def identify(counts: ChannelCounts, key: str, peers: Sequence[Peer]) -> None:
    """Let the watchdog query the other ranks about these calls. Until then it can only report that this one waits."""
    from hpcdl.diagnostics import watch

    if not counts.key and len(peers) > 1:
        counts.peers, counts.key = peers, key
        watch.follow(counts)


@cache
def _keyval() -> int:
    from mpi4py import MPI

    return MPI.Comm.Create_keyval()


def _caller_name() -> str:
    """Return the name of the nearest public function that waits, such as save_checkpoint."""
    frame: FrameType = sys._getframe(1)
    while frame.f_back and (frame.f_globals.get("__name__") in _SKIPPED_MODULES or frame.f_code.co_name[0] in "_<"):
        frame = frame.f_back
    return frame.f_code.co_name


@cache
def _watched_class() -> type[Any]:
    """Create the watched subclass of Intracomm; on first use, as importing mpi4py starts MPI."""
    from mpi4py import MPI

    def method(name: str) -> Callable[..., Any]:
        unwatched = getattr(MPI.Intracomm, name)

        def call(self: MPI.Intracomm, *arguments: Any, **keywords: Any) -> Any:
            with waiting(self, name):
                result = unwatched(self, *arguments, **keywords)
            return _watch_derived(result, self) if name in CONSTRUCTORS and result else result

        return call

    def allgather(self: MPI.Intracomm, sendobj: object) -> list[Any]:
        # Most of these calls gather errors, and there are none.
        with waiting(self, "allgather", has_data=sendobj is not None) as is_needed:
            return MPI.Intracomm.allgather(self, sendobj) if is_needed else [None] * self.size

    methods = {name: method(name) for name in COLLECTIVES + CONSTRUCTORS}
    return type("Watched", (MPI.Intracomm,), methods | {"allgather": allgather})


def _watch_derived(comm: MPI.Intracomm, parent: MPI.Intracomm) -> MPI.Intracomm:
    """Return a new communicator watched, with its peers taken from its parent's."""
    if (parent_counts := counts_of(parent)).key:
        group = comm.Get_group()
        parent_group = parent.Get_group()
        ranks = group.Translate_ranks(None, parent_group)
        group.Free()
        parent_group.Free()
        identify(
            counts_of(comm),
            f"{parent_counts.key}/{parent_counts.last_number}.{ranks[0]}",
            [parent_counts.peers[rank] for rank in ranks],
        )
    return watched(comm)
