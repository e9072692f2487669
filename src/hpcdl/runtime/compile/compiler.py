"""Compile a call: choose its algorithm, and let that algorithm's writer make this rank's script or routine.

`compile_call` is a pure function. Its result is data, which link.py joins with the check, proof/ plays symbolically,
and the kernel or a GPU executes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import prod

from hpcdl import collectives
from hpcdl.arrays.host import ITEMSIZES
from hpcdl.arrays.vector import widens
from hpcdl.collectives import Algorithm, RankSchedule, Span
from hpcdl.collectives.algorithm_spec import Entry, Writer
from hpcdl.collectives.catalogue import FLAT, PAIRWISE, SCANS, with_shares
from hpcdl.collectives.compose import has_owner_lanes, owner_lanes
from hpcdl.collectives.order import reordered
from hpcdl.comm.check import Cargo
from hpcdl.comm.position import Position
from hpcdl.kernel.lines import NodeRoutine
from hpcdl.runtime.compile import by_node, by_owner, messages, radix, relay, rounds, slots
from hpcdl.runtime.compile.buffer_layout import as_radix, divisor_of, pieces_by_peer, vectors_of
from hpcdl.runtime.compile.messages import segment_between_nodes
from hpcdl.runtime.compile.one_node import node_writer, routine_of
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Script, Vectors, whole_lines
from hpcdl.runtime.compile.selection import can_piggyback, choose_algorithm, requested_algorithm, shares_memory
from hpcdl.runtime.compile.signature import AUTO, IN_GROUPS, Signature
from hpcdl.runtime.compile.straggler_votes import Ballot
from hpcdl.tuning import segments
from hpcdl.tuning.coding import CODED_TYPES
from hpcdl.tuning.model import HOST
from hpcdl.tuning.short import FABRIC_BYTES, TCP_EAGER_BYTES, is_sent_in_halves


@dataclass
class Code:
    """What one rank does in every call of a signature: a routine on one node, the cargo of a check, or a script."""

    call: Signature
    position: Position
    n: int
    """The elements of the collective's vector."""
    requested: str
    """The caller's algorithm, as the ranks compare it."""
    algorithm: Entry
    """The algorithm that runs."""
    is_short: bool
    """Whether `radix` could carry the data in the messages of the check."""
    persistent: bool
    spared: Mapping[int, str]
    script: Script
    """Empty if there is a routine. With a cargo it only counts the scratch."""
    routine: NodeRoutine | None = None
    cargo: Cargo | None = None
    in_memory: bool = False
    """Whether the ranks of a node work in shared memory; equal on all ranks."""
    ballot: Ballot | None = None
    """The votes of a streamed all-reduce whose shares follow the network."""
    long_segments: bool = False

    @property
    def is_sent_in_halves(self) -> bool:
        """Whether `auto` has passed over `radix`, to send two messages that MPI sends eagerly."""
        position, nbytes = self.position, self.n * self.script.itemsize
        is_short_by_auto = self.requested == AUTO and self.is_short and position.over_tcp
        return is_short_by_auto and is_sent_in_halves(self.call.collective, position.shape.sizes, nbytes)


def compile_call(
    signature: Signature,
    position: Position,
    *,
    persistent: bool = False,
    spared: Mapping[int, str] | None = None,
    long_segments: bool = False,
) -> Code:
    """Choose a call's algorithm, and compile it for the rank at `position`. Raise ValueError or TypeError if invalid.

    A `persistent` plan has no check to carry short data. `spared` gives each spared node's reason, "slow" or "late".
    `long_segments` is for a call that `may_take_long_segments`.
    """
    signature.check(position.rank, position.size)
    call = signature.in_bytes(position.size)  # a type that is only copied, such as a record, is treated as bytes
    n = sum(call.counts.sent) if call.collective == "alltoallv" else prod(call.common_shape)
    named_algorithm, compared_name = requested_algorithm(call, position)
    # Only `radix` can carry its data in the check.
    is_short = (named_algorithm is None or named_algorithm.writer is Writer.RADIX) and can_piggyback(call, position, n)
    algorithm = choose_algorithm(named_algorithm, call, position, n * ITEMSIZES[call.dtype], is_short=is_short)
    if call.collective == "allgatherv" and algorithm.writer is Writer.HIERARCHY:
        call = call.as_allgather()
    code = Code(
        call, position, n, compared_name, algorithm, is_short, persistent, spared or {}, Script(call.dtype, call.op)
    )
    code.long_segments = long_segments
    # For `ring` and most other schedules the writer is `write_messages`.
    if isinstance(call.algorithm, relay.Relayed):
        assert isinstance(algorithm, Algorithm)
        relay.write(code.script, call, algorithm, n, position.rank, position.size)
    else:
        WRITERS[algorithm.writer](code)
    return code


def may_take_long_segments(code: Code) -> bool:
    """Return whether a call's segments are short for the sake of TCP between two nodes. All ranks get the same."""
    call, position = code.call, code.position
    if len(position.nodes) != 2 or not position.over_tcp or call.kind not in HOST or code.ballot is not None:
        return False
    has_segments = isinstance(code.algorithm, Algorithm) and not isinstance(call.algorithm, relay.Relayed)
    return has_segments and call.collective in messages.BOTH_WAYS and _lane_bytes(code) >= segments.LEAST_BYTES


def write_messages(code: Code) -> None:
    """Write a collective's messages and additions to `code.script`, by its algorithm's schedule.

    On the host, a built-in algorithm starts its sends before the local copy of the input, so that the two overlap.
    """
    if code.call.collective in PAIRWISE:  # a gather, scatter or all-to-all
        _write_pairwise(code)
        return
    vectors = _copy_input_to_result(code)
    has_copy = bool(code.script.lines)
    if not _try_write_for_gpus(code, vectors):
        _write_rounds(code, vectors)
    if has_copy and code.call.kind in HOST and not _reordered_algorithm(code).own:  # `own`: user-defined
        messages.send_before_copying(code.script)


def write_stream(code: Code) -> None:
    """Write `stream`, which reduces the vector in pipelined segments. With one rank per node it can spare slow ones."""
    if code.position.size == len(code.position.nodes):
        _enable_rebalancing(code, [*range(code.position.size)], code.n)
    write_messages(code)


def write_hierarchy(code: Code) -> None:
    """Compile a two-level algorithm, `by_node` or `by_master`: inside each node, and between the nodes.

    `by_node` uses shared memory inside a node where it can. A streamed all-reduce can move work away from slow nodes.
    """
    call = code.call
    position = code.position
    algorithm = _reordered_algorithm(code)
    code.in_memory = algorithm.all_lanes and shares_memory(call, position)
    if code.in_memory and len(position.nodes) == 1:
        write_shared(code)
        return
    is_streamed = by_node.is_streamed_by_node(algorithm)
    if is_streamed and call.collective == "allreduce":
        group, lane = by_node.lane_of(algorithm, position.nodes, position.rank, code.n)
        _enable_rebalancing(code, group, lane.size)
    script = code.script
    vectors = _copy_input_to_result(code)
    nodes = position.nodes
    rank = position.rank
    if _try_write_for_gpus(code, vectors):
        return
    node = node_writer(call, position) if code.in_memory else None
    adds_streamed = is_streamed and call.op is not None
    lanes = None
    if node or adds_streamed:  # otherwise `_write_rounds` takes the whole schedule
        lanes = owner_lanes(call.collective, algorithm, range(position.size), Span(0, code.n), call.edges)
    if lanes:
        by_owner.write(script, call, algorithm, vectors, node, lanes, rank, _pacing(code))
    elif node:
        by_node.write(script, call, algorithm, vectors, node, nodes, rank, position.switch_order, _pacing(code))
    elif adds_streamed:
        divisor = divisor_of(call, rank, position.size)
        by_node.write_streamed(script, call, algorithm, vectors, nodes, rank, divisor, _pacing(code))
    else:
        _write_rounds(code, vectors)


def write_shared(code: Code) -> None:
    """Write a collective whose ranks are all on one node as a routine."""
    code.routine = routine_of(code.call, code.position, code.n)
    code.in_memory = True


def write_radix(code: Code) -> None:
    """Write `radix`, the algorithm for short arrays, which sends one combined message per peer and round.

    Data that fits becomes the check's cargo. Persistent and longer calls send separate messages, and longer ones use no
    shared memory.
    """
    call = code.call
    position = code.position
    script = code.script
    is_short = code.is_short
    piggybacks = is_short and not code.persistent
    check = position.check
    code.in_memory = is_short and shares_memory(call, position)
    nodes = check.nodes if is_short else tuple(zip(range(position.size)))
    schedule, placement = as_radix(call, code.n, position.rank, nodes)
    if _sends_unpacked(code):
        radix.CargoBuilder(script, schedule, position.rank, placement, None).write_unpacked()
        return
    script.scratch_bytes = check.scratch_bytes if piggybacks else 0
    cargo = radix.CargoBuilder(
        script, schedule, position.rank, placement, check.inboxes if piggybacks else None
    ).cargo()
    if piggybacks:
        code.cargo = cargo
    else:
        radix.write(script, cargo)


def _sends_unpacked(code: Code) -> bool:
    """Return whether a short call's messages go straight from array to array, which changes no bit.

    They can if each has one piece. A plan has no check to ride on, and on a fabric a round costs less than long copies.
    """
    call = code.call
    position = code.position
    if not code.is_short or call.counts is not None or call.collective in SCANS:
        return False
    pieces = position.size if call.collective in ("allgather", "alltoall", "reduce_scatter") else 1
    is_long = not position.over_tcp and code.n * code.script.itemsize // pieces >= FABRIC_BYTES
    return (code.persistent or is_long) and position.check.is_direct(range(position.size))


def write_native(code: Code) -> None:
    """Write the copy of x to the result, on which MPI's own all-reduce then works in place."""
    vectors = vectors_of(code.call, code.n, code.position.rank, code.position.size)
    code.script.move(vectors.target.operand(0), (vectors.source.operand(0),), code.n)


def write_nccl(code: Code) -> None:
    """Write a call for which NCCL was requested: nothing, where NCCL's own collective does the work.

    Gathers, scatters, all-to-alls and calls on a single rank instead become direct sends, receives and copies.
    """
    if code.call.collective in PAIRWISE or code.position.size == 1:
        code.algorithm = FLAT["direct"]
        write_messages(code)


WRITERS: dict[Writer, Callable[[Code], None]] = {
    Writer.MESSAGES: write_messages,
    Writer.STREAM: write_stream,
    Writer.HIERARCHY: write_hierarchy,
    Writer.SHARED: write_shared,
    Writer.RADIX: write_radix,
    Writer.NATIVE: write_native,
    Writer.NCCL: write_nccl,
}


def _reordered_algorithm(code: Code) -> Algorithm:
    """Return the call's algorithm, with its ranks reordered so that those on one network switch are adjacent."""
    assert isinstance(code.algorithm, Algorithm)
    return reordered(code.algorithm, code.position.switch_order, code.call.collective)


def _rank_schedule(code: Code, rank: int) -> RankSchedule:
    """Return a rank's rounds of the call's algorithm, with no share for spared nodes."""
    call = code.call
    position = code.position
    algorithm = _reordered_algorithm(code)
    if code.ballot and code.ballot.shares:
        algorithm = with_shares(algorithm, code.ballot.shares)
    ranks = range(position.size)
    full_span = Span(0, code.n)
    return collectives.program(call.collective, algorithm, ranks, rank, full_span, call.root, call.edges)


def _write_rounds(code: Code, vectors: Vectors) -> None:
    """Translate this rank's rounds into the script's sends, receives, waits and additions."""
    rank = code.position.rank
    size = code.position.size
    divisor = divisor_of(code.call, rank, size)
    messages.write(
        code.script, _rank_schedule(code, rank), _reordered_algorithm(code), vectors, rank, size, divisor, _pacing(code)
    )


def _try_write_for_gpus(code: Code, vectors: Vectors) -> bool:
    """Write rounds that start all their messages at once, if that suits this GPU call. Return whether it did.

    It always suits NCCL and CUDA IPC. Over MPI, with 3 to PEERS ranks, it suits sums in rank order on one node, which
    then take one GPU kernel per round, and 16-bit floats, whose many small passes would each drain the GPU's pipeline.
    """
    call = code.call
    rank = code.position.rank
    size = code.position.size
    algorithm = _reordered_algorithm(code)
    adds_in_rank_order = algorithm.ordered and call.op is not None and len(code.position.nodes) == 1
    by_mpi = call.kind == "device" and 2 < size <= messages.PEERS
    if call.kind not in IN_GROUPS and not (by_mpi and (adds_in_rank_order or widens(call.dtype, call.op))):
        return False
    max_message_bytes = messages.MESSAGE_BYTES if by_mpi else None
    schedule = _rank_schedule(code, rank)
    divisor = divisor_of(call, rank, size)
    node = code.position.node
    arguments = schedule, algorithm, vectors, rank, size, divisor, node, max_message_bytes, _lane_imbalance(code)
    rounds.write(code.script, *arguments, slot_stripes=_stripes_for_slots(code) if call.kind == "ipc" else 0)
    return True


def _stripes_for_slots(code: Code) -> int:
    """Return how many stripes keep the longest message inside the largest node within `slots.ROUND_BYTES`."""
    size = code.position.size
    is_widened = widens(code.call.dtype, code.call.op) and size > 2 and not _reordered_algorithm(code).raw
    nbytes = code.n * (4 if is_widened else code.script.itemsize)
    if nbytes <= slots.ROUND_BYTES:
        return 1
    node = max(code.position.nodes, key=len)
    schedules = [_rank_schedule(code, rank) for rank in node]
    steps = [step for schedule in schedules for steps in (*schedule.reducing, *schedule.handing) for step in steps]
    longest = max((step.span.size for step in steps if step.peer in node), default=0)
    # A stripe has a piece of each rank's block. Blocks differ by an element, which is no reason for another piece.
    blocks = max(1, -(-(longest - size) * size // code.n))
    return -(-nbytes * blocks // (size * slots.ROUND_BYTES))


def _lane_imbalance(code: Code) -> int:
    """Return about how many times as long as an even lane the longest may be. All ranks get the same."""
    sizes = code.position.shape.sizes
    if not has_owner_lanes(code.call.collective, code.algorithm, len(sizes), sum(sizes)):
        return 1
    counts = code.call.counts
    of_blocks = max(counts) * len(counts) / code.n if counts and code.n else 1
    return round(of_blocks * max(sizes) / min(sizes))


def _write_pairwise(code: Code) -> None:
    """Write a gather, scatter or all-to-all, in which each piece goes straight to its rank."""
    rank = code.position.rank
    size = code.position.size
    write = rounds.write_pairwise if code.call.kind in IN_GROUPS else messages.write_pairwise
    write(code.script, *pieces_by_peer(code.call, code.n, rank, size), rank, size)


def _copy_input_to_result(code: Code) -> Vectors:
    """Append the local copy of this rank's input into its result, for an all-gather or a broadcast's root.

    For every collective, return where the input and the result lie.
    """
    call = code.call
    n = code.n
    rank = code.position.rank
    size = code.position.size
    vectors = vectors_of(call, n, rank, size)
    if call.collective == "allgather" or (call.collective, call.root) == ("broadcast", rank):
        lo, hi = call.share(n, rank, size) if call.collective == "allgather" else (0, n)
        code.script.move(vectors.target.operand(lo), (vectors.source.operand(lo),), hi - lo)
    return vectors


def _enable_rebalancing(code: Code, group: list[int], length: int) -> None:
    """Give a long host all-reduce a ballot among the ranks of `group`, so that later calls can spare slow nodes."""
    call = code.call
    position = code.position
    if (
        call.collective == "allreduce"
        and call.kind in HOST
        and Ballot.is_worthwhile(len(group), length * code.script.itemsize)
    ):
        code.ballot = Ballot(group, position.rank, code.spared, polled=code.persistent)
        code.script.scratch_bytes = whole_lines(position.check.scratch_bytes)  # terms may arrive during the check


def _lane_bytes(code: Code) -> int:
    """Return the bytes of the vector, or of one lane in a two-level algorithm."""
    lanes = min(code.position.shape.sizes) if code.algorithm.all_lanes else 1
    return code.n * code.script.itemsize // lanes


def _pacing(code: Code) -> Pacing:
    """Return the options for cutting the call's data into messages and pipelining them."""
    call = code.call
    position = code.position
    segment_bytes = None
    coded_peers = set[int]()
    if len(position.nodes) > 1 and call.kind in HOST:
        nodes = len(position.nodes)
        nbytes = _lane_bytes(code)
        segment_bytes = segment_between_nodes(call.collective, code.algorithm, nodes, nbytes, tcp=position.over_tcp)
        if code.is_sent_in_halves:
            segment_bytes = TCP_EAGER_BYTES
        elif code.long_segments:
            segment_bytes = segments.LONG_SEGMENT_BYTES
        # Only `stream` compresses, and only for peers on other nodes.
        elif code.algorithm.flat.writer is Writer.STREAM and call.dtype in CODED_TYPES:
            coded_peers = {*range(position.size)} - {*position.node}
    mirrored = call.collective == "allreduce"  # the sums return along the paths by which their terms came
    on_fabric = segment_bytes is not None and not position.over_tcp  # RDMA between nodes, as on InfiniBand
    return Pacing(
        call.kind == "device", segment_bytes, mirrored, code.ballot, coded_peers, on_fabric, code.long_segments
    )
