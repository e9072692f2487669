"""One attempt at a fault-tolerant all-reduce: the reduction, and the backup copies of the inputs sent alongside it."""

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
from hpcdl.comm.channel import interrupted_buffers as abandoned
from hpcdl.comm.start_and_wait import Queued, new_scratch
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
    """An MPI request, or any object with its `Test` method."""

    def Test(self) -> bool: ...


class Move(NamedTuple):
    """A backup transfer: `source` sends the input of `rank` to `destination`.

    All three are the members' original rank numbers, not positions in the current communicator.
    """

    source: int
    destination: int
    rank: int


@dataclass
class ExchangeContext:
    """The communicator and members of an exchange. It takes the place of a `Channel` for the exchange's `Plan`."""

    wire: Any
    """The data communicator, or a `CountingComm` that wraps it."""
    rank: int
    """This process's position in the communicator."""
    members: Sequence[int]
    """The original rank number of each process in the communicator."""
    size: int
    """The number of inputs in the sum, by which a mean is divided."""
    plans: weakref.WeakSet[Plan] = field(default_factory=weakref.WeakSet)

    def check_errors(self) -> None:
        """Do nothing. Ordinary collectives poll the hang watchdog here; fault-tolerant ones rely on `Members.wait`.

        The method exists so that this class can replace the usual communicator state as the owner of a `Plan`.
        """

    def interrupt(self, error: BaseException, *arrays: object) -> None:
        """Do nothing. After an error, a persistent plan calls this to mark its communicator unusable.

        A fault-tolerant all-reduce must go on instead: `Survivors` keeps the buffers alive and recovers.
        """

    def remember(self, number: int, runs: int) -> None:
        """Do nothing. A persistent plan reports its count of runs here when it is closed.

        Only the hang watchdog needs that count, and it does not monitor fault-tolerant all-reduces.
        """


def placement(
    holders: Mapping[int, Iterable[int]],
    preferred: Callable[[int], Sequence[int]],
    copies: int,
    stand_ins: Mapping[int, int],
) -> list[Move]:
    """Return the transfers after which each rank's input has `copies` backup copies.

    `holders` maps each rank to the live ranks that already have its input; an input that has none is skipped.
    `preferred(rank)` lists the live candidates for its backups, best first. An input is sent by the rank itself, or by
    its entry in `stand_ins` if it has failed.
    """
    moves = []
    for rank in sorted(holders):
        current_holders = set(holders[rank])
        needed = max(0, copies + 1 - len(current_holders)) if current_holders else 0
        new = [each for each in preferred(rank) if each not in current_holders][:needed]
        moves += [Move(stand_ins.get(rank, rank), each, rank) for each in new]
    return moves


class Exchange:
    """An in-place all-reduce of the buffer `work`, which overlaps with the transfer of backup copies.

    Fill `work` with this rank's contribution, call `start`, run `plan`, and then call `collect_copies`.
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
        """Set up one attempt at a fault-tolerant, in-place all-reduce of `work`, and the backup of the ranks' inputs.

        Each of `moves` sends one rank's input to another rank, so that it outlives its owner; this rank's part of them
        becomes persistent requests. The all-reduce is compiled into `plan`. `inputs` maps ranks to the inputs that this
        process holds, including its own. `nodes` lists the communicator's ranks on each node.
        """
        self.work, self.source = work, inputs[context.members[context.rank]]
        self._sends: list[Any] = []
        self._receives: dict[int, tuple[Vector, list[Any]]] = {}
        self._idle = True
        me, wire = context.members[context.rank], context.wire  # the original rank number, and the communicator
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
        # Generate this rank's sends, receives and additions as a list of instructions, `script`. `vectors` says where
        # they read and write: both in all of buffer X, which will be `work`, so the all-reduce is in place.
        comm_ranks = range(len(context.members))
        whole = Span(0, work.size)
        region = Region(X, 0, work.itemsize)
        vectors = Vectors(work.size, region, region, whole)
        divisor = context.size if op == "mean" else 1
        script = Script(work.dtype, op)
        if is_streamed_by_node(algorithm):  # two levels, pipelined between the nodes
            # The call's description: no `out`, root 0, ordinary host memory. `Pacing()` is the default scheduling.
            call = Signature("allreduce", work.dtype, (work.size,), None, op, algorithm.name, 0, None, "private")
            write_streamed(script, call, algorithm, vectors, nodes, context.rank, divisor, Pacing())
        else:
            program = collectives.program("allreduce", algorithm, comm_ranks, context.rank, whole)
            write(script, program, algorithm, vectors, context.rank, len(comm_ranks), divisor)
        # The buffers are input, output and scratch. This port only sends messages: it has no queues in shared memory.
        buffers = work.host, work.host, new_scratch(script.scratch_bytes)
        port = Port(wire, MPI.BYTE, None, (None, None), None, 1)
        host_program = programs.program_of(script, persistent=True)
        # Each call of `steps` starts one run. `Queued` wraps the run as an MPI request, and calls `check_errors`
        # whenever a test finds it incomplete.
        steps = partial(
            programs.run, host_program, port, buffers, EXCHANGE_TAG, partial(Queued, progress_mpi=context.check_errors)
        )
        self.plan = Plan(context, steps)
        self.plan.requests = [host_program]

    def start(self) -> None:
        """Start sending and receiving the backup copies. The caller runs the all-reduce separately, through `plan`."""
        self._idle = False
        for request in self._requests():
            request.Start()

    def collect_copies(self, wait: Callable[[Testable], bool]) -> tuple[dict[int, Vector], bool]:
        """Call `wait` on each backup transfer. Return the received inputs by rank, and whether all transfers succeeded.

        Call this only once per run, because MPI reports a request's error only once.
        """
        complete = {rank: _wait_all(requests, wait) for rank, (_, requests) in self._receives.items()}
        self._idle = _wait_all(self._sends, wait) and all(complete.values())
        return {rank: buffer for rank, (buffer, _) in self._receives.items() if complete[rank]}, self._idle

    def close(self) -> None:
        """Free the plan and the requests. If a backup transfer may still be active, keep its requests alive instead."""
        self.plan.close()
        if self._idle:
            for request in self._requests():
                request.Free()
        else:
            abandoned.append(self._requests())  # they reference buffers that MPI may still use
        self._sends, self._receives = [], {}

    def _requests(self) -> list[Any]:
        """Return the persistent requests of all backup transfers, receives first."""
        return [*(request for _, requests in self._receives.values() for request in requests), *self._sends]


def _message_buffers(vector: Vector) -> list[list[Any]]:
    """Split a host vector into mpi4py buffer specifications of at most MESSAGE_BYTES bytes each."""
    assert vector.host is not None
    spans = segments(Span(0, vector.host.size), MESSAGE_BYTES)
    return [[vector.host[lo:hi], hi - lo, MPI.BYTE] for lo, hi in spans]


def _wait_all(requests: Iterable[Testable], wait: Callable[[Testable], bool]) -> bool:
    """Call `wait` on every request, even after an MPI error. Return whether all of them completed successfully."""
    complete = True
    for request in requests:
        try:
            complete = wait(request) and complete
        except MPI.Exception:
            complete = False
    return complete
