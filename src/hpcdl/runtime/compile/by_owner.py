"""`by_node`'s reduce-scatter and all-gather in the owners' lanes, as a stage inside the node and one between nodes."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate, zip_longest

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, RankSchedule, Span, mirror
from hpcdl.collectives.algorithms.owner_lanes import OwnerLanes, to_carriers
from hpcdl.collectives.catalogue import FLAT
from hpcdl.kernel.instructions import Operand
from hpcdl.runtime.compile import messages
from hpcdl.runtime.compile.buffer_layout import divisor_of
from hpcdl.runtime.compile.in_memory import NodeWriter
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Region, Script, Vectors
from hpcdl.runtime.compile.signature import Signature

EMPTY = Span(0, 0)


def write(
    script: Script,
    call: Signature,
    algorithm: Algorithm,
    vectors: Vectors,
    node: NodeWriter | None,
    lanes: OwnerLanes,
    rank: int,
    pacing: Pacing,
) -> None:
    """Append this rank's part. Without the `node`'s shared memory it must be a reduce-scatter by `by_node:stream`.

    The stage inside the node has several passes, each of which takes one span of every rank's lane.
    """
    size = len(lanes.blocks)
    node_lanes = lanes.lanes(lanes.node_of(rank))
    passes = [*zip_longest(*node_lanes.values(), fillvalue=EMPTY)]
    rounds = lanes.between_nodes(rank)
    if call.op is None:
        assert node is not None
        messages.write(script, RankSchedule([], EMPTY, mirror(rounds)), algorithm, vectors, rank, size, 1, pacing)
        for spans in passes:
            script.in_node(node.allgather(spans, vectors.target, vectors.target))
        return
    node_sums = node_sum_region(script, vectors, node_lanes[rank])
    if node is not None:
        for spans in passes:
            script.in_node(node.reduce_scatter(spans, vectors.source, node_sums))
    else:
        by_rank = [dict(zip(node_lanes, spans, strict=True)) for spans in passes]
        _stream_in_node(script, vectors._replace(target=node_sums), by_rank, rank, size, pacing)
    longest = max(span.size for span in lanes.blocks.values())
    messages.write(
        script,
        RankSchedule(rounds, lanes.blocks[rank], []),
        algorithm,
        vectors._replace(source=node_sums, summed=True),
        rank,
        size,
        divisor_of(call, rank, size),
        pacing._replace(longest_shares=[longest] * len(lanes.nodes)),
    )


def _stream_in_node(
    script: Script, vectors: Vectors, passes: Sequence[Mapping[int, Span]], rank: int, size: int, pacing: Pacing
) -> None:
    """Append the messages that add up each rank's spans in rank order. All passes use the same scratch."""
    start = end = script.scratch_bytes
    for spans in passes:
        script.scratch_bytes = start
        steps = to_carriers(rank, {carrier: [span] if span.size else [] for carrier, span in spans.items()})
        schedule = RankSchedule([steps], spans[rank], [])
        into_span = vectors._replace(target_span=spans[rank])
        messages.write(script, schedule, FLAT["stream"], into_span, rank, size, 1, pacing)
        end = max(end, script.scratch_bytes)
    script.scratch_bytes = end


def node_sum_region(script: Script, vectors: Vectors, lane: Sequence[Span]) -> Region:
    """Return where to keep the node's sums of a lane: in the result if that has the room and type, else in scratch."""
    wide = widens(script.dtype, script.op)
    if not wide and vectors.target_span.size == vectors.n:
        return vectors.target
    region = _PackedRegion(*script.reserve(sum(span.size for span in lane), wide=wide))
    packed_starts = accumulate((span.size for span in lane), initial=0)
    region.starts = [0, *(span.lo for span in lane)]
    region.gaps = [0, *(span.lo - packed for span, packed in zip(lane, packed_starts, strict=False))]
    return region


class _PackedRegion(Region):
    """A region that holds some spans of the vector, without the gaps between them."""

    starts: Sequence[int]
    gaps: Sequence[int]
    """The elements that are left out before each of the `starts`."""

    def operand(self, element: int) -> Operand:
        return super().operand(element - self.gaps[bisect_right(self.starts, element) - 1])
