"""The stall report: who asks all ranks how far they have come, and what it says.

All ranks notice a stall at about the same time. Each passes its request to the first rank of its host, and that one to
the first rank of the communicator that answers, so one rank surveys and none gets more requests than there are hosts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

from hpcdl.diagnostics import client as asking
from hpcdl.diagnostics.client import GONE, NOT_ASKED, SILENT, Client, host_of
from hpcdl.diagnostics.counts import ChannelCounts, name_of
from hpcdl.diagnostics.server import Answer
from hpcdl.utils.listing import format_runs, join_first_few

type Identity = tuple[str, int, int]
"""An operation: its communicator's key, its number, and the run of the plan."""

RANK, HOST, JOB = range(3)
"""Whose request it is: a rank's own, that of a host's ranks, or that of all."""
FRESH_S = 5.0
"""For this long a survey's result also serves the next who ask."""
MOST_LINES, MOST_NAMES = 50, 8


def delegate(client: Client, channel: ChannelCounts, level: int) -> int:
    """Return the rank that is to handle a request at the next level: the first candidate that answers, or this one."""
    peers = channel.peers
    hosts: dict[asking.Host, list[int]] = {}
    for rank, peer in enumerate(peers):
        hosts.setdefault(host_of(peer), []).append(rank)
    if level == RANK:
        candidates = hosts[host_of(peers[channel.rank])][:4]
    else:
        # Spread out, since a whole rack may be down. All hosts have the same candidates, and so choose the same.
        groups = list(hosts.values()) if len(hosts) > 1 else []
        sampled_groups = [ranks for place, ranks in enumerate(groups) if place < 4 or place & (place - 1) == 0]
        candidates = [rank for ranks in sampled_groups for rank in ranks[:2]]
    if channel.rank in candidates:
        del candidates[candidates.index(channel.rank) :]
    answers = client.query_all([peers[rank] for rank in candidates], "member", comm=channel.key)
    responsive = (
        rank for rank, answer in zip(candidates, answers, strict=True) if isinstance(answer, dict) and answer["is"]
    )
    return next(responsive, channel.rank)


class Surveys:
    """The surveys that one process makes, or obtains from another."""

    def __init__(self, client: Client, has_ended: Callable[[int], bool]) -> None:
        self._client, self._has_ended = client, has_ended
        self._locks = {HOST: threading.Lock(), JOB: threading.Lock()}
        self._latest: dict[int, tuple[Identity, float, list[str]]] = {}

    def shared(self, channel: ChannelCounts, identity: Identity, level: int = RANK) -> list[str]:
        """Return the lines of a survey of all ranks, which one rank makes for all that ask at about this time."""
        obtain = partial(self._obtain, channel, identity, level)
        if level == RANK:
            return obtain()
        with self._locks[level]:
            latest = self._latest.get(level)
            if latest is None or latest[0] != identity or time.monotonic() > latest[1] + FRESH_S:
                lines = obtain()
                latest = self._latest[level] = identity, time.monotonic(), lines
            return latest[2]

    def _obtain(self, channel: ChannelCounts, identity: Identity, level: int) -> list[str]:
        if level == JOB:
            return self.query_ranks(channel, range(len(channel.peers)), identity)
        other = delegate(self._client, channel, level)
        if other == channel.rank:
            return self.shared(channel, identity, level + 1)
        wait_s = (3 - level) * asking.DEADLINE_S
        answer = self._client.query(channel.peers[other], "survey", wait_s=wait_s, operation=identity, level=level + 1)
        if isinstance(answer, dict) and "lines" in answer:
            return list(answer["lines"])
        return [f"  {name_of(channel, other)} was to ask all ranks, and has not answered"]

    def query_ranks(self, channel: ChannelCounts, ranks: Sequence[int], identity: Identity) -> list[str]:
        """Ask these ranks how far they have come in an operation; return one line for each different answer."""
        answers = self._client.query_all([channel.peers[rank] for rank in ranks], "state", operation=identity)
        missing: dict[str, list[int]] = {}
        waiting = done = 0
        for rank, answer in zip(ranks, answers, strict=True):
            if isinstance(answer, dict) and answer["came"]:
                waiting, done = waiting + (not answer["done"]), done + answer["done"]
            else:
                missing.setdefault(state_text(answer, self._has_ended(channel.peers[rank].rank)), []).append(rank)
        lines = [f"  {_names(channel, those)} {text}" for text, those in list(missing.items())[:MOST_LINES]]
        if omitted_count := sum(len(those) for those in list(missing.values())[MOST_LINES:]):
            lines.append(f"  {omitted_count} more ranks have not entered it either")
        if not lines:
            lines.append("  all ranks have entered it; its data has not arrived")
        if waiting or done:
            lines.append(f"  of the others {waiting} wait in it, and {done} have completed it")
        return lines


def state_text(answer: Answer | str, has_ended: bool = False) -> str:
    """Describe a rank that has not entered an operation, or has not answered."""
    if isinstance(answer, dict):
        last = answer["last"] and f"; its last is {answer['last']}"
        doing = f"; it is {answer['now']}" if answer["now"] else "; its main thread has ended"
        return f"has not entered it{last}{doing}"
    if has_ended:
        return "has ended its program"
    if answer == GONE:
        return "is gone: it was killed, or exited abruptly"
    if answer == SILENT:
        return "does not answer: it is stopped, its host is down, or one long call in C holds the GIL"
    if answer == NOT_ASKED:
        return "was not asked: too many others took too long"
    return "cannot be reached by a socket: it is gone, its host is down, or a firewall blocks it"


def _names(channel: ChannelCounts, ranks: list[int]) -> str:
    if len(ranks) == 1:
        return name_of(channel, ranks[0])
    spans = format_runs(ranks)
    hosts = list(dict.fromkeys(channel.peers[rank].host for rank in ranks))
    return f"each of ranks {join_first_few(spans, MOST_NAMES)} ({join_first_few(hosts, MOST_NAMES)})"
