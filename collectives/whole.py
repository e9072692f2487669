"""Whole collectives out of gathering halves: what each rank does, from its first round to its last.

Only the half that reduces is written in the algorithms. What follows it is made here:

- all-reduce: the same rounds mirrored;
- reduce-scatter: each finished piece is dealt to the rank whose block it is;
- reduce: each finished piece is dealt to the root;
- all-gather and broadcast: reduce-scatter and reduce, mirrored.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, NamedTuple

from .algorithms.by_node import packed
from .catalogue import Algorithm, find
from .schedule import Copy, Function, Nodes, Round, Send, Span, block, block_owners, cut, deal, drain, mirror
from .timing.cost import Cost, counted

COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "reduce", "broadcast")


class Program(NamedTuple):
    """One rank's part: the reducing rounds, the span that it finishes (divides, rounds), the distributing rounds."""

    reducing: list[Round]
    finished: Span
    handing: list[Round]


def program(collective: str, algorithm: Algorithm, group: Sequence[int], me: int, span: Span, root: int = 0) -> Program:
    """Return the `Program` of the rank at index `me` of the group; `root` is an index too."""
    size = len(group)
    if collective not in COLLECTIVES:
        raise ValueError(f"no collective is called {collective!r}; there are {', '.join(COLLECTIVES)}")
    rooted = collective in ("reduce", "broadcast")
    if rooted:
        # The root comes first: that is where a tree ends.
        group, me = (*group[root:], *group[:root]), (me - root) % size

    reducing, finished = drain(algorithm.gather(group, me, span))
    if collective == "allreduce":
        return Program(reducing, finished, mirror(reducing))
    dealt = _dealt(algorithm, group, me, span, finished, 1 if rooted else size)
    if collective in ("reduce_scatter", "reduce"):
        return Program(reducing, finished, [dealt] if dealt else [])
    return Program([], Span(span.lo, span.lo), mirror([*reducing, dealt]))


def _dealt(algorithm: Algorithm, group: Sequence[int], me: int, span: Span, finished: Span, takers: int) -> Round:
    """The round of `deal` in which the first `takers` places get a block of the span each."""
    nothing = Span(span.hi, span.hi)
    if algorithm.owners is None:
        wanted = cut(span, takers) + [nothing] * (len(group) - takers)
        return deal(group, me, _owned(algorithm, tuple(group), span), wanted)
    targets = block_owners(range(takers), span, finished)
    sources = sorted(algorithm.owners(group, span, block(span, takers, me))) if me < takers else []
    sends = [Send(group[you], piece) for you, piece in targets if you != me]
    return (*sends, *[Copy(group[you], piece) for you, piece in sources if you != me])


@lru_cache(maxsize=64)
def _owned(algorithm: Algorithm, group: tuple[int, ...], span: Span) -> list[Span]:
    """What each place holds reduced at the end."""
    if algorithm.in_order:
        return cut(span, len(group))
    return [drain(algorithm.gather(group, place, span))[1] for place in range(len(group))]


@dataclass(frozen=True)
class Schedule:
    """A collective of n elements on a group of ranks, by one algorithm."""

    collective: str
    algorithm: Algorithm
    group: Sequence[int]
    n: int
    root: int = 0
    """A rank of the group."""
    nodes: Nodes | None = None
    """The ranks on each node, for the algorithms that tell nodes apart."""

    ordered: ClassVar[bool] = False
    """Whether a round adds all its terms in the order of their ranks, the receiver's own among them."""

    @property
    def size(self) -> int:
        """The number of ranks."""
        return len(self.group)

    def program(self, rank: int) -> Program:
        """Return the rank's `Program`."""
        place, root = list(self.group).index(rank), list(self.group).index(self.root)
        return program(self.collective, self.algorithm, self.group, place, Span(0, self.n), root)

    def rounds(self, rank: int) -> list[Round]:
        """Return all of the rank's rounds, in order."""
        reducing, _, handing = self.program(rank)
        return [*reducing, *handing]

    def __str__(self) -> str:
        nodes = "" if self.nodes is None else f" on the nodes {self.nodes}"
        return f"{self.collective} by {self.algorithm.name} of {self.n} elements on {self.size} ranks{nodes}"


def counts(schedule: Schedule, rank: int) -> Cost:
    """Return the `Cost` of one rank: the messages and elements that it sends, and the elements that it adds."""
    return counted(schedule.rounds(rank))


def schedule(
    algorithm: str | Function,
    size: int,
    n: int | None = None,
    *,
    nodes: Sequence[int] | Sequence[Sequence[int]] | None = None,
    collective: str = "allreduce",
    group: Sequence[int] | None = None,
    root: int | None = None,
) -> Schedule:
    """Return the `Schedule` of an algorithm, given by its name or as your own function.

    `n` elements (two for each rank and one more, unless given) on the ranks 0, 1, ..., size - 1, or on those of
    `group`, in its order. `nodes` are the ranks of each node, or the sizes of nodes that are filled with the group's
    ranks one after the other; one node unless given. Raises ValueError for an unknown name, or if the algorithm does
    not support this number of ranks or nodes.
    """
    ranks = range(size) if group is None else tuple(group)
    if size < 1 or len(ranks) != size or len(set(ranks)) != size:
        raise ValueError(f"group must hold {size} different ranks, got {ranks}")
    if root is not None and root not in ranks:
        raise ValueError(f"root {root} is not one of the ranks {ranks}")
    grouped = None if nodes is None else _grouped(nodes, ranks)
    found = find(algorithm, size, collective, grouped)
    elements = 2 * size + 1 if n is None else n
    if elements < 0:
        raise ValueError(f"n must be a non-negative number of elements, got {n}")
    return Schedule(collective, found, ranks, elements, ranks[0] if root is None else root, grouped)


def _grouped(nodes: Sequence[int] | Sequence[Sequence[int]], group: Sequence[int]) -> Nodes:
    """The nodes by their ranks, whichever way they were given."""
    sizes = [node for node in nodes if isinstance(node, int)]
    listed = tuple(tuple(node) for node in nodes if not isinstance(node, int))
    grouped = packed(sizes, group) + listed
    held = sum(sizes) + sum(map(len, listed))
    if held != len(group) or {rank for node in grouped for rank in node} != set(group):
        raise ValueError(f"the nodes {nodes} hold {held} ranks, not each of the {len(group)} ranks {group} once")
    if min([*sizes, *map(len, listed)]) < 1:
        raise ValueError(f"every node must hold at least one rank, got {nodes}")
    return grouped
