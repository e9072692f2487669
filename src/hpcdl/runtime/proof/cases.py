"""The calls that `hpcdl verify --compiled` proves: each kind of memory, three types, and lengths for every path."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import product
from typing import Any

from hpcdl import settings
from hpcdl.collectives import Nodes
from hpcdl.collectives.catalogue import SCANS
from hpcdl.collectives.radix import REDUCING
from hpcdl.comm.position import Position
from hpcdl.errors import UnsupportedArrayError
from hpcdl.runtime.compile.messages import SEGMENT_BYTES
from hpcdl.runtime.compile.rounds import STRIPE_BYTES
from hpcdl.runtime.compile.signature import Counts, Signature, share
from hpcdl.runtime.compile.slots import ROUND_BYTES
from hpcdl.runtime.proof.prove import prove
from hpcdl.tuning import table

MEDIUM, LONG = 100_003, 1_500_001
"""Lengths besides a few elements for each rank: too long to ride on the check; long enough for chunks and pipelines."""
FLOAT_SUM, WIDENED, NO_SUM = ("float32", "sum"), ("bfloat16", "mean"), ("int64", "max")
WITH_COUNTS = "alltoallv", "allgatherv", "gatherv", "scatterv"
"""Their calls on host arrays have a path that compiles nothing: kernel/exchange.c."""


def has_other_choice() -> bool:
    """Return whether `auto` may depart from its built-in choice here, which is the one that is proved."""
    return bool(settings.TOPOLOGY or table.path())


def prove_algorithm(algorithm: Any, collective: str, nodes: Nodes, n: int | None = None, root: int = 0) -> Counter[str]:
    """Verify an algorithm on these nodes by symbolic execution, for several lengths, types and kinds of memory.

    Return how many calls were simulated in each execution mode, such as "a persistent plan". Raises ProofError if the
    compiled code is wrong, and ValueError if the algorithm cannot serve the collective on these nodes.
    """
    size = sum(map(len, nodes))
    played = Counter[str]()
    refused = set[str]()
    calls = [*product([2 * size + 1, MEDIUM] if n is None else [n], (FLOAT_SUM, WIDENED, NO_SUM), (False, True), [""])]
    if n is None:
        calls += [(LONG, FLOAT_SUM, False, ""), (LONG, WIDENED, True, "")]
        # Longer vectors are reduced in stripes. The two writers begin that at different lengths.
        calls += [(size * SEGMENT_BYTES + 1, WIDENED, False, "mixed"), (STRIPE_BYTES // 2 + 1, WIDENED, False, "nccl")]
        calls.append((size * ROUND_BYTES // 2 + 1, WIDENED, False, "ipc"))
    for length, (dtype, op), has_out, only_kind in calls:
        for kind, options in _configurations(nodes, may_be_shared=collective == "allreduce" and not has_out):
            if only_kind and (only_kind != kind or collective not in REDUCING or "device" in refused):
                continue
            if kind == "ipc" and not only_kind:  # it has the script of "nccl", but for its stripes
                continue
            template = Signature(collective, dtype, (length,), None, op, algorithm, root, None, kind)
            positions = [Position(rank, nodes, **options) for rank in range(size)]
            try:
                played.update(prove(signatures := signatures_of(template, size, has_out=has_out), positions))
                if (collective, kind, has_out) == ("alltoallv", "private", True):
                    played.update(prove([*map(_as_list, signatures)], positions))
            except UnsupportedArrayError:
                if not played:
                    raise
                refused.add(kind)
                break  # it serves no arrays on GPUs
    return played


def _configurations(nodes: Nodes, *, may_be_shared: bool) -> list[tuple[str, dict[str, Any]]]:
    """Return the configurations to verify, as (kind of memory, options of each `Position`), with the GPU cases last."""
    configurations: list[tuple[str, dict[str, Any]]] = [("private", {})]
    if max(map(len, nodes)) > 1:
        configurations += [("private", {"memory": False, "queues": False}), ("private", {"native": False})]
        configurations += [("shared", {}), ("shared", {"native": False})] * may_be_shared
    if len(nodes) > 1:
        order = tuple(rank for node in (*nodes[1::2], *nodes[::2]) for rank in node)  # two switches, cabled in turn
        configurations += [("private", {"over_tcp": False}), ("private", {"switch_order": order})]
    by_ipc: list[tuple[str, dict[str, Any]]] = [("ipc", {})] if max(map(len, nodes)) > 1 else []
    return [*configurations, ("mixed", {}), ("device", {}), ("nccl", {}), *by_ipc]


def _as_list(call: Signature) -> Signature:
    """Return an all-to-all with a buffer of bytes for each piece, as torch's `all_to_all` makes it."""
    return call._replace(dtype="uint8", shape=(), out=None, counts=call.counts._replace(listed=True))


def signatures_of(template: Signature, size: int, *, has_out: bool) -> list[Signature]:
    """Return each rank's signature (shapes, counts and op) for a test call of about the template's length.

    Where the collective can work in place, `has_out` gives it a separate out. Collectives with counts get pieces of
    unequal lengths.
    """
    collective, root, (n,) = template.collective, template.root, template.shape
    per_rank = -(-n // size)
    counts = [tuple(per_rank * ((rank + 2 * peer + 1) % 4) // 2 for peer in range(size)) for rank in range(size)]
    template = template._replace(op=template.op if collective in (*REDUCING, *SCANS) else None)
    signatures = []
    for rank in range(size):
        x = n
        out = n if has_out else None
        call_counts: Any = None
        if collective == "reduce_scatter" and has_out:
            out = share(n, rank, size).size
        elif collective == "allgather" and has_out:
            x = share(n, rank, size).size
        elif (collective == "reduce" and rank != root) or (collective, rank) == ("exscan", 0):
            out = None
        elif collective == "alltoall":
            x = out = per_rank * size
        elif collective == "alltoallv":
            received = tuple(row[rank] for row in counts)
            x = sum(counts[rank])
            out = sum(received)
            call_counts = Counts(counts[rank], received, max(map(max, counts)))
        elif collective in ("gather", "scatter"):
            x, out = _rooted_lengths(collective, [per_rank] * size, rank, root)
        elif collective in ("gatherv", "scatterv", "allgatherv"):
            call_counts = tuple(row[0] for row in counts)
            x, out = _rooted_lengths(collective, call_counts, rank, rank if collective == "allgatherv" else root)
        signatures.append(template._replace(shape=(x,), out=None if out is None else (out,), counts=call_counts))
    return signatures


def _rooted_lengths(collective: str, lengths: Sequence[int], rank: int, root: int) -> tuple[int, int | None]:
    """Return the lengths of a rank's x and out in a gather or a scatter. Only the root has both arrays."""
    if rank != root:
        return lengths[rank], None
    return (sum(lengths), lengths[rank]) if collective in ("scatter", "scatterv") else (lengths[rank], sum(lengths))
