"""Which ranks have ended their program, and which have died without notice.

A rank that ends sends its counts to its NOTIFIED successors on each communicator. A rank that waits checks its nearest
predecessor that has sent none. It takes that one for dead only if a notice would have arrived: it is one of those
successors, connections from that host get through, and the other successors have no notice either.

Where no MPI launcher ends the job, each rank also holds a lifeline to those predecessors, and so need not wait to learn
of a death. In a larger job the ranks pass that news on, and that of the first rank to end: see `Exits._spread`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice

from hpcdl import settings
from hpcdl.diagnostics.client import GONE, Client, Host, host_of
from hpcdl.diagnostics.counts import ChannelCounts, Final, name_of
from hpcdl.diagnostics.job_abort import ends_job
from hpcdl.diagnostics.lifelines import Lifelines
from hpcdl.diagnostics.server import Answer, Peer

NOTIFIED = 64
MOST_SPREAD = 8
"""A rank passes on this many deaths: when a launcher kills all ranks, nobody needs to learn of each."""
FREED = 100
"""The counts of this many freed communicators are kept, the latest."""
ENDED_PROGRAM, DESTROYED = "has ended its program", "has destroyed the process group"
DIED = "is gone (killed, or exited abruptly)"

end_listeners: list[Callable[[Exits], None]] = []
"""These are called whenever there is news of a rank's end, on any thread."""


def neighbours(channel: ChannelCounts, rank: int, direction: int) -> list[int]:
    """Return up to NOTIFIED ranks after (1) or before (-1) this one, round the circle, the nearest first."""
    size = len(channel.peers)
    return [(rank + direction * step) % size for step in range(1, min(size, NOTIFIED + 1))]


class Exits:
    """What one process knows of the others' ends."""

    def __init__(self, rank: int, client: Client) -> None:
        self.rank, self._client = rank, client
        self.notices: dict[int, Answer] = {}
        """By rank of the job: the final counts of those that have ended, by communicator."""
        self.callers: set[Host] = {client.host}
        """The hosts from which a connection has reached this process."""
        self.freed: dict[str, Final] = {}
        """This rank's final counts on the communicators that it has freed. Other ranks may still wait on them."""
        self.is_exiting = False
        self.lost: set[int] = set()
        """The ranks of the job that are known to have died."""
        self.disconnected: set[int] = set()
        """Those whose lifeline has closed. Unless they have sent a notice, it is unknown how far they have come."""
        self.any_absent = False
        """Whether any rank is known to have ended. While none is, a call needs to test nothing else."""
        self.lifelines = Lifelines(client, self._on_disconnection)
        self._world: ChannelCounts | None = None
        self.suspects = False
        """Set when a rank has refused its first connection, so that the second follows soon."""
        self._successors: dict[str, Peer] = {}
        self._greeted: set[str] = set()
        self._refusals: dict[str, int] = {}
        self._news = threading.Lock()

    def follow(self, channel: ChannelCounts) -> None:
        """Remember whom to notify. They may still use the communicator after this rank has freed it."""
        for rank in neighbours(channel, channel.rank, 1):
            self._successors[channel.peers[rank].token] = channel.peers[rank]

    def retire(self, key: str, final: Final) -> None:
        """Keep this rank's counts on a communicator that it frees."""
        self.freed.setdefault(key, final)
        for oldest in [*self.freed][:-FREED]:
            self.freed.pop(oldest, None)

    def hold_lifelines(self, world: ChannelCounts) -> None:
        """Connect to this rank's predecessors among all ranks of the job."""
        self._world = world
        self.lifelines.connect([world.peers[rank] for rank in neighbours(world, world.rank, -1)])

    def _on_disconnection(self, peers: list[Peer]) -> None:
        """Note that these processes have ended."""
        self.take({str(peer.rank): None for peer in peers})

    def _spread(self, ended: int) -> None:
        """Tell the ranks at the distances 1, 2, 4, ... after this one that a rank has ended, as far round as that rank.

        Each does the same once, so all n learn of it by fewer than n log2(n) messages, most of them in several ways.
        """
        all_peers = self._world.peers if self._world else ()
        if (size := len(all_peers)) > NOTIFIED + 1:
            steps = [1 << bit for bit in reversed(range(((ended - self.rank - 1) % size).bit_length()))]
            ranks = {*self.notices, *self.disconnected}
            peers = [all_peers[rank] for step in steps if (rank := (self.rank + step) % size) not in ranks]
            self._client.query_all(peers, "left", notices={ended: self.notices.get(ended)})

    def note_ends(self, *, lost: Iterable[int] = ()) -> None:
        """Add ranks of the job to those that are known to have died, and update `any_absent`."""
        self.lost.update(lost)
        if self.notices or self.lost or self.disconnected:
            self.any_absent = True
            for listener in end_listeners:
                listener(self)

    def greet(self, channel: ChannelCounts) -> None:
        """Contact both neighbours once, which shows them that no firewall stands between."""
        size = len(channel.peers)
        ranks = {(channel.rank + step) % size for step in (-1, 1)} - {channel.rank}
        if new := [channel.peers[rank] for rank in ranks if channel.peers[rank].token not in self._greeted]:
            self._greeted.update(peer.token for peer in new)
            self._client.query_all(new, "time")

    def announce(self, channels: list[ChannelCounts]) -> None:
        """Send this rank's final counts, and the latest notices that it has received, to its successors."""
        final_counts = {channel.key: channel.final() for channel in channels} | self.freed
        notices = dict(islice(reversed(self.notices.copy().items()), NOTIFIED)) | {self.rank: final_counts}
        self._client.query_all(self.running_successors(), "left", notices=notices)

    def running_successors(self) -> list[Peer]:
        """Return this rank's successors on all communicators, except those that have announced their exit."""
        return [peer for peer in self._successors.copy().values() if peer.rank not in self.notices]

    def running_successor(self) -> Peer | None:
        """Return the next rank round the circle, of those that this one knows, unless it has ended too."""
        peers = sorted(self._successors.copy().values(), key=lambda peer: (peer.rank < self.rank, peer.rank))
        return peers[0] if peers and peers[0].rank not in self.notices else None

    def until_all_exit(self, channel: ChannelCounts) -> Iterator[None]:
        """Note that this rank is about to exit, and yield for as long as another may still be at work."""
        self.is_exiting = True
        for rank in neighbours(channel, channel.rank, 1):
            while (answer := self._client.query(channel.peers[rank], "exiting", wait_s=0.2)) != GONE:
                if isinstance(answer, dict) and answer["is"]:
                    break
                yield
        while len(channel.peers) > NOTIFIED + 1:  # too many to ask
            yield

    def absent(self, channel: ChannelCounts, ranks: Iterable[int]) -> str:
        """Say which of these ranks is known to have ended or died; return an empty string if none is."""
        if not self.any_absent:
            return ""
        for rank in ranks:
            of_job = channel.peers[rank].rank
            if of_job in self.notices:
                return f"{name_of(channel, rank)} {ENDED_PROGRAM}"
            if of_job in self.lost or of_job in self.disconnected:
                return f"{name_of(channel, rank)} {DIED}"
        return ""

    def absent_member(self, channel: ChannelCounts) -> str:
        """Say which member's end keeps a new collective from completing; return an empty string if none does."""
        # Without the check, a rank may complete a call and exit before another has entered it.
        if ends_job() or not (self.lost or settings.CHECK):
            return ""
        return self.absent(channel, range(len(channel.peers)))

    def take(self, notices: Mapping[str, Answer | None]) -> None:
        """Keep notices that have arrived, and pass on what is news. None stands for a lifeline that has closed."""
        news = []
        with self._news:
            for rank, counts in ((int(rank), counts) for rank, counts in notices.items()):
                if counts is not None:
                    news += [] if self.notices else [rank]
                    self.notices[rank] = counts
                elif rank not in self.disconnected:
                    is_death = rank not in self.notices and len(self.disconnected - {*self.notices}) < MOST_SPREAD
                    news += [rank] if is_death else []
                    self.disconnected.add(rank)
            self.note_ends()
        for rank in news:
            self._spread(rank)

    def inquire(self, channel: ChannelCounts, rank: int) -> Answer | str:
        """Ask a rank how far it has come on the communicator."""
        return self._client.query(channel.peers[rank], "order", comm=channel.key)

    def final_counts(self, channel: ChannelCounts, rank: int, answer: Answer | str = "") -> Final | None:
        """Return a rank's final counts if its notice, or its answer to `inquire`, says that it has left."""
        counts = self.notices.get(channel.peers[rank].rank, {}).get(channel.key)
        counts = counts or (isinstance(answer, dict) and answer.get("final"))
        return Final(*counts) if counts else None

    def ended_before(self, channel: ChannelCounts, number: int, run: int) -> tuple[int, Final] | None:
        """Return a rank that has ended its program without entering this operation, and its counts; or None."""
        for rank in range(len(channel.peers) if self.notices else 0):
            if (final := self.final_counts(channel, rank)) and final.misses(number, run):
                return rank, final
        return None

    def predecessors(self, channel: ChannelCounts) -> list[int]:
        """Return the ranks that are thought to run, and would notify this one of their end; the nearest first."""
        return [rank for rank in neighbours(channel, channel.rank, -1) if channel.peers[rank].rank not in self.notices]

    def has_died(self, channel: ChannelCounts, rank: int, answer: Answer | str) -> bool:
        """Does this answer of a predecessor, with the earlier ones, show that it has ended without notice?"""
        peer = channel.peers[rank]
        self._refusals[peer.token] = self._refusals.get(peer.token, 0) + 1 if answer == GONE else 0
        self.suspects |= self._refusals[peer.token] == 1
        # At the first refusal its notice may still be on its way.
        is_refusing = self._refusals[peer.token] >= 2 and host_of(peer) in self.callers
        if not is_refusing and peer.rank not in self.disconnected:
            return False
        witnesses = [channel.peers[each] for each in neighbours(channel, rank, 1) if each != channel.rank]
        for heard in self._client.query_all(witnesses, "notice", of=peer.rank):
            if isinstance(heard, dict):
                self.take(heard["notices"])
        if has_died := peer.rank not in self.notices:
            self.note_ends(lost=[peer.rank])
        return has_died
