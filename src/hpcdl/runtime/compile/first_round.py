"""A short all-reduce by a named algorithm sends its first round between nodes in the check, which so costs no round.

That round is the *opening*: all that leaves a node before anything has reached it. Only a node's first rank takes part
in the check, so it forms those messages from its node's inputs, with the schedule's sums, and passes on those that
arrive. They wait in scratch until the verdict. Then each rank runs its script without them.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, Nodes, Reduce, Send, Span, overlap
from hpcdl.collectives.algorithm_spec import Pattern, Writer
from hpcdl.collectives.order import reordered
from hpcdl.collectives.radix import exchanges
from hpcdl.collectives.schedule import Rounds, as_round
from hpcdl.comm.check import MARGIN_BYTES, Cargo, Leg
from hpcdl.kernel.instructions import BARRIER, SCRATCH, Instruction, Move, Operand
from hpcdl.kernel.lines import Irecv, Isend, Line, NodeRoutine, Post, Wait
from hpcdl.runtime.compile import messages as message_writer
from hpcdl.runtime.compile.compiler import Code
from hpcdl.runtime.compile.pipeline import pipelined
from hpcdl.runtime.compile.relay import Relayed
from hpcdl.runtime.compile.script import NOT_WIDENED, Region, Script, X, kernel_op, whole_lines
from hpcdl.runtime.compile.signature import AUTO
from hpcdl.runtime.compile.streamed import EAGER_BYTES
from hpcdl.tuning.short import TCP_EAGER_BYTES, slot_bytes

MOST_RANKS = 64
"""Every rank works out the opening of all, which for a ring takes time in the square of their number."""


class ScheduledSend(NamedTuple):
    """A message of the schedule. It carries the sender's input plus the `terms` that the sender has received so far."""

    sender: int
    receiver: int
    span: Span
    terms: tuple[ScheduledSend, ...]


type Opening = Mapping[tuple[int, int], Sequence[ScheduledSend]]
"""By the first ranks of the sending and the receiving node: the messages that travel as one, in this order."""


def opening_of(code: Code) -> Opening:
    """Return a call's opening if the check can carry all of it, and else an empty one. All ranks get the same."""
    call, position, algorithm, check = code.call, code.position, code.algorithm, code.position.check
    if call.collective != "allreduce" or isinstance(call.algorithm, Relayed):
        return {}
    if code.requested == AUTO and not code.is_sent_in_halves:
        return {}
    if not isinstance(algorithm, Algorithm) or algorithm.writer is not Writer.MESSAGES or position.size > MOST_RANKS:
        return {}
    nodes = check.nodes
    slot_size = slot_bytes(len(check.nodes))
    # The vector must be too short to be reduced in stripes, and a node's inputs must fit its slots.
    max_bytes = message_writer.SEGMENT_BYTES
    if position.has_queues:
        max_bytes = min(max_bytes, slot_size) if position.memory else 0
    if len(nodes) == 1 or code.n * code.script.itemsize > max_bytes:
        return {}
    capacity_bytes = min(check.capacity_bytes, TCP_EAGER_BYTES if code.is_sent_in_halves else EAGER_BYTES)
    reduce_scatter = reordered(algorithm, position.switch_order).reduce_scatter
    ranks = range(position.size)
    leader_of = {rank: node[0] for node in nodes for rank in node}
    itemsize = _itemsize(code)
    opening = defaultdict(list)
    pair_bytes = Counter[tuple[int, int]]()
    forwarded_bytes = Counter[int]()
    for node, targets in zip(nodes, _targets_in_check(nodes), strict=True):
        for message in _messages_leaving_node(node, lambda rank: reduce_scatter(ranks, rank, Span(0, code.n))):
            pair = (node[0], target := leader_of[message.receiver])
            nbytes = message.span.size * itemsize
            opening[pair].append(message)
            pair_bytes[pair] += nbytes
            if message.receiver != target:
                forwarded_bytes[target] += nbytes
            if target not in targets or pair_bytes[pair] > capacity_bytes or forwarded_bytes[target] > slot_size:
                return {}
    return opening


def with_opening(code: Code, opening: Opening) -> tuple[list[Line], int]:
    """Return a call's lines and the size of their scratch: the check with the opening, then the rest of the script."""
    check = code.position.check
    rank = code.position.rank
    builder = _CargoBuilder(code, opening)
    cargo = builder.cargo()
    scratch_offset = builder.script.scratch_bytes
    piggybacked = defaultdict[tuple[type, int], deque[Operand | None]](deque)
    for message in (message for messages in opening.values() for message in messages if message.sender == rank):
        piggybacked[Isend, message.receiver].append(None)
    for sender, place in builder.arrived:
        piggybacked[Irecv, sender].append(place)
    rest = _without_piggybacked(piggybacked, pipelined(code.script), check.messages, _itemsize(code), scratch_offset)
    if code.is_sent_in_halves and code.algorithm.pattern is Pattern.RING:
        rest = _adding_from_inbox(rest)
    return [*check.lines(cargo), *rest], scratch_offset + code.script.scratch_bytes


def _adding_from_inbox(lines: Iterable[Line]) -> Iterator[Line]:
    """Yield the lines of a ring of two ranks, with the one term that arrives added where it lies, and not copied."""
    copied: dict[Operand, Operand] = {}
    for line in lines:
        if not isinstance(line, Move):
            yield line
        elif not copied:
            copied[line.target] = line.sources[0]
        else:
            yield line._replace(sources=tuple(copied.get(source, source) for source in line.sources))


def _targets_in_check(nodes: Nodes) -> Iterator[set[int]]:
    """Yield for each node the ranks to which it sends in the check."""
    for node_index in range(len(nodes)):
        yield {nodes[target][0] for exchange in exchanges(len(nodes), node_index) for target in exchange.targets}


def _messages_leaving_node(node: Sequence[int], rounds_of: Callable[[int], Rounds]) -> list[ScheduledSend]:
    """Play a node's ranks until each waits for another node. Return the messages that have left the node by then."""
    sent = list[ScheduledSend]()
    unread = defaultdict[tuple[int, int], deque[ScheduledSend]](deque)

    def run_rank(rank: int) -> Iterator[None]:
        terms: tuple[ScheduledSend, ...] = ()
        for steps in map(as_round, rounds_of(rank)):
            for step in steps:
                if isinstance(step, Send) and step.span.size:
                    sent.append(ScheduledSend(rank, step.peer, step.span, terms))
                    unread[rank, step.peer].append(sent[-1])
            for step in steps:
                if not isinstance(step, Send) and step.span.size:
                    while not (isinstance(step, Reduce) and unread[step.peer, rank]):
                        yield
                    terms += (unread[step.peer, rank].popleft(),)

    players = [*map(run_rank, node)]
    previous_count = -1
    while previous_count < len(sent):
        previous_count = len(sent)
        for player in players:
            next(player, None)
    return [message for message in sent if message.receiver not in node]


def _sends_float32(code: Code) -> bool:
    """Return whether the script's terms travel as float32, as they do where some are partial sums of 16-bit floats."""
    algorithm = code.algorithm
    assert isinstance(algorithm, Algorithm)
    is_pair = code.position.size == 2 and not algorithm.own
    return widens(code.call.dtype, code.call.op) and not (algorithm.raw or is_pair)


def _itemsize(code: Code) -> int:
    """Return the bytes of an element in the opening's messages."""
    return 4 if _sends_float32(code) else code.script.itemsize


class _CargoBuilder:
    """Builds one rank's `Cargo` for an opening. `script` counts the scratch, which begins with the check's."""

    def __init__(self, code: Code, opening: Opening) -> None:
        self._check, self._rank, self._n, self._opening = code.position.check, code.position.rank, code.n, opening
        self._node = next(node for node in self._check.nodes if self._rank in node)
        self.script = Script(code.script.dtype, code.script.op)
        self._wide = _sends_float32(code)
        self.script.scratch_bytes = whole_lines(self._check.scratch_bytes)
        self._itemsize = _itemsize(code)
        self.arrived: list[tuple[int, Operand]] = []
        """The sender of each message for this rank, and where it lies after the check."""

    def cargo(self) -> Cargo:
        """Return what the rank does in the check. The other ranks of a node reach its first through their slots."""
        packing, sent = self._pack() if self._rank == self._node[0] else ([], {})
        distributing = self._distribute()
        later_legs = [Leg((), sent, {})] * self._check.rounds
        if len(self._node) == 1:
            return Cargo(legs=[Leg(packing, sent, {}), *later_legs[1:]])
        if self._rank == self._node[0]:
            return Cargo(self._routine([BARRIER, *packing]), later_legs, self._routine([*distributing, BARRIER]))
        copy_to_slot = Move(self._input_region(self._rank).operand(0), ((X, 0, NOT_WIDENED),), self._n)
        return Cargo(self._routine([copy_to_slot, BARRIER]), (), self._routine([BARRIER, *distributing]))

    def _pack(self) -> tuple[list[Move], dict[int, Span]]:
        """Return the moves that form this node's messages, and their bytes in the scratch by the receiving node."""
        moves = list[Move]()
        sent = {}
        for (source, target), messages in self._opening.items():
            if source == self._rank:
                self.script.scratch_bytes += MARGIN_BYTES
                lo = offset = self.script.reserve(
                    sum(message.span.size for message in messages), wide=self._wide
                ).origin
                for message in messages:
                    place = Region(SCRATCH, offset - message.span.lo * self._itemsize, self._itemsize, self._wide)
                    moves += self._sum_moves(message, message.span, place)
                    offset += message.span.size * self._itemsize
                sent[target] = Span(lo, offset)
        return moves, sent

    def _sum_moves(self, message: ScheduledSend, span: Span, target: Region) -> Iterator[Move]:
        """Yield the moves that write a part of a message, with its sender's order of terms: the lower rank's first."""
        yield Move(target.operand(span.lo), (self._input_region(message.sender).operand(span.lo),), span.size)
        for term in message.terms:
            if (part := overlap(term.span, span)).size:
                term_region = self._input_region(term.sender)
                if term.terms:
                    term_region = self.script.reserve(part.size, first=part.lo, wide=self._wide)
                    yield from self._sum_moves(term, part, term_region)
                local = target.operand(part.lo)
                remote = term_region.operand(part.lo)
                yield Move(local, (remote, local) if term.sender < message.sender else (local, remote), part.size)

    def _distribute(self) -> list[Move]:
        """Note what arrives for this rank. Return its copies to or from slot 0, by which the other ranks get theirs."""
        moves = list[Move]()
        leader = self._node[0]
        slot_offset = 0
        for (source, target), messages in self._opening.items():
            inbox_offset = self._check.inboxes.get(source, 0)
            for sender, receiver, span, _ in messages if target == leader else ():
                inbox = (SCRATCH, inbox_offset, self._wide)
                slot = (~0, slot_offset, self._wide)
                if receiver == self._rank == leader:
                    self.arrived.append((sender, inbox))
                elif self._rank == leader:
                    moves.append(Move(slot, (inbox,), span.size))
                elif receiver == self._rank:
                    self.arrived.append((sender, stored := self.script.reserve(span.size, wide=self._wide).operand(0)))
                    moves.append(Move(stored, (slot,), span.size))
                inbox_offset += span.size * self._itemsize
                if receiver != leader:
                    slot_offset += span.size * self._itemsize
        return moves

    def _input_region(self, rank: int) -> Region:
        """Return where the node's first rank finds a rank's input: in its own array, or in that rank's slot."""
        return Region(X if rank == self._node[0] else ~self._node.index(rank), 0, self.script.itemsize)

    def _routine(self, instructions: Sequence[Instruction]) -> NodeRoutine:
        return NodeRoutine(instructions, self.script.dtype, kernel_op(self.script.op), self._n, 1)


def _without_piggybacked(
    piggybacked: Mapping[tuple[type, int], deque[Operand | None]],
    lines: Iterable[Line],
    first_number: int,
    itemsize: int,
    scratch_offset: int,
) -> Iterator[Line]:
    """Yield `lines` without the first sends to and receives from each peer, which have travelled in the check.

    For each such receive, `piggybacked` has the place of its data, and a copy from there replaces the wait. The other
    messages are renumbered from `first_number`, and the scratch is shifted by `scratch_offset`.
    """

    def shifted(operand: Operand) -> Operand:
        buffer, lo, wide = operand
        return (buffer, lo + scratch_offset, wide) if buffer == SCRATCH else operand

    numbers = dict[int, int]()
    copies = dict[int, Move]()
    posted = 0
    for line in lines:
        if isinstance(line, Post):
            if not (places := piggybacked.get((type(line), line.peer))):
                numbers[posted], shift = first_number + len(numbers), scratch_offset * (line.buffer == SCRATCH)
                yield replace(line, lo=line.lo + shift, hi=line.hi + shift)
            elif place := places.popleft():
                copies[posted] = Move(
                    shifted((line.buffer, line.lo, place[2])), (place,), (line.hi - line.lo) // itemsize
                )
            posted += 1
        elif isinstance(line, Wait):
            for message in line.messages:
                if message in numbers:
                    yield Wait([numbers[message]], line.tests)
                elif message in copies:
                    yield copies[message]
        else:
            assert isinstance(line, Move)
            yield line._replace(target=shifted(line.target), sources=tuple(map(shifted, line.sources)))
