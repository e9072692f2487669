"""The check with which every call begins, as lines for the kernel.

On one node the ranks compare their codes in shared memory. Otherwise they hand them to their node's first rank, and the
first ranks make the exchanges of `radix` and hand the verdict back. Each message has a header with the lowest and
highest code so far, and each receive has room for any cargo after it.

Calls in flight overlap. Gates keep them in order wherever the other side matches by order.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from hpcdl.collectives import Nodes, Span
from hpcdl.collectives.radix import MAX_RADIX, exchanges, parts_of
from hpcdl.kernel.instructions import HEADER_BYTES, INWARD, OUTWARD, SCRATCH
from hpcdl.kernel.lines import (
    Enter,
    InNode,
    Irecv,
    Isend,
    Join,
    Leave,
    Line,
    Merge,
    NodeRoutine,
    Post,
    Stamp,
    Verdict,
    Wait,
)
from hpcdl.tuning.short import room_bytes

MARGIN_BYTES = 64
"""The room for the header before a message's data; a whole cache line, so that the data is aligned."""
EAGER_BYTES = 64 << 10
"""The longest message that MPI sends eagerly. A one-round check has this room for an algorithm's first messages."""


class Leg(NamedTuple):
    """The cargo of one round: the lines that pack it, and each peer's bytes in the scratch."""

    packing: Sequence[Line]
    sent: Mapping[int, Span]
    received: Mapping[int, Span]


class Cargo(NamedTuple):
    """The data of a short call. Only `outward`, after its barrier, and `unpacking` write to the caller's arrays."""

    inward: NodeRoutine | None = None
    legs: Sequence[Leg] = ()
    outward: NodeRoutine | None = None
    unpacking: Sequence[Line] = ()


class Check:
    """One rank's part in the check. The `nodes` are those whose ranks share memory."""

    def __init__(self, nodes: Nodes, rank: int) -> None:
        self.nodes, self.sizes = nodes, tuple(map(len, nodes))
        node_index, node = next((index, node) for index, node in enumerate(nodes) if rank in node)
        self._shares_node = len(node) > 1
        self.capacity_bytes = max(room_bytes(len(nodes)), EAGER_BYTES if len(nodes) <= MAX_RADIX else 0)
        """The most data in one message."""
        self._rounds: list[tuple[list[int], list[int]]] = []
        if rank == node[0]:
            for exchange in exchanges(len(nodes), node_index):
                senders = [nodes[source][0] for source, _ in exchange.sources]
                receivers = [nodes[target][0] for target in exchange.targets]
                self._rounds.append((senders, receivers))
        sources = [source for sources, _ in self._rounds for source in sources]
        self.inboxes = {
            peer: MARGIN_BYTES + index * (MARGIN_BYTES + self.capacity_bytes) for index, peer in enumerate(sources)
        }
        """Where the data of each peer's message arrives in the scratch."""
        self.scratch_bytes = len(sources) * (MARGIN_BYTES + self.capacity_bytes) + MARGIN_BYTES * bool(sources)
        self.rounds = len(self._rounds)
        self.messages = len(sources) + sum(len(targets) for _, targets in self._rounds)

    def lines(self, cargo: Cargo = Cargo(), *, holds_node: bool = False) -> list[Line]:  # noqa: B008
        """Return the lines of the check. With `holds_node`, later calls stay out of OUTWARD until this one ends."""
        if len(self.nodes) == 1:
            return [InNode(None, INWARD), Join(), Verdict()]
        lines: list[Line] = []
        message_numbers: dict[tuple[type[Post], int], int] = {}

        def post(kind: type[Post], peer: int, lo: int, hi: int) -> None:
            """Append an Isend or Irecv of a header and the scratch bytes `lo` to `hi`."""
            message_numbers[kind, peer] = len(message_numbers)
            lines.append(kind(SCRATCH, lo - HEADER_BYTES, hi, peer))

        def receive_all() -> None:
            for peer, lo in self.inboxes.items():
                post(Irecv, peer, lo, lo + self.capacity_bytes)

        # A call's lines up to its first wait run when it is started, so they need no gate.
        if self._shares_node:
            lines.append(InNode(cargo.inward, INWARD))
            receive_all()
            lines += [Join()] if self._rounds else []
        send_waits: list[Line] = []
        empty = Span(self.scratch_bytes, self.scratch_bytes)
        for gate, (sources, targets) in enumerate(self._rounds):
            packing, sent, _ = cargo.legs[gate] if cargo.legs else Leg((), {}, {})
            spans = {peer: sent.get(peer, empty) for peer in targets}
            lines += [*send_waits, *packing]
            lines += [Stamp(lo - HEADER_BYTES) for lo in {lo for lo, _ in spans.values()}]
            lines.append(Enter(gate))
            for peer, span in spans.items():
                post(Isend, peer, *span)
            lines.append(Leave())
            if not gate and not self._shares_node:
                receive_all()
            for peer in sources:
                lines += [Wait([message_numbers[Irecv, peer]]), Merge(self.inboxes[peer] - HEADER_BYTES)]
            send_waits = [Wait([message_numbers[Isend, peer]]) for peer in targets]
        if self._shares_node:
            lines += [Enter(len(self._rounds)), InNode(cargo.outward, OUTWARD)]
            lines += [Join()] if holds_node else [Leave(), Join()]
        return [*lines, *send_waits, Verdict(), *cargo.unpacking]

    def is_direct(self, group: Sequence[int]) -> bool:
        """Return whether the group is the whole communicator, one rank a node, and all exchange codes in one round."""
        return len(group) == sum(self.sizes) == len(self.nodes) == len(parts_of(Span(0, len(self.nodes))))

    def in_parts(self, first: Container[int]) -> tuple[list[Line], dict[int, int], list[Line], list[Line]]:
        """Split the lines of a one-round check, so that a caller can wait for the `first` peers before the others.

        Return the lines before any wait, each peer's message number, the waits for `first`, and the remaining lines.
        """
        lines = self.lines()
        count = len(self.inboxes)
        first_wait = next(number for number, line in enumerate(lines) if isinstance(line, Wait))
        lines_by_peer = {
            peer: lines[first_wait + 2 * number : first_wait + 2 * number + 2]
            for number, peer in enumerate(self.inboxes)
        }
        waits = (line.messages[0] for line in lines[first_wait:] if isinstance(line, Wait))
        receives = dict(zip(self.inboxes, waits, strict=False))
        first_lines = [line for peer in lines_by_peer if peer in first for line in lines_by_peer[peer]]
        other_lines = [line for peer in lines_by_peer if peer not in first for line in lines_by_peer[peer]]
        return lines[:first_wait], receives, first_lines, other_lines + lines[first_wait + 2 * count :]

    def skipped(self, *, holds_node: bool = False) -> list[Line]:
        """Return the lines that replace a skipped check. They send nothing, but keep overlapping calls in order."""
        gates = range(len(self._rounds) + self._shares_node)
        lines: list[Line] = []
        for gate in gates:
            lines += [Enter(gate), Leave()]
        return [*(lines[:-1] if holds_node and self._shares_node else lines), Verdict()]
