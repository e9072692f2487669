"""Which ranks are on which node. Groups of ranks are tuples, ordered by their first rank."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable

from hpcdl.collectives import Nodes, packed


def group_by(labels: Iterable[Hashable]) -> Nodes:
    """Group the ranks by equal labels: "abab" gives ((0, 2), (1, 3))."""
    groups: dict[Hashable, list[int]] = {}
    for rank, label in enumerate(labels):
        groups.setdefault(label, []).append(rank)
    return tuple(map(tuple, groups.values()))


def parse_nodes(text: str, size: int) -> Nodes:
    """Parse HPCDL_NODES: the nodes' sizes, as in "3+1", or each rank's node, as in "0,1,0,1"."""
    compact = re.sub(r"\s", "", text)
    if re.fullmatch(r"\d+(,\d+)+", compact) and compact.count(",") + 1 == size:
        return group_by(compact.split(","))
    if re.fullmatch(r"[1-9]\d*(\+[1-9]\d*)*", compact) and sum(sizes := [*map(int, compact.split("+"))]) == size:
        return packed(sizes, range(size))
    raise ValueError(
        f"HPCDL_NODES={text}: expected sizes of nodes that add up to {size}, such as 3+1 for 4 ranks, or the node of "
        f"each of {size} ranks, such as 0,0,0,1"
    )
