"""Prove one call: compile it for every rank, play each form in which it can run, and compare the results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import prod
from typing import NamedTuple

from hpcdl.arrays.vector import widens
from hpcdl.collectives import Span
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import INWARD
from hpcdl.kernel.lines import InNode, Join, Line, Listing, NodeRoutine, Wait
from hpcdl.runtime.compile.compiler import Code, compile_call, may_take_long_segments
from hpcdl.runtime.compile.groups import groups_of, with_aligned_messages
from hpcdl.runtime.compile.link import may_skip_check, on_a_fast_link, with_check, without_check
from hpcdl.runtime.compile.script import Script, kernel_op
from hpcdl.runtime.compile.signature import Counts, Signature, writer_named
from hpcdl.runtime.proof.expected_results import Promised, promises
from hpcdl.runtime.proof.memory import JobMemory
from hpcdl.runtime.proof.player import Job, Player
from hpcdl.runtime.proof.symbols import Algebra, Buffer, Expression, Extent, ProofError, members
from hpcdl.tuning.model import HOST


class Form(NamedTuple):
    """One way in which a call runs, with every rank's lines."""

    name: str
    listings: Sequence[Listing]
    checked: bool = False
    """Whether the lines contain the check."""
    direct: bool = False
    """Whether two ranks copy straight between their arrays."""


def prove(signatures: Sequence[Signature], positions: Sequence[Position]) -> list[str]:
    """Verify a collective by symbolic execution, given each rank's arguments and its place among the nodes.

    Return the names of the forms that were played. Raises ProofError unless in each form

    - every move has the call's type and operation;
    - every result has each term once, added in the stated order, and a 16-bit sum is rounded once;
    - no array changes before the check has ended, and an input that is not the result never does;
    - no byte is touched while a message may be using it, or another rank of the node, or outside its buffer;
    - nothing deadlocks, even if no send is buffered, and every message is waited for;
    - a message that starts before the check has ended also ends if the calls differ.

    Raises ValueError or TypeError if the call cannot be compiled, or its work is MPI's or NCCL's own.
    """
    if writer_named(signatures[0].algorithm) in (Writer.NATIVE, Writer.NCCL):
        raise ValueError(f"{signatures[0].algorithm} is another library's collective, so there is no script to prove")
    codes = [*map(compile_call, signatures, positions)]
    call, name = codes[0].call, codes[0].algorithm.name
    algebra = Algebra()
    played = []
    promised = promises(codes, algebra)
    for form in forms_of(codes):
        try:
            _check_form(form, codes, algebra, promised)
        except ProofError as error:
            nodes = "+".join(map(str, positions[0].shape.sizes))
            raise ProofError(
                f"{call.describe(name)} on {nodes} ranks, {call.kind} arrays, {form.name}: {error}"
            ) from None
        played.append(form.name)
    return played


def forms_of(codes: Sequence[Code]) -> Iterator[Form]:
    """Yield each form in which a compiled call can run: in shared memory, on the host, on GPUs, or by NCCL."""
    kind = codes[0].call.kind
    if routines := [code.routine for code in codes if code.routine]:
        yield Form("a routine in shared memory", [*map(_routine_listing, routines)], checked=True)
        if directs := [routine.direct for routine in routines if routine.direct]:
            yield Form("direct copies", [*map(_routine_listing, directs)], checked=True, direct=True)
    elif kind in HOST:
        yield from _host_forms(codes)
    elif kind == "nccl":
        for name, address in (("NCCL's groups", 0), ("NCCL's groups on unaligned arrays", codes[0].script.itemsize)):
            yield Form(name, [_as_groups(code.script, address) for code in codes])
    elif kind == "ipc":
        yield Form("the groups of CUDA IPC", [_as_groups(code.script, 0) for code in codes])
    else:  # these also serve ranks with different kinds of arrays, so they must suit both
        yield Form("a script on GPUs", [_listing(code.script, code.script.lines) for code in codes])
        yield Form("a script on the host", [without_check(code.script) for code in codes])


def _host_forms(codes: Sequence[Code]) -> Iterator[Form]:
    """Yield the forms on host arrays: checked or not, persistent, for other links, and with a spared node."""
    yield Form("a call", [*map(with_check, codes)], checked=True)
    if any(code.script.lookahead_if_fast for code in codes):
        for name, fast in (("a call on fast links", codes), ("a call with one fast link", codes[:1])):
            yield Form(name, [*map(with_check, [*map(on_a_fast_link, fast), *codes[len(fast) :]])], checked=True)
    if may_take_long_segments(codes[0]):
        longer = [compile_call(code.call, code.position, long_segments=True) for code in codes]
        yield Form("a call in long segments", [*map(with_check, longer)], checked=True)
    if may_skip_check(codes[0]) and codes[0].cargo is None:
        yield Form("an unchecked call", [with_check(code, compare=False) for code in codes])
    plans = [compile_call(code.call, code.position, persistent=True) for code in codes]
    yield Form("a persistent plan", [without_check(plan.script) for plan in plans])
    if any(code.ballot for code in codes):
        for spared in ({0: "late"}, {len(codes[0].position.nodes) - 1: "slow"}):
            calls = [compile_call(code.call, code.position, spared=spared) for code in codes]
            yield Form("a call with a spared node", [*map(with_check, calls)], checked=True)
            plans = [compile_call(code.call, code.position, persistent=True, spared=spared) for code in codes]
            yield Form("a plan with a spared node", [without_check(plan.script) for plan in plans])


def _routine_listing(routine: NodeRoutine) -> Listing:
    """Return a program that starts one shared-memory routine and waits for its end."""
    return Listing([InNode(routine, INWARD), Join()], routine.dtype)


def _listing(script: Script, lines: Sequence[Line]) -> Listing:
    """Return a program of these lines, with the script's element type and scratch size."""
    return Listing(lines, script.dtype, kernel_op(script.op), scratch_bytes=script.scratch_bytes)


def _as_groups(script: Script, address: int) -> Listing:
    """Return a script as NCCL runs it on arrays at `address`: in groups of messages that start and end together."""
    groups, scratch_bytes = with_aligned_messages(groups_of(script), script, [address, address])
    lines = list[Line]()
    posted = 0
    for moves, messages in groups:
        lines += [*moves, *messages, Wait(range(posted, posted + len(messages)))]
        posted += len(messages)
    return Listing(lines, script.dtype, kernel_op(script.op), scratch_bytes=scratch_bytes)


def _check_form(form: Form, codes: Sequence[Code], algebra: Algebra, promised: Sequence[list[Promised] | None]) -> None:
    """Play all ranks' lines of one form. Raise ProofError if a result is not as `promised`, or an input has changed."""
    call, itemsize = codes[0].call, codes[0].script.itemsize
    job = Job(JobMemory(algebra, rounds=widens(call.dtype, call.op)), call.dtype, call.op)
    arrays = [_symbolic_arrays(code, algebra) for code in codes]
    piece_buffers = [_listed_pieces(code, algebra) for code in codes]
    job.memory.arrays = {array for buffers_of_rank in (*arrays, *piece_buffers) for array in buffers_of_rank}
    job.memory.is_shared = form.direct or call.kind == "shared"
    players = []
    for code, listing, (x, out) in zip(codes, form.listings, arrays, strict=True):
        neighbours = [arrays[rank][0] for rank in code.position.node] if call.kind == "shared" else []
        buffers = [
            x,
            out,
            Buffer("the scratch", listing.scratch_bytes),
            *neighbours,
            *piece_buffers[code.position.rank],
        ]
        players.append(Player(job, code.position, listing, buffers, checked=form.checked))
    job.run_all(players)
    for rank, ((x, out), pieces) in enumerate(zip(arrays, promised, strict=True)):
        keeps_x = pieces is None or out is not x
        inputs = piece_buffers[rank][: len(codes)] or ([x] if keeps_x else [])
        if any(extent.time for buffer in inputs if buffer.nbytes for extent in buffer.read(0, buffer.nbytes)):
            raise ProofError(f"rank {rank} has written to its input")
        results = [buffer for buffer in piece_buffers[rank][len(codes) :] if buffer.nbytes]
        for number, piece in enumerate(pieces or ()):
            if results:
                _check_result(results[number], piece._replace(span=Span(0, piece.span.size)), itemsize)
            else:
                _check_result(out, piece, itemsize)


def _listed_pieces(code: Code, algebra: Algebra) -> list[Buffer]:
    """Return the buffers of an all-to-all that has one for each piece of bytes: those sent, then those received."""
    counts, rank = code.call.counts, code.position.rank
    if not (isinstance(counts, Counts) and counts.listed):
        return []
    pieces = [
        Buffer(f"rank {rank}'s piece {index}", nbytes) for index, nbytes in enumerate(counts.sent + counts.received)
    ]
    for piece, end in zip(pieces, accumulate(counts.sent), strict=False):
        if piece.nbytes:
            piece.write([Extent(0, piece.nbytes, algebra.input(rank), piece.nbytes - end, 1)])
    return pieces


def _symbolic_arrays(code: Code, algebra: Algebra) -> tuple[Buffer, Buffer]:
    """Return symbolic buffers for a rank's x, filled with its input, and its result. In place they are the same."""
    call, rank, itemsize = code.call, code.position.rank, code.script.itemsize
    x = Buffer(f"rank {rank}'s x", prod(call.shape) * itemsize)
    if x.nbytes:
        x.write([Extent(0, x.nbytes, algebra.input(rank), 0, itemsize)])
    return x, x if call.out is None else Buffer(f"rank {rank}'s out", prod(call.out) * itemsize)


def _check_result(result: Buffer, piece: Promised, itemsize: int) -> None:
    """Raise ProofError, saying how they differ, unless a range of a simulated result holds its expected value."""
    (lo, hi), expected, first = piece
    for start, _, value, origin, size, _ in result.read(lo * itemsize, hi * itemsize):
        if not isinstance(value, Expression):
            problem = "holds no number"
        elif value.ranks != expected.ranks:
            lacking = members(expected.ranks & ~value.ranks)
            foreign = members(value.ranks & ~expected.ranks)
            problem = f"lacks the ranks {lacking}, and has the foreign ranks {foreign}"
        elif (origin, size) != ((lo - first) * itemsize, itemsize):
            problem = (
                f"is made of the inputs' element {(start - origin) / size:g}, not {start // itemsize - lo + first}"
            )
        elif value is not expected:
            problem = f"is {value.text}, not {expected.text}: the bits may differ"
        else:
            continue
        raise ProofError(f"element {start // itemsize} of {result.name} {problem}")
