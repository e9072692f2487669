"""Radix: the fewest rounds, for short vectors. A node's ranks meet at its first rank, and the nodes exchange in groups.

Up to MAX_RADIX nodes all send to each other, in one round. More are cut into up to MAX_RADIX parts. Each part does the
same within itself, and then every node hears from one node of each other part. Who sends to whom depends only on the
nodes, not on the collective, so ranks that call different collectives still meet.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, count
from typing import NamedTuple

from .catalogue import Algorithm
from .compose import RankSchedule, Schedule, schedule
from .schedule import Copy, Nodes, Reduce, Round, Rounds, Send, Span, Step, block, cut, overlap
from .timing.cost import Cost

MAX_RADIX = 8
"""Seven more messages cost a node about as much as one more round."""

REDUCING = ("allreduce", "reduce", "reduce_scatter")
COLLECTIVES = (*REDUCING, "allgather", "broadcast", "gather", "scatter", "alltoall")


class Exchange(NamedTuple):
    """One round of a node, in numbers of nodes."""

    part: Span
    """The nodes whose data it has so far."""
    sources: list[tuple[int, Span]]
    """Whom it hears from, each with the part that this one speaks for."""
    targets: list[int]


def parts_of(nodes: Span) -> list[Span]:
    """Cut nodes into the fewest parts that take no more rounds than MAX_RADIX parts would."""
    rounds = next(rounds for rounds in count(1) if MAX_RADIX**rounds >= nodes.size)
    return cut(nodes, next(radix for radix in count(1) if radix**rounds >= nodes.size))


def exchanges(nodes: int, me: int) -> list[Exchange]:
    """Return the rounds of node `me`. Parts differ by one node at most, so it sends to two nodes of a part at most."""
    rounds = []
    group = Span(0, nodes)
    while group.size > 1:
        parts = parts_of(group)
        index = next(index for index, part in enumerate(parts) if me < part.hi)
        group, other_parts = (
            parts[index],
            parts[index + 1 :] + parts[:index],
        )  # the next part first, so that none is everyone's first
        sources = [(part.lo + (me - group.lo) % part.size, part) for part in sorted(other_parts)]
        targets = [node for part in other_parts for node in range(part.lo + me - group.lo, part.hi, group.size)]
        rounds.append(Exchange(group, sources, targets))
    return rounds[::-1]


def radix_cost(size: int, n: float) -> Cost:
    """An all-reduce's among `size` nodes: a whole vector from each other part, in each round."""
    messages = sum(len(exchange.sources) for exchange in exchanges(size, 0))
    return Cost(messages=messages, sent=messages * n, added=messages * n)


def _gather(group: Sequence[int], me: int, span: Span) -> Rounds:
    yield from RadixSchedule("allreduce", RADIX, group, span.hi, group[0]).rounds(group[me])
    return span


RADIX = Algorithm("radix", _gather, radix_cost, whole=True)


@dataclass(frozen=True)
class RadixSchedule(Schedule):
    """A collective by `radix`. The spans that a round sends to one peer travel as one message.

    The vector of gather and scatter is the root's. That of alltoall is all ranks' inputs, one after the other.
    Without `nodes`, each rank is a node. They must be in the order of their first ranks, each in ascending order.
    """

    ordered = True

    def program(self, rank: int) -> RankSchedule:
        """Return the rank's `RankSchedule`: `inward`, `inter_node` and `outward`."""
        rounds = [self.inward(rank), *self.inter_node(rank)]
        reduces, (node, _) = self.collective in REDUCING, self._node(rank)
        outputs = self.output_spans(node) if reduces and rank == node[0] else []
        finished = Span(outputs[0].lo, outputs[-1].hi) if outputs else Span(0, 0)
        rounds = [steps for steps in rounds if steps]
        last = [steps for steps in [self.outward(rank)] if steps]
        return RankSchedule(rounds, finished, last) if reduces else RankSchedule([], finished, rounds + last)

    def inward(self, rank: int) -> Round:
        """Return the round in which a node's ranks hand their data to its first rank."""
        (first, *members), _ = self._node(rank)
        if rank != first:
            return tuple(Send(first, span) for span in self.input_spans([rank]))
        return tuple(self._take(other, span) for other in members for span in self.input_spans([other]))

    def inter_node(self, rank: int) -> Iterator[Round]:
        """Yield a round for each of the node's `exchanges`. The last one carries only what its receiver wants."""
        nodes, (node, number) = self._nodes, self._node(rank)
        rounds = exchanges(len(nodes), number) if rank == node[0] else []
        for exchange in rounds:
            is_last = exchange is rounds[-1]
            available = self.input_spans(chain(*nodes[slice(*exchange.part)]))
            steps: list[Step] = []
            for target in exchange.targets:
                spans = common(available, self.output_spans(nodes[target])) if is_last else available
                steps += [Send(nodes[target][0], span) for span in spans]
            for source, part in exchange.sources:
                spans = self.input_spans(chain(*nodes[slice(*part)]))
                spans = common(spans, self.output_spans(node)) if is_last else spans
                steps += [self._take(nodes[source][0], span) for span in spans]
            yield tuple(steps)

    def outward(self, rank: int) -> Round:
        """Return the round in which a node's first rank hands out the result."""
        (first, *members), _ = self._node(rank)
        if rank != first:
            return tuple(Copy(first, span) for span in self.output_spans([rank]))
        return tuple(Send(other, span) for other in members for span in self.output_spans([other]))

    def input_spans(self, ranks: Iterable[int]) -> list[Span]:
        """Return the elements that these ranks begin with."""
        if self.collective in ("allgather", "gather", "alltoall"):
            return self._shares(ranks)
        return merged([Span(0, self.n)]) if self.collective in REDUCING or self.root in ranks else []

    def output_spans(self, ranks: Sequence[int]) -> list[Span]:
        """Return the elements that these ranks end with."""
        if self.collective in ("reduce_scatter", "scatter"):
            return self._shares(ranks)
        if self.collective == "alltoall":
            row = self.n // self.size
            columns = merged(block(Span(0, row), self.size, self.group.index(rank)) for rank in ranks)
            return merged(
                Span(source * row + lo, source * row + hi) for source in range(self.size) for lo, hi in columns
            )
        is_for_all_ranks = self.collective not in ("reduce", "gather")
        return merged([Span(0, self.n)]) if ranks and (is_for_all_ranks or self.root in ranks) else []

    def _shares(self, ranks: Iterable[int]) -> list[Span]:
        """Neighbours are taken together, as a part may have thousands of ranks."""
        places = set(map(self.group.index, ranks))
        firsts, lasts = (sorted([place for place in places if place + step not in places]) for step in (-1, 1))
        return merged(Span(self._share(a).lo, self._share(b).hi) for a, b in zip(firsts, lasts, strict=True))

    def _share(self, place: int) -> Span:
        return Span(*self.edges[place : place + 2]) if self.edges else block(Span(0, self.n), self.size, place)

    def _take(self, peer: int, span: Span) -> Step:
        return Reduce(peer, span) if self.collective in REDUCING else Copy(peer, span)

    @property
    def _nodes(self) -> Nodes:
        return self.nodes or tuple(zip(sorted(self.group)))

    def _node(self, rank: int) -> tuple[tuple[int, ...], int]:
        return next((node, number) for number, node in enumerate(self._nodes) if rank in node)


def radix_schedule(
    size: int,
    n: int | None = None,
    *,
    nodes: Sequence[int] | Sequence[Sequence[int]] | None = None,
    collective: str = "allreduce",
    root: int | None = None,
    counts: Sequence[int] | None = None,
) -> RadixSchedule:
    """Return the `Schedule` of `radix`, also for gather, scatter and alltoall. The arguments are those of `schedule`.

    Each rank is a node unless `nodes` are given. For alltoall, `n` counts all ranks' elements. Raises ValueError.
    """
    if collective not in COLLECTIVES:
        raise ValueError(f"no collective is called {collective!r}; there are {', '.join(COLLECTIVES)}")
    if collective == "alltoall" and size > 0:
        n = 2 * size**2 if n is None else n
        if n % size**2:
            raise ValueError(
                f"n must be a multiple of {size**2}, for a piece from each of {size} ranks to each, got {n}"
            )
    like = "allgather" if collective in ("gather", "scatter") else collective
    checked = schedule("direct", size, n, nodes=nodes, collective=like, root=root, counts=counts)
    ordered = checked.nodes and tuple(sorted(tuple(sorted(node)) for node in checked.nodes))
    return RadixSchedule(collective, RADIX, checked.group, checked.n, checked.root, ordered, checked.edges)


def merged(spans: Iterable[Span]) -> list[Span]:
    """Return the same elements in the fewest spans, in ascending order."""
    joined: list[Span] = []
    for lo, hi in sorted(spans):
        if joined and lo <= joined[-1].hi:
            joined[-1] = Span(joined[-1].lo, max(hi, joined[-1].hi))
        elif lo < hi:
            joined.append(Span(lo, hi))
    return joined


def common(first: Sequence[Span], second: Sequence[Span]) -> list[Span]:
    """Return the intersection of two lists of `merged` spans."""
    intersection, i, j = [], 0, 0
    while i < len(first) and j < len(second):
        if (span := overlap(first[i], second[j])).size:
            intersection.append(span)
        i, j = (i + 1, j) if first[i].hi < second[j].hi else (i, j + 1)
    return intersection
