"""The room that the calls with counts have in the check between nodes; kernel/exchange_messages.c fills it.

Each rank's announcement of its lengths reaches all ranks. Its short pieces go only where they are needed. Nothing here
needs MPI.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace

from hpcdl.collectives import Span
from hpcdl.collectives.radix import exchanges
from hpcdl.comm.check import MARGIN_BYTES, Cargo, Leg
from hpcdl.comm.position import Position
from hpcdl.kernel.lines import Listing
from hpcdl.tuning import short

HEAD_BYTES, LENGTH_BYTES, ALIGNMENT = 40, 8, 16
"""An `Announcement` of kernel/exchange.h: its fields, and a length for each rank. It and each piece are aligned."""


def fitting_bytes(collective: str, size: int, capacity_bytes: int, senders: int, receivers: int) -> int:
    """Return how long pieces from `senders` to `receivers` ranks may be, to fit beside the announcements."""
    pieces = {"gatherv": senders, "allgatherv": senders, "scatterv": receivers}.get(collective, senders * receivers)
    announcement = -(-(HEAD_BYTES + size * LENGTH_BYTES) // ALIGNMENT) * ALIGNMENT
    return (capacity_bytes - senders * announcement) // pieces // ALIGNMENT * ALIGNMENT


def short_bytes(collective: str, position: Position) -> int:
    """Return the longest piece for which every hop has room, the same on all ranks. It may be negative."""
    check, size = position.check, position.size
    widths = short.widths(check.sizes)
    hops = [(check.capacity_bytes, widths.last, widths.node)]
    if widths.earlier:
        hops.append((check.capacity_bytes, widths.earlier, size - 1))
    for ranks, first in {len(node): node[0] for node in check.nodes if len(node) > 1}.items():
        hops.append((short.slot_bytes(len(check.nodes)), 1, size - 1))
        hops.append((replace(position, rank=first).slot_bytes, size, ranks - 1))
    return min(fitting_bytes(collective, size, *hop) for hop in hops)


def carrying_check(position: Position, node: tuple[int, ...]) -> tuple[Listing, tuple[bytes, ...]]:
    """Return the check with an outbox for each message; and for each peer, whose pieces are sent by way of it.

    That is a byte for each rank. The entry of this rank itself is for what it passes on in its `node`. The scratch has
    the inboxes, then a store for the node's announcements, then the outboxes.
    """

    def flags(ranks: Container[int]) -> bytes:
        return bytes(rank in ranks for rank in range(position.size))

    check = position.check
    legs = []
    receivers = [flags(node[1:])] * position.size
    rounds = exchanges(len(check.nodes), check.nodes.index(node)) if position.rank == node[0] else []
    end = check.scratch_bytes + check.capacity_bytes + (len(node) - 1) * short.slot_bytes(len(check.nodes))
    for exchange in rounds:
        outboxes = {}
        for target in (check.nodes[node_index] for node_index in exchange.targets):
            receivers[target[0]] = flags(target if exchange is rounds[-1] else range(position.size))
            outboxes[target[0]] = Span(end + MARGIN_BYTES, end + MARGIN_BYTES + check.capacity_bytes)
            end += MARGIN_BYTES + check.capacity_bytes
        legs.append(Leg((), outboxes, {}))
    return Listing(check.lines(Cargo(legs=legs)), scratch_bytes=end, checks=check.messages), tuple(receivers)
