"""Which routine of in_memory.py serves each collective on a single node."""

from __future__ import annotations

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.comm.position import Position
from hpcdl.kernel.lines import NodeRoutine
from hpcdl.runtime.compile.buffer_layout import divisor_of, pieces_of, regions_of, scan_term_count
from hpcdl.runtime.compile.in_memory import NodeWriter
from hpcdl.runtime.compile.script import OUT, Region, X
from hpcdl.runtime.compile.signature import Signature, share


def node_writer(call: Signature, position: Position) -> NodeWriter:
    """Return this rank's cached writer of shared-memory routines for the call's type and reduction."""
    writer: NodeWriter | None = position.node_writers.get((call.dtype, call.op))
    if writer is None:
        me = position.node.index(position.rank)
        size = len(position.node)
        writer = NodeWriter(me, size, position.slot_bytes, call.dtype, call.op, native=position.native)
        position.node_writers[call.dtype, call.op] = writer
    return writer


def routine_of(call: Signature, position: Position, n: int) -> NodeRoutine:
    """Return this rank's routine for a call on n elements, where all ranks are on one node."""
    collective = call.collective
    rank = position.rank
    size = position.size
    node = node_writer(call, position)
    if collective == "allgatherv":
        spans = call.shares(n, size)
        itemsize = ITEMSIZES[call.dtype]
        return node.allgather(spans, Region(X, -spans[rank].lo * itemsize, itemsize), Region(OUT, 0, itemsize))
    if collective in PAIRWISE:
        return node.pairwise(*pieces_of(call, n, rank, size), push=collective in ("gather", "gatherv"))
    source, target = regions_of(call, n, rank, size)
    if collective in SCANS:
        ranks = scan_term_count(call, rank)
        return node.scan(n, ranks, source, target, ranks if call.op == "mean" else 1)
    divisor = divisor_of(call, rank, size)
    if call.kind == "shared":
        return node.in_place(share(n, rank, size), target, divisor)
    if collective == "allreduce":
        return node.allreduce(n, source, target, divisor)
    if collective == "reduce":
        return node.reduce(n, call.root, source, target, divisor)
    if collective == "reduce_scatter":
        return node.reduce_scatter(call.shares(n, size), source, target, divisor)
    spans = node.all_at(call.root, n) if collective == "broadcast" else call.shares(n, size)
    return node.allgather(spans, source, target)
