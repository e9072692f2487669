"""Where `auto` takes `stream` and `chain`. What they gain, the cost model does not see: it knows no pipelines, no
16-bit floats, and no node that is slow or late. The rule depends on no timing, so the bits do not."""

from __future__ import annotations

from hpcdl.tuning.model import HOST, Shape

NODES = range(3, 17)
"""Beyond 16, messages from all to all leave the first switch."""
PAIR_BYTES = 512 << 10
"""Between two nodes every algorithm sends the same, and adds to the same bits. From this length `stream` is taken for
its lossless code, and for its wide window, which keeps the link busy between polls. For the code, a reduce-scatter of
this length takes it on more nodes too."""
LEAST_BYTES, LEAST_PART_BYTES = 256 << 10, 32 << 10
"""Of the vector, and of what one rank owns of it: below, the number of messages decides."""


def streamed_choice(collective: str, nbytes: int, shape: Shape, kind: str) -> str | None:
    """Return the algorithm for a long reduction or broadcast on few nodes, and None for any other call."""
    name = {"allreduce": "stream", "reduce_scatter": "stream", "broadcast": "chain"}.get(collective)
    nodes = len(shape.sizes)
    suits_node_count = nodes in NODES or (nodes == 2 and collective != "broadcast")
    if name is None or kind not in HOST or not suits_node_count:
        return None
    if (nodes == 2 or collective == "reduce_scatter") and nbytes < PAIR_BYTES:
        return None
    if nbytes < max(LEAST_BYTES, LEAST_PART_BYTES * nodes * min(shape.sizes)):
        return None
    return name if nodes == shape.size else f"by_node:{name}"
