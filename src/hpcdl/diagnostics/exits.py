"""Which ranks have ended their program, and which have died without notice.

A rank that ends sends its counts to its NOTIFIED successors on each communicator. A rank that waits checks its nearest
predecessor that has sent none. It takes that one for dead only if a notice would have arrived: it is one of those
successors, connections from that host get through, and the other successors have no notice either.
"""

from __future__ import annotations

from itertools import islice

from hpcdl.diagnostics.client import GONE, Client, Host, host_of
from hpcdl.diagnostics.counts import Counted, has_entered
from hpcdl.diagnostics.server import Answer, Peer

NOTIFIED = 64


def neighbours(channel: Counted, rank: int, direction: int) -> list[int]:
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
        self._successors: dict[str, Peer] = {}
        self._greeted: set[str] = set()
        self._refusals: dict[str, int] = {}

    def follow(self, channel: Counted) -> None:
        """Remember whom to notify. They may still use the communicator after this rank has freed it."""
        for rank in neighbours(channel, channel.rank, 1):
            self._successors[channel.peers[rank].token] = channel.peers[rank]

    def greet(self, channel: Counted) -> None:
        """Contact both neighbours once: that shows each of them that no firewall stands between."""
        size = len(channel.peers)
        pair = {channel.peers[(channel.rank + step) % size].token: (channel.rank + step) % size for step in (-1, 1)}
        new = [channel.peers[rank] for token, rank in pair.items() if token not in self._greeted and size > 1]
        if new:
            self._greeted.update(pair)
            self._client.ask_all(new, "time")

    def announce(self, channels: list[Counted]) -> None:
        """Send this rank's final counts, and the latest notices that it has received, to its successors."""
        mine = {channel.key: (channel.begun, channel.plan_runs()) for channel in channels}
        notices = dict(islice(reversed(self.notices.copy().items()), NOTIFIED)) | {self.rank: mine}
        running = [peer for peer in self._successors.copy().values() if peer.rank not in self.notices]
        self._client.ask_all(running, "left", notices=notices)

    def take(self, notices: dict[str, Answer]) -> None:
        """Keep notices that have arrived."""
        self.notices.update({int(rank): counts for rank, counts in notices.items()})

    def ended_before(self, channel: Counted, number: int, run: int) -> int | None:
        """Return a rank that has ended its program without entering this operation, if there is one."""
        for rank, peer in enumerate(channel.peers if self.notices else ()):
            if counts := self.notices.get(peer.rank, {}).get(channel.key):
                last, runs = counts
                if not has_entered(last, runs.get(str(number)), number, run) and (run == 0 or str(number) in runs):
                    return rank
        return None

    def predecessor(self, channel: Counted) -> int | None:
        """Return the nearest rank before this one that is thought to run, and would notify this one of its end."""
        before = neighbours(channel, channel.rank, -1)
        return next((rank for rank in before if channel.peers[rank].rank not in self.notices), None)

    def has_died(self, channel: Counted, rank: int, answer: Answer | str) -> bool:
        """Does this answer of a predecessor, with the earlier ones, show that it has ended without notice?"""
        peer = channel.peers[rank]
        self._refusals[peer.token] = self._refusals.get(peer.token, 0) + 1 if answer == GONE else 0
        # At the first refusal its notice may still be on its way.
        if self._refusals[peer.token] < 2 or host_of(peer) not in self.callers:
            return False
        others = [channel.peers[each] for each in neighbours(channel, rank, 1) if each != channel.rank]
        for heard in self._client.ask_all(others, "notice", of=peer.rank):
            if isinstance(heard, dict):
                self.take(heard["notices"])
        return peer.rank not in self.notices
