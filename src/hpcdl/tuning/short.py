"""Which calls are short: their data rides on the messages of the check, by `radix`."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from hpcdl.collectives import Span
from hpcdl.collectives.catalogue import SCANS
from hpcdl.collectives.radix import REDUCING, parts_of, radix_cost

SENT_BYTES = 128 << 10
"""The most that one of more than two nodes sends in a short call. Beyond it, algorithms for long vectors send less."""
ADDED_BYTES, COPIED_BYTES = 1 << 20, 128 << 10
"""The most that a node's first rank adds up or collects alone, before the node's ranks had better share that work."""
FABRIC_BYTES = 8 << 10
"""On a fabric, a piece of this length is sent after the check: its two copies would take longer than that round."""
PIECES = 4096
"""The most pieces of an all-to-all that a node's first rank sorts: each takes about 10 us to compile.
Also the most terms that the kernel adds in one move."""
TCP_EAGER_BYTES = (64 << 10) - 96
"""The most data in a message of the check that Open MPI sends eagerly over TCP: 64 KiB with the headers."""


def is_sent_in_halves(collective: str, sizes: tuple[int, ...], nbytes: int) -> bool:
    """Return whether two ranks should sum by `ring` over TCP, as only half of the vector can be sent eagerly.

    The first half travels with the check. That makes two trips for the three of a rendezvous, and gives the same bits.
    """
    return collective == "allreduce" and sizes == (1, 1) and TCP_EAGER_BYTES < nbytes <= 2 * TCP_EAGER_BYTES


def room_bytes(nodes: int) -> int:
    """Return the most data in a message of the check. Two nodes exchange whole vectors at the cost of a ring."""
    return 256 << 10 if nodes == 2 else 16 << 10


def slot_bytes(nodes: int) -> int:
    """Return the most data that a rank hands to its node's first rank, or that this one hands out."""
    return 256 << 10 if nodes == 2 else 128 << 10


def sends_raw(sizes: tuple[int, ...]) -> bool:
    """Return whether nodes of these sizes send only their ranks' own numbers, and no partial sums."""
    return widths(sizes).last == 1


def is_short(collective: str, sizes: tuple[int, ...], vector_bytes: int, share_bytes: int, *, halves: bool) -> bool:
    """Return whether a call on nodes of these sizes is short. All ranks get the same answer.

    `share_bytes` is the size of a rank's largest part. `halves` are 16-bit floats.
    """
    if len(sizes) < 2:
        return False
    ranks, node, earlier, last, messages = widths(sizes)
    if collective in SCANS:  # every rank gathers all vectors, and adds up those that it needs in one move
        return ranks <= PIECES and is_short("allgather", sizes, ranks * vector_bytes, vector_bytes, halves=halves)

    def input_bytes(count: int) -> int:
        return (
            min(vector_bytes, count * share_bytes)
            if collective in ("allgather", "gather", "alltoall")
            else vector_bytes
        )

    output_bytes = share_bytes if collective in ("reduce_scatter", "scatter", "alltoall") else vector_bytes
    message = min(input_bytes(last), node * output_bytes)
    if collective == "alltoall":
        if node * ranks > PIECES:
            return False
        message = last * node * share_bytes // ranks
    message = max(message, input_bytes(earlier) if earlier else 0)
    message *= 2 if halves and collective in REDUCING and not sends_raw(sizes) else 1
    if message > room_bytes(len(sizes)) or (len(sizes) > 2 and message * messages > SENT_BYTES):
        return False
    handed = max(input_bytes(1), min(vector_bytes, (node - 1) * output_bytes))
    fits_one_rank = node * vector_bytes <= ADDED_BYTES if collective in REDUCING else input_bytes(node) <= COPIED_BYTES
    if collective == "broadcast" and not fits_one_rank:  # its two copies take longer than a round for the check alone
        return False
    return node == 1 or (handed <= slot_bytes(len(sizes)) and fits_one_rank)


class Widths(NamedTuple):
    """For how many ranks the messages of the check speak."""

    ranks: int
    node: int
    """The ranks of the largest node."""
    earlier: int
    """The most ranks that a message speaks for before the last round; 0 if there is only one round."""
    last: int
    """The same in the last round."""
    messages: float
    """Of one node."""


@lru_cache(maxsize=64)
def widths(sizes: tuple[int, ...]) -> Widths:
    """Return the `Widths` of nodes of these sizes."""
    parts = parts_of(Span(0, len(sizes)))
    inner = [each for part in parts if part.size > 1 for each in parts_of(part)]
    earlier, last = (max((sum(sizes[lo:hi]) for lo, hi in spans), default=0) for spans in (inner, parts))
    return Widths(sum(sizes), max(sizes), earlier, last, radix_cost(len(sizes), 0).messages)
