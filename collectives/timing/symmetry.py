"""Which ranks of a schedule do the same at the same time, so that the clock need play only one of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import lcm
from typing import NamedTuple

from ..algorithm_spec import Pattern
from ..compose import Schedule
from ..schedule import power_of_two


class Symmetry(NamedTuple):
    """The k-th ranks of all nodes are alike, because a permutation of the nodes leaves the schedule as it is."""

    each: int
    """Ranks 0 to each - 1 stand for all others."""
    distance: Callable[[int, int], int]
    """The distance from one node to another, which the permutations preserve."""


def symmetry(schedule: Schedule) -> Symmetry | None:
    """Return the symmetry of an all-reduce, or None if none is known.

    In a ring, and where each rank sends to all others, the nodes may be rotated. With partners 1, 2, 4, ... apart, each
    may swap with the node that far away. The pieces must have one length, and the nodes one size.
    """
    size = schedule.size
    nodes = schedule.nodes or ()
    sizes = [len(node) for node in nodes] if len(nodes) > 1 else [1] * size
    count = len(sizes)
    each = sizes[0]
    ranks = [*range(size)]
    regular = [*schedule.group] == ranks == [rank for node in nodes or (ranks,) for rank in node]
    if schedule.algorithm.own or schedule.collective != "allreduce":
        return None
    if not regular or set(sizes) != {each} or schedule.n % even(size, sizes):
        return None
    algorithm = schedule.algorithm
    pattern, is_hierarchical = algorithm.flat.pattern, algorithm.between is not None
    if is_hierarchical and len(nodes) < 2:  # only its step inside the node is left
        pattern = Pattern.ALL if algorithm.all_lanes else Pattern.TREE
        is_hierarchical = False
    if pattern in (Pattern.RING, Pattern.ALL):
        return Symmetry(each, lambda node, other: (other - node) % count)
    in_pairs = pattern in (Pattern.PAIRS, Pattern.BLOCKS)
    if in_pairs and power_of_two(count) == count and (is_hierarchical or power_of_two(each) == each):
        return Symmetry(each, lambda node, other: node ^ other)
    return None


def even(size: int, sizes: Sequence[int]) -> int:
    """The fewest elements that every algorithm cuts into pieces of one length, on nodes of these sizes."""
    lanes = min(sizes)
    count = len(sizes)
    # Cuts are into the ranks, into halves among 2**k of them, into lanes, and so again among the nodes within a lane.
    return lcm(size, power_of_two(size), lanes * count, lanes * power_of_two(count))
