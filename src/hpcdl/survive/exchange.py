"""One exchange over a data communicator, bound: the schedule on a buffer, and beside it the copies for the backups."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

from mpi4py import MPI

from hpcdl import collectives
from hpcdl.arrays.vector import Vector, segments
from hpcdl.collectives import Algorithm, Nodes, Span
from hpcdl.comm.channel import held as abandoned
from hpcdl.comm.meeting import Queued
from hpcdl.kernel import Port
from hpcdl.runtime.compile.by_node import is_streamed_by_node, write_streamed
from hpcdl.runtime.compile.messages import MESSAGE_BYTES, write
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Region, Script, Vectors, X
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.host import programs
from hpcdl.runtime.plan import Plan

EXCHANGE_TAG, COPY_TAG = 1, 2


class Testable(Protocol):
    """A request, or what behaves like one."""

    def Test(self) -> bool: ...


class Move(NamedTuple):
    """`source` sends `destination` what `rank` has put in. All three are names, not places."""

    source: int
    destination: int
    rank: int


@dataclass
class ExchangeContext:
    """Where an exchange takes place."""

    wire: Any
    """The communicator, or what counts its messages."""
    rank: int
    """This rank's place."""
    members: Sequence[int]
    """The names, by place."""
    size: int
    """By how many a mean divides: how many inputs are in the sum."""
    plans: weakref.WeakSet[Plan] = field(default_factory=weakref.WeakSet)

    def check_errors(self) -> None:
        """Who waits hears of losses otherwise."""

    def interrupt(self, error: BaseException, *arrays: object) -> None:
        """Who has tried the exchange looks after that."""

    def remember(self, number: int, runs: int) -> None:
        """No watch counts the exchanges."""


def placement(
    holders: Mapping[int, Iterable[int]],
    preferred: Callable[[int], Sequence[int]],
    copies: int,
    stand_ins: Mapping[int, int],
) -> list[Move]:
    """Who sends whose input to whom, so that besides its rank, or who speaks for it, so many hold each.

    `preferred` tells who should hold what a rank puts in; all of these live.
    """
    moves = []
    for rank in sorted(holders):
        current_holders = set(holders[rank])
        needed = max(0, copies + 1 - len(current_holders)) if current_holders else 0
        new = [each for each in preferred(rank) if each not in current_holders][:needed]
        moves += [Move(stand_ins.get(rank, rank), each, rank) for each in new]
    return moves


class Exchange:
    """An all-reduce of `work`, which begins with what this rank puts in for itself and others.

    Beside it inputs are on their way to those who are to hold them: what this rank holds of others goes out by `moves`.
    """

    def __init__(
        self,
        context: ExchangeContext,
        algorithm: Algorithm,
        op: str,
        work: Vector,
        inputs: Mapping[int, Vector],
        moves: Iterable[Move],
        nodes: Nodes = (),
    ) -> None:
        self.work, self.source = work, inputs[context.members[context.rank]]
        self._sends: list[Any] = []
        self._receives: dict[int, tuple[Vector, list[Any]]] = {}
        self._idle = True
        me, wire = context.members[context.rank], context.wire
        for source, destination, rank in moves:
            if me == source:
                comm_rank = context.members.index(destination)
                self._sends += [wire.Send_init(piece, comm_rank, COPY_TAG) for piece in _message_buffers(inputs[rank])]
            elif me == destination:
                buffer = self.source.empty(self.source.size)
                comm_rank = context.members.index(source)
                self._receives[rank] = (
                    buffer,
                    [wire.Recv_init(piece, comm_rank, COPY_TAG) for piece in _message_buffers(buffer)],
                )
        comm_ranks, whole = range(len(context.members)), Span(0, work.size)
        script, region = Script(work.dtype, op), Region(X, 0, work.itemsize)
        divisor, vectors = context.size if op == "mean" else 1, Vectors(work.size, region, region, whole)
        if is_streamed_by_node(algorithm):
            call = Signature("allreduce", work.dtype, (work.size,), None, op, algorithm.name, 0, None, "private")
            write_streamed(script, call, algorithm, vectors, nodes, context.rank, divisor, Pacing())
        else:
            program = collectives.program("allreduce", algorithm, comm_ranks, context.rank, whole)
            write(script, program, algorithm, vectors, context.rank, len(comm_ranks), divisor)
        buffers = work.host, work.host, programs.new_scratch(script.scratch_bytes)
        port = Port(wire, MPI.BYTE, None, (None, None), None, 1)
        host_program = programs.program_of(script, persistent=True)
        steps = partial(
            programs.run, host_program, port, buffers, EXCHANGE_TAG, partial(Queued, poke=context.check_errors)
        )
        self.plan = Plan(context, [steps])
        self.plan.requests = [host_program]

    def start(self) -> None:
        """Send the copies off; the all-reduce goes by the steps of the plan."""
        self._idle = False
        for request in self._requests():
            request.Start()

    def collect_copies(self, wait: Callable[[Testable], bool]) -> tuple[dict[int, Vector], bool]:
        """What has come once each request was waited for so, and whether all has come and left.

        To be asked once, as an error is told once.
        """
        complete = {rank: _wait_all(requests, wait) for rank, (_, requests) in self._receives.items()}
        self._idle = _wait_all(self._sends, wait) and all(complete.values())
        return {rank: buffer for rank, (buffer, _) in self._receives.items() if complete[rank]}, self._idle

    def close(self) -> None:
        """Free what is MPI's no more."""
        self.plan.close()
        if not self._idle:
            abandoned.append(self._requests())  # they own the buffers that MPI may still use
        for request in self._requests() if self._idle else ():
            request.Free()
        self._sends, self._receives = [], {}

    def _requests(self) -> list[Any]:
        return [*(request for _, requests in self._receives.values() for request in requests), *self._sends]


def _message_buffers(vector: Vector) -> list[list[Any]]:
    assert vector.host is not None
    spans = segments(Span(0, vector.host.size), MESSAGE_BYTES)
    return [[vector.host[lo:hi], hi - lo, MPI.BYTE] for lo, hi in spans]


def _wait_all(requests: Iterable[Testable], wait: Callable[[Testable], bool]) -> bool:
    """Wait for each; whether all are over, and have gone well."""
    complete = True
    for request in requests:
        try:
            complete = wait(request) and complete
        except MPI.Exception:
            complete = False
    return complete


Ground = ExchangeContext
