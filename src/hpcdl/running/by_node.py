"""`by_node` with shared memory inside each node, and messages only for the rest of its schedule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hpcdl import collectives
from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, Nodes, Span, cut
from hpcdl.collectives.algorithms.by_node import places_by_node
from hpcdl.collectives.catalogue import FLAT, resolve
from hpcdl.collectives.order import starting_at
from hpcdl.collectives.schedule import Rounds, block
from hpcdl.running import messages
from hpcdl.running.in_memory import Node
from hpcdl.running.messages import Vectors
from hpcdl.running.script import Script
from hpcdl.running.signature import Signature


def write(
    script: Script,
    call: Signature,
    algorithm: Algorithm,
    vectors: Vectors,
    node: Node,
    nodes: Nodes,
    rank: int,
    order: tuple[int, ...] | None,
) -> None:
    """Append: a node's ranks add up a lane each, the owners of a lane work between the nodes, and share the result."""
    size, whole, target = sum(map(len, nodes)), Span(0, vectors.n), vectors.target
    between, ranks = _between_nodes(algorithm, nodes, call.root, rank, order)
    every = cut(whole, min(map(len, nodes)))
    members = sorted(range(len(ranks)), key=ranks.__getitem__)
    lanes = [every[member] if member < len(every) else Span(0, 0) for member in members]
    mine, in_place = lanes[node.me], call.kind == "shared"
    if call.op is not None:
        wide = widens(call.dtype, call.op)
        total = script.reserve(mine.size, first=mine.lo, wide=wide) if wide or vectors.held != whole else target
        source, vectors = vectors.source, vectors._replace(source=total, summed=True)
        script.in_node(
            node.in_place(mine, total, copy=False) if in_place else node.reduce_scatter(lanes, source, total)
        )
    program = collectives.program(call.collective, between, range(size), rank, whole, call.root, call.edges)
    messages.write(script, program, between, vectors, rank, size, size if call.op == "mean" else 1)
    if call.collective not in ("reduce", "reduce_scatter"):
        script.in_node(node.in_place(mine, target, add=False) if in_place else node.allgather(lanes, target, target))


def _between_nodes(
    algorithm: Algorithm, nodes: Nodes, root: int, rank: int, order: tuple[int, ...] | None
) -> tuple[Algorithm, list[int]]:
    """Return this rank's by_node without its round inside the node, and the node's ranks in the order of their lanes.

    Places count from the root, as the schedule's do, in the `order` of the ranks if there is one.
    """
    size, lanes, flat = sum(map(len, nodes)), min(map(len, nodes)), FLAT[resolve(algorithm.name)[1]]
    ranks = starting_at(order if order and flat.stages else tuple(range(size)), root)
    ordered, place = places_by_node(ranks, nodes), ranks.index(rank)
    number = next(number for number, places in enumerate(ordered) if place in places)
    member = ordered[number].index(place)

    def gather(group: Sequence[int], me: int, span: Span) -> Rounds:
        if member >= lanes:
            return Span(span.lo, span.lo)
        owners = [ranks[places[member]] for places in ordered]
        return (yield from flat.gather(owners, number, block(span, lanes, member)))

    return replace(algorithm, gather=gather), [ranks[place] for place in ordered[number]]
