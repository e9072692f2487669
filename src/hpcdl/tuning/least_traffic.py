"""Where `auto` takes the algorithm that sends the least between nodes.

The cost model cannot find it: it takes a node's ranks to be consecutive, and all blocks to be equal.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcdl.collectives.algorithms.owner_lanes import MANY_NODES, MOST_NODES, is_skewed, needs_helpers
from hpcdl.tuning.model import FEW_GPU_NODES, HOST, Shape
from hpcdl.tuning.streaming import LEAST_PART_BYTES, NODES, streamed_choice

GATHERED_BYTES = 512 << 10
"""From this length on, an `allgatherv` sends a piece to each node and not to each rank, which takes a round more."""
CHAINED_BYTES = 256 << 10
"""With this much of a broadcast for each rank, filling the pipeline of a long chain adds less than a quarter."""


def least_traffic_choice(collective: str, nbytes: int, shape: Shape, kind: str, shares: Sequence[int]) -> str | None:
    """Return the algorithm for a long call between nodes, or None if other rules or the cost model decide.

    `shares` is in proportion to what each node's ranks own.
    """
    nodes = len(shape.sizes)
    has_lanes = 1 < nodes < shape.size
    if collective == "allgatherv" and nbytes >= GATHERED_BYTES:
        if _is_long(nbytes, shape) and (has_lanes or needs_helpers(shares)):
            return "by_node:direct"
        return "by_node:circulant" if has_lanes else None  # it is quick to compile, and the counts may keep changing
    if collective == "broadcast" and kind in HOST and max(NODES) < nodes <= MOST_NODES:
        chain = "by_node:chain" if has_lanes else "chain"
        return chain if nbytes >= CHAINED_BYTES * shape.size else None
    if collective in ("reduce_scatter", "allgather") and _is_long(nbytes, shape):
        return _choice_for_blocks(collective, nbytes, shape, kind, shares)
    return None


def needs_two_levels(collective: str, nbytes: int, shape: Shape) -> bool:
    """Return whether a flat algorithm is ruled out, as it could cross between nodes once for each rank."""
    is_rooted = collective in ("reduce", "broadcast")
    has_scattered_blocks = collective in ("reduce_scatter", "allgather") and not shape.is_consecutive
    return (is_rooted or has_scattered_blocks) and _is_long(nbytes, shape) and len(shape.sizes) < shape.size


def _is_long(nbytes: int, shape: Shape) -> bool:
    return 1 < len(shape.sizes) <= MOST_NODES and nbytes >= LEAST_PART_BYTES * shape.size


def _choice_for_blocks(collective: str, nbytes: int, shape: Shape, kind: str, shares: Sequence[int]) -> str | None:
    """Return the algorithm for a long reduce-scatter or all-gather, or None if any will do."""
    nodes = len(shape.sizes)
    gathers = collective == "allgather"
    avoids_ring = kind not in HOST and nodes > FEW_GPU_NODES  # NCCL would launch a group for each of its rounds
    if nodes == shape.size:  # a reduce-scatter then keeps its algorithm, and so its bits
        return "direct" if gathers and avoids_ring and nodes < MANY_NODES else None
    if is_skewed(shares) or (gathers and needs_helpers(shares)):
        return "by_node:direct"
    if nodes >= MANY_NODES and min(shape.sizes) == max(shape.sizes):
        return None
    if avoids_ring:
        return "by_node:direct" if gathers else "by_node:stream"
    return streamed_choice(collective, nbytes, shape, kind) or "by_node:ring"
