"""The rounds of a schedule on a clock: when does each rank finish, on given links, if some are late or slow?

What the clock takes for granted:

- A rank begins a round when its last one has ended, and sends and receives at once, each over a port of its own.
- A port serves one message at a time, in the order of the round's steps. A message begins when both its ends have come
  to it, as a synchronous send does, and holds both ports for alpha + bytes * beta.
- The ranks of a node share one link to the other nodes, full duplex. Its messages queue for it, first come first
  served; a message holds it for bytes * beta, so that another's alpha may pass meanwhile.
- A round has ended when its last message has; then the rank adds what it received, gamma a byte.

So the clock says what the closed forms of `cost.py` say where all ranks do the same at the same time. Where they do not
it says less: a chain is as long as it is, not as long as each of its rounds at its worst.

Times may be of any kind of number: with fractions the answer is exact.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import lcm
from random import Random
from typing import NamedTuple

from ..play import proved
from ..schedule import Function, Reduce, ScheduleError, Send, power_of_two
from ..whole import Schedule, schedule
from .cost import Link

MOST_MESSAGES = 1_000_000
"""More of them are not played: these take about 15 s and 0.7 GB."""


class TooManyMessages(ValueError):
    """More than MOST_MESSAGES would have to be played."""


class Trouble(NamedTuple):
    """What sets some ranks or links apart."""

    late: tuple[tuple[int, float], ...] = ()
    """Ranks, and by how many seconds they begin late."""
    slow: tuple[tuple[int, float], ...] = ()
    """Ranks, and how many times as long their messages and sums take."""
    links: tuple[tuple[int, int, float], ...] = ()
    """Two ranks, and how many times as long a message between them takes, either way."""
    jitter: float = 0
    """Each message's alpha is longer by a random share, exponentially distributed, of this mean."""
    seed: int = 0


CALM = Trouble()


@dataclass(slots=True)
class _Message:
    """The n-th from one rank to another."""

    source: int
    target: int
    elements: int = 0
    order: tuple[int, int, int] = (0, 0, 0)
    """Who goes first where several come at the same time: the first of a round, and no node ahead of others."""
    across: tuple[int, int] | None = None
    """The nodes that it leaves and enters."""
    factor: float = 1
    delay: float = 0


@dataclass(slots=True)
class _Round:
    """Its messages, in the order in which they are served, and the elements that are added at its end."""

    sends: list[_Message] = field(default_factory=list)
    receives: list[_Message] = field(default_factory=list)
    added: int = 0


class Clock:
    """A schedule, ready to be played at any number of bytes on any links.

    ValueError for trouble with a rank that is not there; TooManyMessages, which is one, where it would take too long.
    """

    def __init__(self, schedule: Schedule, trouble: Trouble = CALM) -> None:
        self.schedule, self.trouble = schedule, trouble
        named = {rank for rank, _ in (*trouble.late, *trouble.slow)} | {r for a, b, _ in trouble.links for r in (a, b)}
        if strangers := named - set(schedule.group):
            raise ValueError(f"trouble is told of the ranks {sorted(strangers)}, which are not among {schedule.group}")
        proved(schedule.algorithm, schedule.size, schedule.collective)
        if not schedule.algorithm.own:
            self._refuse(schedule.size * schedule.algorithm.cost(schedule.size, 1).messages)
        self._rounds = self._build()

    def time(self, nbytes: float, inside: Link, between: Link | None = None) -> float:
        """Seconds until the last rank has finished, for nbytes on each; between nodes the links are as inside."""
        return max(self.ends(nbytes, inside, between).values())

    def ends(self, nbytes: float, inside: Link, between: Link | None = None) -> dict[int, float]:
        """When each rank finishes."""
        whole, each = self.schedule, nbytes / max(1, self.schedule.n)
        slow, late = dict(self.trouble.slow), dict(self.trouble.late)
        out: dict[int, float] = {rank: late.get(rank, 0) for rank in whole.group}
        into, at = dict(out), dict.fromkeys(out, -1)
        leaving, entering = [[0.0] * len(whole.nodes or ()) for _ in range(2)]
        left: dict[int, list[list[_Message]]] = {}
        """Of each rank's round, what is still to be sent and to be received, the next one last."""
        met: set[int] = set()
        ready: list[tuple[float, tuple[int, int, int], int, _Message]] = []

        def meet(messages: list[_Message]) -> None:
            """One end has come to the next of these."""
            if messages and (key := id(message := messages[-1])) not in met:
                met.add(key)
            elif messages:
                heappush(ready, (max(out[message.source], into[message.target]), message.order, key, message))

        def begin_round(rank: int) -> None:
            at[rank] += 1
            if at[rank] < len(self._rounds[rank]):
                mine = self._rounds[rank][at[rank]]
                left[rank] = [mine.sends[::-1], mine.receives[::-1]]
                for messages in left[rank]:
                    meet(messages)

        for rank in whole.group:
            begin_round(rank)
        while ready:
            begin, _, _, message = heappop(ready)
            link = inside if message.across is None else between or inside
            transfer = message.elements * each * link.beta * message.factor
            if message.across is not None:
                out_of, into_it = message.across
                begin = max(begin, leaving[out_of], entering[into_it])
                leaving[out_of] = entering[into_it] = begin + transfer
            end = begin + link.alpha * (1 + message.delay) * message.factor + transfer
            out[message.source] = into[message.target] = end
            for side, rank in enumerate((message.source, message.target)):
                left[rank][side].pop()
                meet(left[rank][side])
                if not any(left[rank]):
                    added = self._rounds[rank][at[rank]].added * each * inside.gamma * slow.get(rank, 1)
                    out[rank] = into[rank] = max(out[rank], into[rank]) + added
                    begin_round(rank)
        for rank, rounds in self._rounds.items():
            if at[rank] < len(rounds):
                raise ScheduleError(f"{whole}: rank {rank} is stuck in its round {at[rank] + 1}")
        return {rank: max(out[rank], into[rank]) for rank in whole.group}

    def _refuse(self, messages: int) -> None:
        if messages > MOST_MESSAGES:
            raise TooManyMessages(
                f"{self.schedule.algorithm.name} on {self.schedule.size} ranks is {messages:,} messages, and no more "
                f"than {MOST_MESSAGES:,} are played"
            )

    def _build(self) -> dict[int, list[_Round]]:
        """The rounds of every rank; what is sent and received is matched in order."""
        whole, trouble = self.schedule, self.trouble
        node = {rank: number for number, ranks in enumerate(whole.nodes or ()) for rank in ranks}
        member = {rank: number for ranks in whole.nodes or () for number, rank in enumerate(ranks)}
        slow, random = dict(trouble.slow), Random(trouble.seed)
        links = {frozenset(ends): factor for *ends, factor in trouble.links}
        between: defaultdict[tuple[int, int], list[_Message]] = defaultdict(list)
        """All messages from one rank to another, made by whichever of them comes first."""
        counts: defaultdict[tuple[int, int, bool], int] = defaultdict(int)
        every: dict[int, list[_Round]] = {}
        for rank in whole.group:
            every[rank] = rounds = []
            for steps in whole.rounds(rank):
                mine = _Round()
                for step in (step for step in steps if step.span.size):
                    sends, elements = isinstance(step, Send), step.span.size
                    pair = (rank, step.peer) if sends else (step.peer, rank)
                    end = (*pair, sends)
                    number, counts[end] = counts[end], counts[end] + 1
                    if number == len(between[pair]):
                        between[pair].append(_Message(*pair))
                    message = between[pair][number]
                    if not sends:
                        mine.receives.append(message)
                        mine.added += elements if isinstance(step, Reduce) else 0
                        continue
                    mine.sends.append(message)
                    message.elements, message.order = elements, (len(mine.sends), member.get(rank, 0), rank)
                    if node and node[rank] != node[step.peer]:
                        message.across = node[rank], node[step.peer]
                    message.factor = max(*(slow.get(end, 1) for end in pair), links.get(frozenset(pair), 1))
                    message.delay = trouble.jitter * random.expovariate(1) if trouble.jitter else 0
                if mine.sends or mine.receives:
                    rounds.append(mine)
            self._refuse(sum(map(len, between.values())) if whole.algorithm.own else 0)
        return every


def even(size: int, sizes: Sequence[int]) -> int:
    """The fewest elements that every algorithm cuts into pieces of one length, on nodes of these sizes."""
    lanes, count = min(sizes), len(sizes)
    return lcm(size, power_of_two(size), lanes * count, lanes * power_of_two(count))


def clock(algorithm: str | Function, sizes: Sequence[int], trouble: Trouble = CALM) -> Clock:
    """The clock of an all-reduce on nodes of these sizes, (4,) or (2, 2), whose ranks are packed node by node."""
    return Clock(schedule(algorithm, sum(sizes), even(sum(sizes), sizes), nodes=sizes), trouble)
