"""Time the programs that `auto` compiles in SimGrid, and hold them to the self-consistent performance guidelines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

from hpcdl.collectives import Link, Nodes
from hpcdl.collectives.timing.topology import SWITCH
from hpcdl.comm.position import Position
from hpcdl.kernel.lines import InNode, Irecv, Isend, Wait
from hpcdl.runtime.compile.compiler import Code, compile_call
from hpcdl.runtime.compile.link import with_check
from hpcdl.runtime.compile.selection import can_piggyback, choose_algorithm
from hpcdl.runtime.compile.signature import Signature
from hpcdl.simulate import simgrid

COLLECTIVES = ("allreduce", "reduce", "reduce_scatter", "allgather", "allgatherv")
"""An all-reduce could do the work of each. SimGrid's shared links cannot time a pipelined broadcast."""
SLACK = 1.25
SHORTEST_BYTES, LONGEST_BYTES, ITEMSIZE = 4 << 10, 4 << 20, 4
INTRA_NODE, INTER_NODE = Link(0.25e-6, 1e-13, 0), Link(2e-6, 1 / 12.5e9, 0)

Times = Mapping[str, Mapping[int, float]]
"""Seconds, by collective and by the elements of a rank's block."""


class Layout(NamedTuple):
    """Equal nodes, whose ranks are consecutive unless they are dealt in turn."""

    node_count: int
    node_size: int
    is_dealt: bool = False

    @classmethod
    def parse(cls, text: str) -> Layout:
        """Read "4x8", or "4x8-dealt"."""
        node_count, node_size = text.removesuffix("-dealt").split("x")
        return cls(int(node_count), int(node_size), text.endswith("-dealt"))

    def __str__(self) -> str:
        return f"{self.node_count}x{self.node_size}{'-dealt' if self.is_dealt else ''}"

    @property
    def size(self) -> int:
        """The number of ranks."""
        return self.node_count * self.node_size

    @property
    def nodes(self) -> Nodes:
        """Each node's ranks."""
        if self.is_dealt:
            return tuple(tuple(range(node, self.size, self.node_count)) for node in range(self.node_count))
        return tuple(tuple(range(first, first + self.node_size)) for first in range(0, self.size, self.node_size))


def signature(collective: str, block: int, size: int, rank: int) -> Signature:
    """Return a call on `block` float32 for each rank. In an `allgatherv` every second rank has one more."""
    n = block * size
    if collective == "allgatherv":
        counts = ((block, block + 1) * size)[:size]
        return Signature(collective, "float32", (counts[rank],), (sum(counts),), None, "auto", 0, counts, "private")
    if collective == "allgather":
        return Signature(collective, "float32", (block,), (n,), None, "auto", 0, None, "private")
    out = (block,) if collective == "reduce_scatter" else None
    return Signature(collective, "float32", (n,), out, "sum", "auto", 0, None, "private")


def choice(collective: str, block: int, position: Position) -> str:
    """Return the algorithm that `auto` takes."""
    call = signature(collective, block, position.size, position.rank)
    (n,) = call.common_shape
    return choose_algorithm(None, call, position, n * ITEMSIZE, is_short=can_piggyback(call, position, n)).name


def blocks_to_time(collective: str, layout: Layout, step: int) -> list[int]:
    """Return blocks that grow by the factor `step`, and those on both sides of every change of the algorithm."""
    position = Position(0, layout.nodes, over_tcp=False)
    first, last = (max(1, nbytes // ITEMSIZE // layout.size) for nbytes in (SHORTEST_BYTES, LONGEST_BYTES))

    def grid(factor: float) -> list[int]:
        blocks = [first]
        while blocks[-1] < last:
            blocks.append(min(last, max(blocks[-1] + 1, int(blocks[-1] * factor))))
        return blocks

    def changes(lo: int, hi: int) -> set[int]:
        if choice(collective, lo, position) == choice(collective, hi, position):
            return set()
        middle = (lo + hi) // 2
        return {lo, hi} if middle == lo else changes(lo, middle) | changes(middle, hi)

    return sorted(set(grid(step)).union(*(changes(lo, hi) for lo, hi in pairwise(grid(1.1)))))


def _actions(code: Code) -> Iterator[str]:
    """Yield SimGrid's actions for one rank's program, with its check."""
    rank = code.position.rank
    tags = Counter[tuple[type, int]]()
    waits: list[str] = []
    finished = set[int]()
    for line in with_check(code).lines:
        if isinstance(line, Isend | Irecv):
            tags[type(line), line.peer] += 1
            tag = tags[type(line), line.peer]
            if isinstance(line, Isend):
                yield f"isend {line.peer} {tag} {line.hi - line.lo} {simgrid.BYTE}"
                waits.append(f"wait {rank} {line.peer} {tag}")
            else:
                yield f"irecv {line.peer} {tag} {max(1, line.hi - line.lo)} {simgrid.BYTE}"
                waits.append(f"wait {line.peer} {rank} {tag}")
        elif isinstance(line, Wait):
            yield from (waits[message] for message in line.messages if message not in finished)
            finished.update(line.messages)
        elif isinstance(line, InNode):
            yield from _meeting(code.position)


def _meeting(position: Position) -> Iterator[str]:
    """Yield a barrier of a node's ranks, through the first."""
    first, *others = position.node
    if position.rank != first:
        yield from (f"send {first} 0 1 {simgrid.BYTE}", f"recv {first} 0 1 {simgrid.BYTE}")
        return
    yield from (f"irecv {other} 0 1 {simgrid.BYTE}" for other in others)
    yield from (f"wait {other} {first} 0" for other in others)
    yield from (f"isend {other} 0 1 {simgrid.BYTE}" for other in others)
    yield from (f"wait {first} {other} 0" for other in others)


def seconds(collective: str, block: int, layout: Layout) -> float:
    """Return the simulated time of one call."""
    nodes = layout.nodes
    hosts, traces = [], []
    for rank in range(layout.size):
        position = Position(rank, nodes, over_tcp=False)
        code = compile_call(signature(collective, block, layout.size, rank), position)
        hosts.append(f"n{nodes.index(position.node)}\n")
        traces.append("".join(f"{rank} {action}\n" for action in ("init", *_actions(code), "finalize")))
    cluster = simgrid.Cluster(tuple(map(len, nodes)), SWITCH, INTRA_NODE, INTER_NODE)
    return simgrid.seconds(simgrid.Replay(simgrid.platform(cluster), "".join(hosts), tuple(traces)))


def times_on(layout: Layout, step: int) -> Times:
    """Return the times of all collectives at their `blocks_to_time`, and of the all-reduce at all of these."""
    blocks = {collective: blocks_to_time(collective, layout, step) for collective in COLLECTIVES}
    blocks["allreduce"] = sorted(set[int]().union(*blocks.values()))
    return {name: {block: seconds(name, block, layout) for block in blocks[name]} for name in COLLECTIVES}


def ratios(times: Times) -> Times:
    """Return each time over that of the fastest call that does as much or more: the same one, or an all-reduce."""

    def fastest(collective: str, least_block: int) -> float:
        cells = (*times[collective].items(), *times["allreduce"].items())
        return min(time for block, time in cells if block >= least_block)

    return {
        collective: {block: time / fastest(collective, block) for block, time in row.items()}
        for collective, row in times.items()
    }
