"""`by_node` with shared memory inside each node, and messages only for the rest of its schedule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from hpcdl import collectives
from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, Nodes, Span, cut
from hpcdl.collectives.catalogue import FLAT, resolve
from hpcdl.collectives.schedule import Rounds
from hpcdl.running import messages
from hpcdl.running.in_memory import Node
from hpcdl.running.messages import Vectors
from hpcdl.running.script import Script
from hpcdl.running.signature import Signature


def write(
    script: Script, call: Signature, algorithm: Algorithm, vectors: Vectors, node: Node, nodes: Nodes, rank: int
) -> None:
    """Append: a node's ranks add up a lane each, the owners of a lane work between the nodes, and share the result."""
    size, whole, target = sum(map(len, nodes)), Span(0, vectors.n), vectors.target
    between, seats = _between_nodes(algorithm, nodes, call.root)
    every = cut(whole, min(map(len, nodes)))
    members = [seats[other][1] for other in next(ranks for ranks in nodes if rank in ranks)]
    lanes = [every[member] if member < len(every) else Span(0, 0) for member in members]
    mine, in_place = lanes[node.me], call.kind == "shared"
    if call.op is not None:
        wide = widens(call.dtype, call.op)
        total = script.reserve(mine.size, first=mine.lo, wide=wide) if wide or vectors.held != whole else target
        source, vectors = vectors.source, vectors._replace(source=total, summed=True)
        script.in_node(
            node.in_place(mine, total, copy=False) if in_place else node.reduce_scatter(lanes, source, total)
        )
    program = collectives.program(call.collective, between, range(size), rank, whole, call.root)
    messages.write(script, program, between, vectors, rank, size, size if call.op == "mean" else 1)
    if call.collective not in ("reduce", "reduce_scatter"):
        script.in_node(node.in_place(mine, target, add=False) if in_place else node.allgather(lanes, target, target))


@lru_cache(maxsize=16)
def _between_nodes(algorithm: Algorithm, nodes: Nodes, root: int) -> tuple[Algorithm, dict[int, tuple[int, int]]]:
    """Return by_node without its round inside the nodes, and for each rank its node's number and its own in that.

    Both count from the root, as the schedule does.
    """
    size, flat = sum(map(len, nodes)), FLAT[resolve(algorithm.name)[1]]
    places = sorted(sorted((rank - root) % size for rank in node) for node in nodes)
    ordered = [[(place + root) % size for place in node] for node in places]
    seats = {rank: (number, member) for number, node in enumerate(ordered) for member, rank in enumerate(node)}
    owners = [*zip(*ordered, strict=False)]  # of each lane

    def gather(group: Sequence[int], me: int, span: Span) -> Rounds:
        number, member = seats[group[me]]
        if member >= len(owners):
            return Span(span.lo, span.lo)
        return (yield from flat.gather(owners[member], number, cut(span, len(owners))[member]))

    return replace(algorithm, gather=gather), seats
