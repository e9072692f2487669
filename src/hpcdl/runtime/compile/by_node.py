"""`by_node` with shared memory inside each node, and messages only for the rest of its schedule."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from hpcdl import collectives
from hpcdl.collectives import Algorithm, Nodes, RankSchedule, Span, cut, mirror
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.collectives.algorithms.by_node import places_by_node
from hpcdl.collectives.algorithms.direct import direct
from hpcdl.collectives.catalogue import FLAT, with_shares
from hpcdl.collectives.order import starting_at
from hpcdl.collectives.schedule import Rounds, block, drain
from hpcdl.runtime.compile import messages
from hpcdl.runtime.compile.by_owner import node_sum_region
from hpcdl.runtime.compile.in_memory import NodeWriter
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Script, Vectors
from hpcdl.runtime.compile.signature import Signature


def write(
    script: Script,
    call: Signature,
    algorithm: Algorithm,
    vectors: Vectors,
    node: NodeWriter,
    nodes: Nodes,
    rank: int,
    order: tuple[int, ...] | None,
    pacing: Pacing,
) -> None:
    """Append this rank's part of `by_node`, with shared memory inside each node.

    The vector has one lane for each rank of the smallest node. In a reduction each rank first adds up its lane within
    its node. The ranks with the same lane then run the schedule between the nodes. Last, where all ranks get the whole
    result, each node's ranks exchange their lanes.
    """
    size = sum(map(len, nodes))
    full_span = Span(0, vectors.n)
    target = vectors.target
    inter_node, ranks = _inter_node_stage(algorithm, nodes, call.root, rank, order, pacing)
    slices = cut(full_span, min(map(len, nodes)))
    lane_indices = sorted(range(len(ranks)), key=ranks.__getitem__)
    lanes = [slices[index] if index < len(slices) else Span(0, 0) for index in lane_indices]
    my_lane, in_place = lanes[node.me], call.kind == "shared"
    if call.op is not None:
        source = vectors.source
        node_sum = node_sum_region(script, vectors, [my_lane])
        vectors = vectors._replace(source=node_sum, summed=True)
        script.in_node(
            node.in_place(my_lane, node_sum, copy=False) if in_place else node.reduce_scatter(lanes, source, node_sum)
        )
    schedule = collectives.program(call.collective, inter_node, range(size), rank, full_span, call.root, call.edges)
    messages.write(script, schedule, inter_node, vectors, rank, size, size if call.op == "mean" else 1, pacing)
    if call.collective not in ("reduce", "reduce_scatter"):
        script.in_node(node.in_place(my_lane, target, add=False) if in_place else node.allgather(lanes, target, target))


def is_streamed_by_node(algorithm: Algorithm) -> bool:
    """Return whether the algorithm has two levels, with `stream` between the nodes."""
    return algorithm.between is not None and algorithm.between.writer is Writer.STREAM


def write_streamed(
    script: Script,
    call: Signature,
    algorithm: Algorithm,
    vectors: Vectors,
    nodes: Nodes,
    rank: int,
    divisor: int,
    pacing: Pacing,
) -> None:
    """Append a two-level reduction by messages only: within each node, streamed between the nodes, and back."""
    size = sum(map(len, nodes))
    full_span = Span(0, vectors.n)
    inter_node, ranks = _inter_node_stage(algorithm, nodes, call.root, rank, None, pacing)
    lanes = _lane_count(algorithm, nodes)
    uses_all_lanes = algorithm.all_lanes
    intra_node = replace(FLAT["stream"], gather=partial(direct, owners=lanes)) if uses_all_lanes else FLAT["tree"]
    rounds, my_lane = drain(intra_node.reduce_scatter(ranks, ranks.index(rank), full_span))
    node_sum = node_sum_region(script, vectors, [my_lane])
    pacing_in_node = pacing._replace(mirrored=False, ballot=None)
    node_vectors = vectors._replace(target=node_sum, target_span=my_lane)
    messages.write(script, RankSchedule(rounds, my_lane, []), intra_node, node_vectors, rank, size, 1, pacing_in_node)
    schedule = collectives.program(call.collective, inter_node, range(size), rank, full_span, call.root, call.edges)
    summed = vectors._replace(source=node_sum, summed=True)
    messages.write(script, schedule, inter_node, summed, rank, size, divisor, pacing)
    if call.collective == "allreduce":
        messages.write(
            script, RankSchedule([], Span(0, 0), mirror(rounds)), intra_node, vectors, rank, size, 1, pacing_in_node
        )


def lane_of(algorithm: Algorithm, nodes: Nodes, rank: int, n: int) -> tuple[list[int], Span]:
    """Return the ranks, one on each node, that share this rank's lane, and its span. Both are empty if it has none."""
    node_ranks = places_by_node(tuple(range(sum(map(len, nodes)))), nodes)
    lanes = _lane_count(algorithm, nodes)
    local_rank = next(places.index(rank) for places in node_ranks if rank in places)
    if local_rank >= lanes:
        return [], Span(0, 0)
    return [places[local_rank] for places in node_ranks], block(Span(0, n), lanes, local_rank)


def _lane_count(algorithm: Algorithm, nodes: Nodes) -> int:
    """Return how many ranks of each node communicate between the nodes."""
    return min(map(len, nodes)) if algorithm.all_lanes else 1


def _inter_node_stage(
    algorithm: Algorithm, nodes: Nodes, root: int, rank: int, order: tuple[int, ...] | None, pacing: Pacing
) -> tuple[Algorithm, list[int]]:
    """Return the inter-node stage of a two-level algorithm, and this node's ranks in the order of their lanes.

    Ranks are counted from the root, in `order` if that is given. Spared nodes get no share.
    """
    size = sum(map(len, nodes))
    lanes = _lane_count(algorithm, nodes)
    flat = FLAT[algorithm.flat.name]
    if pacing.ballot and pacing.ballot.shares:
        flat = with_shares(flat, pacing.ballot.shares)
    ranks = starting_at(order if order and flat.stages else tuple(range(size)), root)
    node_places = places_by_node(ranks, nodes)

    def locate(rank_to_find: int) -> tuple[int, int]:
        """Return the index of a rank's node, and the rank's index within that node."""
        place = ranks.index(rank_to_find)
        return next(
            (node_index, places.index(place)) for node_index, places in enumerate(node_places) if place in places
        )

    def reduce_scatter(group: Sequence[int], me: int, span: Span) -> Rounds:
        """Yield the rounds that reduce a rank's lane across the nodes; none if it has no lane."""
        node_index, local_rank = locate(group[me])
        if local_rank >= lanes:
            return Span(span.lo, span.lo)
        owners = [ranks[places[local_rank]] for places in node_places]
        return (yield from flat.reduce_scatter(owners, node_index, block(span, lanes, local_rank)))

    return replace(algorithm, gather=reduce_scatter), [ranks[place] for place in node_places[locate(rank)[0]]]
