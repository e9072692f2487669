"""How the nodes are cabled: one switch, a fat tree, a dragonfly or a torus.

Nodes are numbered rack by rack. For the messages of a `Stage`, a topology says how long their route is and how many of
them share its busiest cable. All cables have the same bandwidth and latency.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, fields
from functools import lru_cache
from math import isqrt, prod
from typing import ClassVar, NamedTuple

from .cost import Stage

SYNTAX = (
    "switch, fat-tree:nodes=24,uplinks=6, dragonfly:nodes=4,routers=12,chassis=2,uplinks=4 or torus:8x8x4 "
    "(what follows the colon is optional)"
)
MAX_PARAMETER = 1 << 20


class Route(NamedTuple):
    """The factors by which a stage's latency and transfer time exceed those between two neighbouring nodes."""

    latency: float
    sharing: float


DIRECT = Route(1, 1)


@dataclass(frozen=True)
class Topology:
    """One switch that connects all nodes at full bandwidth, and the base class of the other topologies."""

    kind: ClassVar[str] = "switch"
    cables: ClassVar[int] = 2
    """The number of cables on the route between two neighbouring nodes."""

    def route(self, stage: Stage, count: int) -> Route:
        """Return the worst route of a stage among the first `count` nodes."""
        return DIRECT

    def check(self, count: int) -> None:
        """Raise ValueError if the network has fewer than `count` nodes."""

    def __str__(self) -> str:
        values = ",".join(f"{field.name}={getattr(self, field.name)}" for field in fields(self))
        return f"{self.kind}:{values}" if values else self.kind


@dataclass(frozen=True)
class FatTree(Topology):
    """Racks of `nodes` nodes, each with a switch that has `uplinks` cables to the spine switches."""

    kind: ClassVar[str] = "fat-tree"
    nodes: int = 24
    uplinks: int = 6

    def route(self, stage: Stage, count: int) -> Route:
        """A message that leaves its rack crosses four cables, and shares the uplinks."""
        # A group that straddles racks sends through both ends of a rack, and static routes load uplinks unevenly:
        # between 1 and 2 times the flows share them.
        leaving = stage.leaving(self.nodes, count) and min(stage.flows * 3 // 2, self.nodes, count - self.nodes)
        return Route(2 if leaving else 1, max(1, leaving / self.uplinks))


@dataclass(frozen=True)
class Dragonfly(Topology):
    """Groups of `chassis` x `routers` routers with `nodes` nodes each, and `uplinks` cables between any two groups.

    One cable joins any two routers of a chassis, and two join the routers at the same position in two chassis.
    """

    kind: ClassVar[str] = "dragonfly"
    chassis_cables: ClassVar[int] = 2
    nodes: int = 4
    routers: int = 12
    chassis: int = 2
    uplinks: int = 4

    @property
    def group(self) -> int:
        """The nodes of a group."""
        return self.nodes * self.routers * self.chassis

    def route(self, stage: Stage, count: int) -> Route:
        """Routing is minimal: all messages between two groups meet at one router of each."""
        row = self.nodes * self.routers
        router = stage.leaving(self.nodes, count)
        chassis = stage.leaving(row, count)
        group = stage.leaving(row * self.chassis, count)
        cables = 2 + bool(router) + (bool(chassis) and self.chassis > 1) + 2 * bool(group)
        to_gateway = min(group, row) / self.chassis_cables if self.chassis > 1 else 0
        # Simulated: a folded ring fills the cables between routers, which its messages between groups need too.
        folded = (2 if group else 1.2) if router and _is_folded_ring(stage) else 1
        return Route(cables / self.cables, max(folded, router, group / self.uplinks, to_gateway))


@dataclass(frozen=True)
class Torus(Topology):
    """A grid that wraps around, numbered along its first side first. Without `sides` it is the job's size, in 3-D."""

    kind: ClassVar[str] = "torus"
    cables: ClassVar[int] = 1
    sides: tuple[int, ...] = ()

    def sides_for(self, count: int) -> tuple[int, ...]:
        """Return the given sides, or those of the smallest torus for `count` nodes whose last side exceeds 1."""
        return self.sides or _cuboid(count)

    def route(self, stage: Stage, count: int) -> Route:
        """Routing is by dimension: where all nodes send k steps along a side, k messages share each cable."""
        steps = []
        rest = stage.distance
        stride = 1
        sides = self.sides_for(count)
        for side in sides:
            rest, step = divmod(rest, side)
            # Some messages cross the end of a row, and so go one step further along the next side.
            carries = stage.distance % stride and stage.leaving(stride, count)
            steps.append(max(min(step, side - step), min(step + 1, side - step - 1) if carries else 0))
            stride *= side
        sharing: float = max(1, min(stage.flows, max(steps)))
        if stage.flows == 1 and stage.distance == count - 1:
            # A ring that ends within a row closes over cables that it uses: in one of its halves it waits at each.
            sharing = max(1, (1 + steps[0]) / 2)
        elif _is_folded_ring(stage) and sides[0] > 3:
            # Simulated: its messages overlap on every cable and delay each other, most in a row of 4.
            sharing = 2 if sides[0] == 4 else 1.5
        return Route(max(1, sum(steps)), sharing)

    def check(self, count: int) -> None:
        """Raise ValueError if the given sides have no room for `count` nodes."""
        if self.sides and prod(self.sides) < count:
            raise ValueError(f"{self} has {prod(self.sides)} nodes, fewer than the {count} that are to run on it")

    def __str__(self) -> str:
        return f"torus:{'x'.join(map(str, self.sides))}" if self.sides else "torus"


def _is_folded_ring(stage: Stage) -> bool:
    return stage.flows == 1 and stage.distance == 2 and stage.rounds > 2


@lru_cache(maxsize=64)
def _cuboid(count: int) -> tuple[int, int, int]:
    depth = max(side for side in range(1, round(count ** (1 / 3)) + 1) if count % side == 0)
    if depth == 1:
        return _cuboid(count + 1)
    area = count // depth
    height = max(side for side in range(1, isqrt(area) + 1) if area % side == 0)
    return area // height, height, depth


SWITCH = Topology()
KINDS = {each.kind: each for each in (Topology, FatTree, Dragonfly, Torus)}


def topology(text: str) -> Topology:
    """Return the topology that a text such as "fat-tree:nodes=32,uplinks=8" describes. Raises ValueError.

    >>> print(topology("fat-tree:uplinks=12"), topology("torus:8x8"))
    fat-tree:nodes=24,uplinks=12 torus:8x8
    """
    name, colon, rest = text.strip().partition(":")
    if (kind := KINDS.get(name.replace("_", "-"))) is None:
        raise ValueError(f"a topology must be {SYNTAX}, got {text!r}")
    if not colon:
        return kind()
    if kind is Torus:
        return Torus(tuple(_number("a side of a torus such as torus:8x8x4", side) for side in rest.split("x")))
    field_names = [field.name for field in fields(kind)]
    values = {}
    for key, _, value in (each.partition("=") for each in rest.split(",")):
        if key not in field_names or key in values:
            takes = f"each of {', '.join(field_names)} at most once, as in {kind()}" if field_names else "no parameters"
            raise ValueError(f"{kind.kind} takes {takes}, got {text!r}")
        values[key] = _number(f"{key} of {kind.kind}", value)
    return kind(**values)


def _number(label: str, text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,7}", text) or not 1 <= int(text) <= MAX_PARAMETER:
        raise ValueError(f"{label} must be an integer from 1 to {MAX_PARAMETER}, got {text!r}")
    return int(text)
