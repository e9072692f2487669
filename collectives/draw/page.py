"""What the page that steps through schedules carries: the messages of many of them, packed into text."""

from __future__ import annotations

import zlib
from base64 import b64encode
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from itertools import chain
from math import gcd

from hpcdl.collectives.catalogue import FLAT, find
from hpcdl.collectives.compose import Schedule, schedule
from hpcdl.collectives.timing.symmetry import even

from .frames import edges, evenly, in_rounds

NODES = (2, 4, 8)
"""The ranks on a node that by_node and by_master are shown with; the last node has what is left."""
HIERARCHICAL = ("by_node", "by_node:binary_blocks", "by_master")


@dataclass(frozen=True)
class Family:
    """One entry to pick: the schedules of an algorithm for several numbers of ranks."""

    name: str
    note: str
    """What it is beside the algorithm: its nodes, its number of elements."""
    node: int
    """How many ranks there are on a node; 0 where nodes make no difference, or differ."""
    sizes: list[int]
    packed: str
    """The schedules one after the other, as `packed_schedule` has them, deflated, in base64."""


def page_data(requested: Schedule, max_ranks: int) -> dict[str, object]:
    """What the page is given: all algorithms on up to `max_ranks` ranks, and what was asked for if it is none of these.

    For the collective and, as far as there are so many ranks, the root asked for.
    """
    families = list(_families(requested, max_ranks))
    start = next((number for number, family in enumerate(families) if _is_in_family(family, requested)), None)
    if start is None:
        nodes = "+".join(str(len(node)) for node in requested.nodes or ())
        note = ", ".join(filter(None, [nodes and f"nodes of {nodes}", f"{requested.n} elements"]))
        families.insert(0, Family(requested.algorithm.name, note, 0, [requested.size], _deflated([requested])))
        start = 0
    return {
        "collective": requested.collective,
        "root": requested.root,
        "start": {"family": start, "ranks": requested.size},
        "families": [asdict(family) for family in families],
    }


def _families(requested: Schedule, max_ranks: int) -> Iterator[Family]:
    flat = [name for name, algorithm in FLAT.items() if requested.collective == "allreduce" or not algorithm.whole]
    for name, node in [*((name, 0) for name in flat), *((name, node) for name in HIERARCHICAL for node in NODES)]:
        any_size = find(name).any_size
        sizes = [size for size in range(node + 1, max_ranks + 1) if any_size or not size & (size - 1)]
        note = f"{node} ranks a node" if node else ""
        packed = _deflated([_example_schedule(name, size, node, requested) for size in sizes])
        yield Family(find(name).name, note, node, sizes, packed)


def _example_schedule(name: str, size: int, node: int, requested: Schedule) -> Schedule:
    nodes = _filled(size, node)
    root = min(requested.root, size - 1)
    return schedule(name, size, even(size, nodes or [1]), nodes=nodes, collective=requested.collective, root=root)


def _filled(size: int, node: int) -> list[int] | None:
    """Nodes of so many ranks, and what is left on the last."""
    return [*[node] * (size // node), *([size % node] if size % node else [])] if node else None


def _is_in_family(family: Family, requested: Schedule) -> bool:
    """Is what was asked for one of the family's?"""
    nodes = None if requested.nodes is None else [len(node) for node in requested.nodes]
    return (
        family.name == requested.algorithm.name
        and requested.size in family.sizes
        and nodes == _filled(requested.size, family.node)
        and requested
        == evenly(family.name, requested.size, nodes=nodes, collective=requested.collective, root=requested.root)
    )


def _deflated(schedules: Sequence[Schedule]) -> str:
    numbers = chain.from_iterable(map(packed_schedule, schedules))
    return b64encode(zlib.compress(b"".join(map(_varint, numbers)), 9)).decode("ascii")


def packed_schedule(schedule: Schedule) -> list[int]:
    """A schedule as numbers from 0 that are small and repeat, so that they deflate well.

    First the vector's length, in the largest unit that all spans are whole numbers of; how many rounds there are, and
    how many messages in each. Then, of the messages one after the other, columns: the target, from the last one's;
    the source, from its target; the span's begin, from the last one's end; twice the span's length, and one more if it
    is added. The first three are distances round the ranks or the vector, as `_zigzag` codes them.
    """
    size = schedule.size
    place = {rank: place for place, rank in enumerate(schedule.group)}
    rounds = in_rounds(schedule)
    unit = gcd(*edges(schedule, rounds)) or 1
    n = schedule.n // unit
    targets, sources, begins, lengths = [], [], [], []
    last_target = last_end = 0
    for source, target, span, adds in chain.from_iterable(rounds):
        targets.append(_zigzag(place[target] - last_target, size))
        sources.append(_zigzag(place[source] - place[target], size))
        begins.append(_zigzag(span.lo // unit - last_end, n))
        lengths.append(2 * (span.size // unit) + adds)
        last_target, last_end = place[target], span.hi // unit
    return [n, len(rounds), *map(len, rounds), *targets, *sources, *begins, *lengths]


def _zigzag(distance: int, modulus: int) -> int:
    """Code the shorter way round: 0, -1, 1, -2, ... become 0, 1, 2, 3, ..., whatever the modulus."""
    return min(2 * (distance % modulus), 2 * (modulus - distance % modulus) - 1)


@cache
def _varint(number: int) -> bytes:
    """Seven bits a byte, the lowest first; the eighth tells that there are more."""
    code = bytearray()
    while number > 127:
        code.append(number & 127 | 128)
        number >>= 7
    code.append(number)
    return bytes(code)
