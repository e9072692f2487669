"""The reduce-scatter of `by_node`, in which each sum ends on its block's owner. Its mirror is the all-gather.

On every node one rank *carries* each block: the owner on its own node, and elsewhere the rank at the owner's position.
A rank's lane is the blocks that it carries. A node first adds up each block on its carrier, and the carriers then
reduce it towards the owner. So a node sends its terms of the other nodes' blocks once, and nothing else.

A node that owns much more than the others would receive much more, or in an all-gather send it. Under `direct` it
therefore leaves a part to *helpers*, which collect the other nodes' terms and pass on only their sum.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from math import ceil
from typing import NamedTuple

from ..lower_bounds import least_sent
from ..schedule import Reduce, ReduceScatter, Round, Send, Span, Step

MANY_NODES, MOST_NODES = 32, 64
"""A lane has a piece for each node, and so takes longer to compile than a slice. From the first number of nodes on,
delivering even shares adds only 3 %, so only `direct` takes these lanes. Beyond the second number none does."""
TOLERANCE = 1.02
"""A node may exceed the lower bound by this factor before it takes helpers, which cost a round."""


class Piece(NamedTuple):
    """A part of one rank's block."""

    node: int
    member: int
    """The owner's index among the ranks of `node`."""
    span: Span
    collector: int
    """The node to which the others send their terms: the owner's, or a helper."""


class OwnerLanes:
    """The lanes of one reduce-scatter. `flat` runs between the nodes, and must leave block b with node b."""

    def __init__(
        self, nodes: Sequence[Sequence[int]], blocks: Mapping[int, Span], flat: ReduceScatter, *, with_helpers: bool
    ) -> None:
        """`blocks` has each rank's block. Only `direct` can run `with_helpers`."""
        self.nodes = [sorted(ranks) for ranks in nodes]
        self.blocks = blocks
        self._flat = flat
        self._pieces = [
            piece
            for node, parts in enumerate(_collectors(shares_of(nodes, blocks), with_helpers=with_helpers))
            for piece in _pieces_of(node, [blocks[rank] for rank in self.nodes[node]], parts)
        ]

    def node_of(self, rank: int) -> int:
        """Return the index of a rank's node."""
        return next(node for node, ranks in enumerate(self.nodes) if rank in ranks)

    def carrier(self, piece: Piece, node: int) -> int:
        """Return the rank that carries a piece on a node. On a smaller node, neighbouring owners share a carrier."""
        ranks = self.nodes[node]
        return ranks[piece.member * len(ranks) // len(self.nodes[piece.node])]

    def lanes(self, node: int) -> dict[int, list[Span]]:
        """Return the spans that each rank of a node carries, in ascending order and joined where they touch."""
        lanes: dict[int, list[Span]] = {rank: [] for rank in self.nodes[node]}
        for piece in sorted(self._pieces, key=lambda piece: piece.span):
            lane = lanes[self.carrier(piece, node)]
            start = lane.pop().lo if lane and lane[-1].hi == piece.span.lo else piece.span.lo
            lane.append(Span(start, piece.span.hi))
        return lanes

    def rounds(self, rank: int) -> list[Round]:
        """Return all of a rank's rounds: one inside its node, then those between the nodes."""
        inside = to_carriers(rank, self.lanes(self.node_of(rank)))
        return [steps for steps in (inside, *self.between_nodes(rank)) if steps]

    def between_nodes(self, rank: int) -> list[Round]:
        """Return the rounds in which a rank reduces its lane with the other nodes' carriers."""
        here = self.node_of(rank)
        count = len(self.nodes)
        carried = [piece for piece in self._pieces if self.carrier(piece, here) == rank]
        kept = defaultdict[int, list[Piece]](list)
        for piece in carried:
            if piece.collector == piece.node:
                kept[piece.node].append(piece)
        # The flat algorithm reduces a vector of one element for each node, which stands for that node's pieces.
        rounds: list[list[Step]] = [
            [type(step)(self.carrier(piece, step.peer), piece.span) for step in steps for piece in kept[step.span.lo]]
            for steps in self._flat(range(count), here, Span(0, count))
        ]
        from_helpers: list[Step] = []
        for piece in (piece for piece in carried if piece.collector != piece.node):
            helper = self.carrier(piece, piece.collector)
            if here == piece.node:
                from_helpers.append(Reduce(helper, piece.span))
            elif here == piece.collector:
                senders = (node for node in range(count) if node not in (here, piece.node))
                rounds[0] += [Reduce(self.carrier(piece, node), piece.span) for node in senders]
                from_helpers.append(Send(self.carrier(piece, piece.node), piece.span))
            else:
                rounds[0].append(Send(helper, piece.span))
        return [tuple(steps) for steps in (*rounds, from_helpers) if steps]


def to_carriers(rank: int, lanes: Mapping[int, Sequence[Span]]) -> Round:
    """Return the round in which a node's ranks add up each lane on its carrier.

    The first spans of all lanes go first, then the second ones, each time with the peers in `direct`'s order.
    """
    ranks = [*lanes]
    me = ranks.index(rank)
    peers = [*ranks[me + 1 :], *ranks[:me]]
    passes = zip_longest(*(lanes[peer] for peer in peers))
    sends = [Send(peer, span) for spans in passes for peer, span in zip(peers, spans, strict=True) if span]
    return (*sends, *(Reduce(peer, span) for span in lanes[rank] for peer in reversed(peers)))


def shares_of(nodes: Sequence[Sequence[int]], blocks: Mapping[int, Span] | Sequence[Span]) -> list[int]:
    """Return the elements that each node's ranks own."""
    return [sum(blocks[rank].size for rank in ranks) for ranks in nodes]


def needs_helpers(shares: Sequence[int]) -> bool:
    """Return whether a node would exceed the lower bound if it sent its share to each other node itself."""
    return (len(shares) - 1) * max(shares) > TOLERANCE * least_sent("allgather", shares)


def is_skewed(shares: Sequence[int]) -> bool:
    """Return whether, without helpers, the largest share takes longer than reducing even shares and delivering it."""
    count = len(shares)
    return (count - 2) * max(shares) * count > (count - 1) * sum(shares)


def _collectors(shares: Sequence[int], *, with_helpers: bool) -> list[list[tuple[int, int]]]:
    """Divide each node's share into parts (collector, elements), so that no node receives more than the lower bound."""
    if not (with_helpers and needs_helpers(shares)):
        return [[(node, share)] for node, share in enumerate(shares)]
    # A node receives its share from count - 1 others. Each element left to a helper moves count - 2 of these there.
    count = len(shares)
    bound = least_sent("allgather", shares)
    room = [ceil((bound - (count - 1) * share) / (count - 2)) for share in shares]
    divided = []
    for node, share in enumerate(shares):
        parts = []
        for helper in range(count):
            if (length := min(-room[node], room[helper])) > 0:
                parts.append((helper, length))
                room[node] += length
                room[helper] -= length
        divided.append([(node, share - sum(length for _, length in parts)), *parts])
    return divided


def _pieces_of(node: int, blocks: Sequence[Span], parts: Sequence[tuple[int, int]]) -> Iterator[Piece]:
    """Cut a node's blocks, taken one after the other, where its parts end."""
    unused = iter(parts)
    collector, left = next(unused)
    for member, (lo, hi) in enumerate(blocks):
        while lo < hi:
            while not left:
                collector, left = next(unused)
            length = min(left, hi - lo)
            yield Piece(node, member, Span(lo, lo + length), collector)
            lo += length
            left -= length
