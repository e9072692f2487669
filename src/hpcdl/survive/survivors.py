"""An all-reduce that continues when ranks fail.

An epoch is a set of members with their communicator. Open MPI's ULFM detects failures and shrinks the communicator, the
leader of `raft` commits the next epoch's members, and the schedules of `collectives` move the data. One all-reduce:

1. Entry vote: are all members present, and in the same call?
2. Each rank keeps its input and sends copies to its backups. Meanwhile the exchange runs, on a separate buffer.
3. Commit vote: has every member finished, and has none failed? If so, all write the result and return.
4. Otherwise all revoke and shrink the communicator, and wait until Raft has committed exactly those members.
5. The members report whether they have finished and which inputs they hold. All then take the same decision: keep
   the result, repeat the exchange (under the policy "exact", with a backup for each failed rank), or raise. Then 3.

Assumptions:

- A rank fails by stopping or by being cut off, and sends no wrong data. ULFM detects that eventually, and may also
  suspect a live rank.
- A vote is ULFM's agreement: all live participants get the same value, and all or none learn of a failure.
- Raft commits an epoch only with a quorum, and at most one side of a partition has one.

Invariant: a rank writes to the caller's array only after a commit vote in which all members of a committed epoch had
finished and none had failed. So all ranks that return have the same result, and a rank that raises has changed nothing.

Cases, by when a rank fails:

- Before the commit vote. A rank that needs its messages gets an error and revokes the communicator, which releases the
  others. All reach the vote, and it fails, also for those that had finished.
- During the vote. It succeeds for all survivors, or reports the failure to all. In the second case they keep a finished
  result, but return it only after a vote in the next epoch.
- After the vote. This operation is complete, and the next one's entry vote finds the failure.
- During 4 or 5. Recovery repeats with one member fewer. Finished results and copies of inputs are kept.
- A partition, in which each side suspects the other. The vote fails on both sides, and a side without a quorum raises.

Ranks learn of a new epoch at different times. Each serves Raft during the agreement that ends 4, so all learn it.
"""

from __future__ import annotations

import math
import pickle
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, NamedTuple, get_args
from zlib import crc32

import numpy as np
from mpi4py import MPI

from hpcdl import collectives, settings
from hpcdl.arrays.host import HALVES, Array
from hpcdl.arrays.vector import UserArray, Vector, check_op
from hpcdl.collectives import Span
from hpcdl.comm.nodes import group_by
from hpcdl.errors import HpcdlError, MismatchError, RankFailedError, UnsupportedArrayError
from hpcdl.kernel.arithmetic import UFUNCS
from hpcdl.runtime.compile.selection import depends_on_order
from hpcdl.runtime.native import op_name
from hpcdl.runtime.plan import finish
from hpcdl.survive import ending
from hpcdl.survive.exchange import Exchange, ExchangeContext, placement
from hpcdl.survive.faults import CountingComm, Fault
from hpcdl.survive.members import Members
from hpcdl.survive.pulse import TRUE_VALUES, detection_time_s, setting
from hpcdl.utils.listing import format_ranks
from hpcdl.utils.logs import warn

Policy = Literal["exact", "survivors", "raise"]

MAX_CACHED_EXCHANGES = 16
"""How many of the most recently used exchanges are kept for reuse."""
MAX_REPEATS = 5
"""How often an exchange is retried without any rank having failed, before the network is considered broken."""

DIGEST_MASK = 0x7FFF
"""Selects 15 bits of a call's checksum, so that they and their complement fit into the 32-bit integer of a vote."""


class Lost(NamedTuple):
    """A failed rank, the all-reduce (from 1) in which it failed, and the backup that supplied its input, or None."""

    rank: int
    operation: int
    stand_in: int | None


@dataclass
class _Operation:
    """The state of one all-reduce, kept across retries until the members commit it."""

    number: int
    contributors: tuple[int, ...]
    """The members when it began."""
    op: str = ""
    signature: str = ""
    """A description of the call, which must be the same on all members."""
    argument_error: Exception | None = None
    first_exchange: Exchange | None = None
    inputs: dict[int, Vector] = field(default_factory=dict)
    """The complete inputs that this process holds, by rank: the local one and the backup copies received."""
    result: Vector | None = None
    finished_generation: int = -1
    """The generation of the data communicator in which this rank completed the exchange, or -1."""
    stand_ins: dict[int, int] = field(default_factory=dict)
    """For each failed rank, the backup that contributes its input."""

    def __str__(self) -> str:
        """Describe the all-reduce for error messages, by its sequence number and its signature."""
        return f"all-reduce {self.number}, {self.signature}"


class _Status(NamedTuple):
    """A member's progress in an all-reduce, which it sends to the others after a recovery."""

    number: int
    signature: str
    argument_error: Exception | None
    finished_generation: int
    holds: tuple[int, ...]
    """The ranks whose inputs the member has."""


class _GroupState(NamedTuple):
    """The settings and history of a `Survivors`, which a joining rank needs."""

    policy: Policy
    copies: int
    algorithm: str
    operations: int = 0
    lost: tuple[Lost, ...] = ()


class Survivors:
    """All-reduces that continue when ranks fail. Requires Open MPI, started with `mpiexec --with-ft ulfm`.

    Ranks keep their numbers from `comm`. All ranks must create it with the same arguments, and call the same
    all-reduces in the same order. `policy` determines what happens when ranks fail:

    - "exact": the result includes every rank that was a member when the all-reduce began, provided that the rank or one
      of its `copies` backups survives. Otherwise all raise `RankFailedError`, and the arrays are unchanged.
    - "survivors": the result includes the ranks that completed the all-reduce; a mean divides by their number.
    - "raise": all raise `RankFailedError` at each failure.

    After that error the survivors may continue with the next all-reduce, provided that they are a quorum: more than
    half of the previous members, or half including the lowest. Otherwise every call raises it.

    An uncaught exception ends only the rank that raised it. All ranks must call `close`; one that exits without it
    counts as failed. If all that are left end so, their status is the job's. After a failure MPI_Finalize is skipped at
    exit.
    """

    def __init__(
        self,
        comm: MPI.Intracomm | None = None,
        *,
        policy: Policy = "exact",
        copies: int = 1,
        algorithm: str = "binary_blocks",
        faults: Iterable[Fault] = (),
    ) -> None:
        """Validate the arguments and form a group of all ranks in `comm`. This is a collective call.

        `policy` says whether a failed rank's input still counts ("exact", from one of its `copies` backups on other
        ranks), is left out ("survivors"), or causes an error ("raise"). `faults` are failures to inject, for tests.
        """
        _check_ulfm()
        comm = MPI.COMM_WORLD if comm is None else comm
        if policy not in get_args(Policy):
            raise ValueError(f"policy must be one of {', '.join(get_args(Policy))}, got {policy!r}")
        if copies < 1 and policy == "exact":
            raise ValueError(f"policy exact needs at least one copy of each rank's input, got {copies}")
        # Three nodes of one rank each stand for an irregular group, as failures may leave it.
        try:
            collectives.find(algorithm, 3, nodes=((0,), (1,), (2,)))
        except ValueError as error:
            raise ValueError(f"any number of ranks may be left, which {algorithm} must support: {error}") from None
        self._set_up(
            Members.from_comm(comm), _GroupState(policy, copies if policy == "exact" else 0, algorithm), faults
        )
        # This file signals to the job script that the ranks have connected, so that it must not restart them.
        if settings.BEGUN and comm.rank == 0:
            try:
                Path(settings.BEGUN).touch()
            except OSError as error:
                warn(f"HPCDL_BEGUN={settings.BEGUN}: {error.strerror}; the job may restart these ranks if they fail")

    def _set_up(self, members: Members, state: _GroupState, faults: Iterable[Fault]) -> None:
        """Initialise the attributes and install the exit hooks, for a new group or for a rank that joins one."""
        self.policy, self._copies, self.algorithm, self._operations, lost = state
        self.lost = list(lost)
        self._members = members
        # Only tests pass faults: this proxy of the communicator counts messages, to inject each at the right one.
        self._messages = CountingComm(faults, members.rank) if (faults := [*faults]) else None
        self._exchanges: dict[tuple[object, ...], Exchange] = {}
        """Exchanges cached for reuse by operation and array type and size, the least recently used first."""
        self._closed = False
        ending.group_opened(self, lambda: members.control)

    @property
    def members(self) -> tuple[int, ...]:
        """The original numbers of the ranks that have not been found to have failed."""
        return self._members.ranks

    @property
    def rank(self) -> int:
        """This rank's number in the original communicator."""
        return self._members.rank

    @property
    def size(self) -> int:
        """The number of surviving ranks."""
        return len(self._members.ranks)

    @property
    def has_quorum(self) -> bool:
        """Whether this rank can still reach a quorum of the members. If not, every call raises `RankFailedError`."""
        return not isinstance(self._members.fatal_error, RankFailedError)

    @property
    def epoch(self) -> int:
        """The number of membership changes so far."""
        return self._members.epoch

    @property
    def messages(self) -> int:
        """For fault injection in tests: the number of sends and receives that this rank has posted.

        A `Fault` names the message at which it strikes by this count. Messages are counted only if `faults` were passed
        to the constructor; otherwise this is 0.
        """
        return self._messages.posted if self._messages else 0

    # ---- the all-reduce ----------------------------------------------------------------------------------------------

    def allreduce(self, x: Array, op: str | MPI.Op = "sum", *, out: Array = None) -> Array:
        """Reduce `x` element-wise over all members. Store the result in `out`, or else in `x`, and return that array.

        Like `hpcdl.allreduce`, but only for arrays in host memory. If it raises, `x` and `out` are unchanged.
        """
        return self._allreduce(x, op, out)

    def _allreduce(self, x: Array, op: str | MPI.Op, out: Array = None, description: str = "") -> Array:
        """Run a fault-tolerant all-reduce, and write the result only after all members have committed it.

        The members check that they are in the same call by comparing `description`, which by default is derived from
        the arguments. A rank with invalid arguments still takes part, so that all ranks raise its error.
        """
        self._check_open()
        self._operations += 1
        operation = _Operation(self._operations, self.members)
        try:
            source, target, name = _check_arguments(x, op, out)
            algorithm_name = _proved_name(self.algorithm, self.size, source.size, depends_on_order(source.dtype, name))
        except (TypeError, ValueError) as error:
            # Convert to a known exception type, since it is pickled and sent to the other ranks.
            error_type = UnsupportedArrayError if isinstance(error, TypeError) else ValueError
            operation.argument_error = error_type(str(error))
        else:
            shape = "x".join(map(str, source.layout.shape)) or "()"
            operation.signature = description or f"{name} of {source.dtype} {shape} by {algorithm_name}"
            self._prepare(operation, source, name)
        try:
            with self._members.collective_call():
                result = self._run(operation)
        except HpcdlError, ValueError:
            raise
        except BaseException:
            self._members.fatal_error = HpcdlError(
                f"{operation} was interrupted half-way: continue with a new Survivors"
            )
            raise
        finally:
            self._record_losses(operation)
        target.put(Span(0, target.size), result.flat)
        target.unpack()
        return x if out is None else out

    def _prepare(self, operation: _Operation, x: Vector, op: str) -> None:
        """Set up the buffers and requests for all-reducing `x`, copy `x` into them, and store them in `operation`.

        They form an `Exchange`: a persistent all-reduce of the buffer `work`, which also sends the unreduced input,
        `source`, to other ranks, so that it survives if this rank fails. Exchanges are kept in an LRU cache. This one
        serves until a failure; a retry among the survivors makes its own.
        """
        key = op, x.dtype, x.size, x.family  # the family is the array library, such as NumPy or torch
        exchange = self._exchanges.pop(key, None)
        if exchange is None:
            # At the start each rank's input is held only by that rank, and no failed rank needs a substitute (`{}`).
            holders = {rank: {rank} for rank in self.members}
            exchange = self._new_exchange(op, x.empty(x.size), {self.rank: x.empty(x.size)}, holders, {}, self.size)
        self._exchanges[key] = exchange
        if len(self._exchanges) > MAX_CACHED_EXCHANGES:
            self._exchanges.pop(next(iter(self._exchanges))).close()
        # Backups are sent from a private copy: after an error, MPI may still be sending when the caller modifies x.
        for each in (exchange.source, exchange.work):
            each.put(Span(0, x.size), x.flat)
        operation.op, operation.first_exchange, operation.inputs = op, exchange, {self.rank: exchange.source}

    def _new_exchange(
        self,
        op: str,
        work: Vector,
        inputs: Mapping[int, Vector],
        holders: Mapping[int, Iterable[int]],
        stand_ins: Mapping[int, int],
        input_count: int,
    ) -> Exchange:
        """Set up one attempt at all-reducing `work` among the live ranks (the members), with a backup of their inputs.

        Each rank's input array is also copied to other ranks, so that the sum can include it even if that rank fails.
        Only copies that do not exist yet are sent: `holders` maps each rank to the live ranks that already have its
        input. `inputs` has the arrays that this process stores, by their owner's rank. `stand_ins` maps each failed
        rank to the live one that sends its input instead. A mean is divided by `input_count`.
        """
        members = self._members
        if self._messages:
            self._messages.comm = members.data_comm
        comm = self._messages or members.data_comm  # the first is a proxy that injects faults
        context = ExchangeContext(comm, members.data_comm.rank, members.ranks, input_count)
        nodes = group_by(members.hosts)
        algorithm = collectives.find(self.algorithm, self.size, nodes=nodes)
        # The transfers between ranks after which each input has `_copies` backup copies.
        moves = placement(holders, members.backups, self._copies, stand_ins)
        return Exchange(context, algorithm, op, work, inputs, moves, nodes)

    def _run(self, operation: _Operation) -> Vector:
        """Run the all-reduce protocol: entry vote, exchange, then commit vote, with a recovery after each failed vote.

        Return the result, or raise the error on which all members have agreed.

        The first vote checks that all members are in the same call, and the second that all have the result. A recovery
        shrinks the communicator to the survivors, who then keep the result, repeat the data exchange or fail.
        """
        exchange = operation.first_exchange  # None if this rank's arguments are invalid
        all_entered = self._vote(exchange is not None, operation.signature)
        done = all_entered and exchange is not None and self._try_exchange(operation, exchange)
        error: Exception | None = None
        repeats = 0
        while not self._vote(done):
            before = self.members
            self._exchanges.clear()
            self._members.recover()
            # Count the consecutive recoveries in which no rank had failed: too many mean a broken network.
            repeats = repeats + 1 if before == self.members else 0
            done, error = self._continue_after_recovery(operation, repeats)
        if error is not None:
            raise error
        assert operation.result is not None
        return operation.result

    def _try_exchange(self, operation: _Operation, exchange: Exchange) -> bool:
        """Run one attempt at the all-reduce, and return whether it completed.

        Store its result, and the backup copies received of other ranks' inputs, in `operation`. On an MPI error, revoke
        the communicator so that no other member waits for this one. `retain` keeps the buffers of unfinished transfers
        alive, since MPI may still access them.
        """
        try:
            exchange.start()
            finish(exchange.plan.steps(), self._members.wait)
        except MPI.Exception:
            arrived, _ = exchange.collect_copies(lambda request: request.Test())  # without waiting for the rest
            operation.inputs |= arrived
            self._members.revoke()
            self._members.retain(exchange)
            return False
        except BaseException:
            self._members.retain(exchange)
            raise
        operation.result, operation.finished_generation = exchange.work, self._members.generation
        # A missing backup no longer matters, but the transfers must end before the buffers can be reused.
        arrived, complete = exchange.collect_copies(self._members.wait)
        operation.inputs |= arrived
        if not complete:
            self._members.retain(exchange)
            self._exchanges = {key: cached for key, cached in self._exchanges.items() if cached is not exchange}
        return True

    def _vote(self, ready: bool, call: str = "") -> bool:
        """Return whether all members are alive, `ready`, and passing the same `call`. All get the same answer."""
        digest = crc32(call.encode()) & DIGEST_MASK
        # The agreement is a bitwise AND. Send the digest and its complement: a bit that differs becomes 0 in both.
        bits, any_failed = self._members.agree(digest | (digest ^ DIGEST_MASK) << 15 if ready else 0)
        return (bits | bits >> 15) & DIGEST_MASK == DIGEST_MASK and not any_failed

    def _continue_after_recovery(self, operation: _Operation, repeats: int) -> tuple[bool, Exception | None]:
        """Resume an interrupted all-reduce on the shrunken communicator. Return (ready to vote, error to raise).

        The survivors all-gather their progress, so all decide the same: to fail, to keep the result if all have it, or
        to repeat the all-reduce. The caller then holds a vote, and recovers again unless all are ready. An error also
        counts as ready, since it is raised only after that vote, by all ranks together. `repeats` counts the
        consecutive recoveries in which no rank had failed.
        """
        holds = tuple(operation.inputs)
        progress = _Status(
            operation.number, operation.signature, operation.argument_error, operation.finished_generation, holds
        )
        try:
            statuses = self._members.allgather(progress)
            failed = [rank for rank in operation.contributors if rank not in self.members]
            # For each original participant, the survivors that have its input array or a backup copy of it.
            holders = {
                rank: {holder for holder, status in statuses.items() if rank in status.holds}
                for rank in operation.contributors
            }
            error = _argument_error(statuses) or self._recovery_error(operation, failed, holders, statuses, repeats)
            if error:
                return True, error
            if _all_finished(statuses):
                return True, None
            stand_ins = {}
            if self.policy == "exact":
                # This policy includes failed ranks' inputs: pick for each a survivor that adds its backup copy.
                backups = self._members.backups
                stand_ins = {rank: next(each for each in backups(rank) if each in holders[rank]) for rank in failed}
            return self._repeat_exchange(operation, stand_ins, holders), None
        except MPI.Exception:
            self._members.revoke()
            return False, None

    def _recovery_error(
        self,
        operation: _Operation,
        failed: Sequence[int],
        holders: Mapping[int, set[int]],
        statuses: Mapping[int, _Status],
        repeats: int,
    ) -> Exception | None:
        """Return the error that all members must raise after a recovery, or None if the all-reduce can complete.

        It cannot if the policy is "raise" and a rank has failed, if the policy is "exact" and no survivor holds a
        failed rank's input, or if the exchange keeps aborting without any failed rank.
        """
        if failed and self.policy == "raise":
            return RankFailedError(f"{format_ranks(failed)} failed in {operation}", failed)
        if _all_finished(statuses):
            return None
        without_copy = [rank for rank in failed if not holders[rank]] if self.policy == "exact" else []
        if without_copy:
            reason = f"no surviving rank holds the whole input of {format_ranks(without_copy)}"
            return RankFailedError(f"{format_ranks(failed)} failed in {operation}, and {reason}", failed)
        if repeats > MAX_REPEATS:
            return HpcdlError(
                f"{operation} was aborted {repeats + 1} times although no rank has failed: MPI cannot deliver its "
                "messages"
            )
        return None

    def _repeat_exchange(
        self, operation: _Operation, stand_ins: dict[int, int], holders: Mapping[int, Iterable[int]]
    ) -> bool:
        """Repeat the all-reduce among the survivors of a failure, and return whether it completed.

        `stand_ins` maps each failed rank to a survivor with a backup copy of its input, which first adds that copy to
        its own contribution. `holders` maps each rank to the survivors that have its input, so that lost backup copies
        can be replaced.
        """
        source = operation.inputs[self.rank]
        # A 16-bit result must be rounded only once, so a stand-in's partial sum needs float32.
        use_float32 = bool(stand_ins) and source.dtype in HALVES and operation.op not in ("min", "max")
        work = source.empty(source.size, "float32" if use_float32 else None)
        whole = Span(0, work.size)
        work.put(whole, source.flat)
        for rank, stand_in in stand_ins.items():
            if stand_in == self.rank:
                failed_input = source.empty(source.size, work.dtype)
                failed_input.put(whole, operation.inputs[rank].flat)
                work.combine(UFUNCS[operation.op], work.flat, failed_input.flat, work.flat)()
        # The divisor of a mean: the policy "exact" includes the failed ranks' inputs, the others only the survivors'.
        input_count = len(operation.contributors) if self.policy == "exact" else self.size
        # -1 means unfinished: a result from an earlier attempt no longer counts.
        operation.finished_generation, operation.stand_ins = -1, stand_ins
        exchange = self._new_exchange(operation.op, work, operation.inputs, holders, stand_ins, input_count)
        if not self._try_exchange(operation, exchange):
            return False
        if use_float32:
            operation.result = source.empty(source.size)
            operation.result.put(whole, work.flat)
        exchange.close()
        return True

    def _record_losses(self, operation: _Operation) -> None:
        """Append the ranks that failed during `operation` to `self.lost`, each with the backup that replaced it."""
        failed = [rank for rank in operation.contributors if rank not in self.members]
        self.lost += [Lost(rank, operation.number, operation.stand_ins.get(rank)) for rank in failed]

    # ---- joins -------------------------------------------------------------------------------------------------------

    def grow(self, count: int, command: str = sys.executable, arguments: Sequence[str] = ()) -> tuple[int, ...]:
        """Start `count` processes of a program, which become members by `Survivors.join()`, and return their ranks.

        All members must call it with the same arguments, between two all-reduces. The new ranks get unused numbers, and
        take part from the members' next call. Raises `HpcdlError` on all members if the processes could not be started,
        and `RankFailedError` as an all-reduce does; in both cases no rank is added. A process that has not joined
        within a minute exits.
        """
        if count < 1:
            raise ValueError(f"count must be at least 1, got {count}")
        if not shutil.which(command):
            raise ValueError(f"the program {command} was not found or is not executable")
        description = f"grow by {count}: {' '.join([command, *arguments])}"
        # A dummy all-reduce checks that all members are alive and have passed the same arguments.
        self._allreduce(np.zeros(1, np.uint8), "max", description=description)
        self._operations += 1
        self._exchanges.clear()
        before = self.members
        state = _GroupState(self.policy, self._copies, self.algorithm, self._operations, tuple(self.lost))
        with self._members.collective_call():
            new = self._members.grow(count, command, arguments, state)
        self.lost += [Lost(rank, self._operations, None) for rank in (*before, *new) if rank not in self.members]
        if not new:
            raise HpcdlError(f"no ranks have joined: {command} could not be started, or ended before it called join()")
        return tuple(rank for rank in new if rank in self.members)

    @classmethod
    def join(cls, *, faults: Iterable[Fault] = ()) -> Survivors:
        """Join the group from a process that `grow` has started, and return this rank's `Survivors`."""
        _check_ulfm()
        if MPI.Comm.Get_parent() == MPI.COMM_NULL:
            raise RuntimeError("no ranks wait for this process: only one that Survivors.grow() has started can join")
        members, state = Members.join()
        survivors = cls.__new__(cls)
        survivors._set_up(members, state, faults)
        return survivors

    def broadcast(self, value: object) -> Any:
        """Return the lowest member's `value`, any picklable object, on all members.

        If that member fails before its value has spread, the next lowest takes its place.
        """
        # The other members contribute zeros, so an all-reduce with "max" acts as a fault-tolerant broadcast.
        while True:
            data = pickle.dumps(value) if self.rank == self.members[0] else b""
            length = int(self._allreduce(np.array([len(data)]), "max", description="broadcast: length")[0])
            buffer = np.zeros(length, np.uint8)
            buffer[: len(data)] = bytearray(data)
            self._allreduce(buffer, "max", description=f"broadcast: {length} bytes")
            if buffer.any():  # a pickle is never all zeros, so zeros mean that the sender failed
                return pickle.loads(buffer.tobytes())

    # ---- closing -----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Leave the group; all members must call it. MPI's resources are freed if no rank has failed."""
        if self._closed:
            return
        self._closed = True
        all_here = False
        if self._members.fatal_error is None:
            with self._members.collective_call():
                all_here = self._vote(True, "close")
        # MPI_Finalize could hang waiting for ranks that are gone.
        if self.lost or not all_here:
            ending.skip_finalize()
        else:
            for cached in self._exchanges.values():
                cached.close()
            self._members.free()
        self._exchanges.clear()
        ending.group_closed(self)

    def _check_open(self) -> None:
        """Raise if this object is closed, or if an earlier error has left this rank unable to continue."""
        if self._closed:
            raise ValueError("this Survivors is closed: create another one")
        if self._members.fatal_error is not None:
            raise self._members.fatal_error

    def __enter__(self) -> Survivors:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the group, unless an exception is propagating: the other members may not be calling `close` then."""
        if kind is None:
            self.close()


def _check_ulfm() -> None:
    """Raise RuntimeError unless this is Open MPI 5 or later, with ULFM enabled and safe failure detector settings."""
    instead = "Without it: checkpoints, and a job that is requeued (hpcdl job prints one)"
    vendor, version = MPI.get_vendor()
    if vendor != "Open MPI" or version < (5,):
        raise RuntimeError(
            f"{vendor} {'.'.join(map(str, version))} ends the job when a rank fails; continuing without it requires "
            f"Open MPI 5, started with mpiexec --with-ft ulfm. {instead}"
        )
    if setting("enable").lower() not in TRUE_VALUES:
        raise RuntimeError(f"Open MPI runs without ULFM here: start it with mpiexec --with-ft ulfm. {instead}")
    if detection_time_s() < math.inf and MPI.Query_thread() != MPI.THREAD_MULTIPLE:
        raise RuntimeError(
            "Open MPI's failure detector needs a heartbeat thread, but MPI was started without thread support: leave "
            "mpi4py.rc.thread_level at its default"
        )
    if setting("detector_thread").lower() in TRUE_VALUES:
        raise RuntimeError(
            "the thread of Open MPI's detector corrupts the ranks' agreements, and "
            "is not needed here: start mpiexec without mpi_ft_detector_thread"
        )


@lru_cache(maxsize=256)
def _proved_name(algorithm: str | collectives.Function, size: int, n: int, same_bits: bool) -> str:
    """Return the algorithm as the members compare it. A user's function is proved on all ranks that may be left."""
    if isinstance(algorithm, str):
        return algorithm
    own = collectives.find(algorithm)
    digests = [collectives.proved(own, left, n=n, same_bits=same_bits) for left in range(1, size + 1)]
    return f"{own.name} ({digests[-1]})"


def _check_arguments(x: Array, op: str | MPI.Op, out: Array) -> tuple[UserArray, UserArray, str]:
    """Validate the arguments of an all-reduce. Return the wrapped input and output arrays, and the name of `op`."""
    name = op_name(op)
    source = UserArray(x, writable=out is None)
    target = source if out is None else UserArray(out)
    check_op(name, source.dtype)
    if source.host is None or target.host is None:
        raise UnsupportedArrayError("an array in device memory; survivors sum in host memory: pass x.cpu()")
    if target.dtype != source.dtype:
        raise UnsupportedArrayError(
            f"out is of type {target.dtype} and x of type {source.dtype}: the types must be equal"
        )
    if target.layout.shape != source.layout.shape:
        raise ValueError(f"out has the shape {target.layout.shape}, x {source.layout.shape}: they must be equal")
    return source, target, name


def _argument_error(statuses: Mapping[int, _Status]) -> Exception | None:
    """Return the error that all members raise if one had invalid arguments or their calls differ, or else None."""
    for rank, status in statuses.items():
        if status.argument_error is not None:
            return type(status.argument_error)(f"rank {rank}: {status.argument_error}")
    if len({(status.number, status.signature) for status in statuses.values()}) > 1:
        table = [f"rank {rank}: all-reduce {status.number}, {status.signature}" for rank, status in statuses.items()]
        return MismatchError("\n  ".join(["the ranks do not call the same all-reduce:", *table]), table)
    return None


def _all_finished(statuses: Mapping[int, _Status]) -> bool:
    """Return whether all members have completed the exchange, in the same generation of the communicator.

    The generation counts how often the communicator has been replaced; -1 means unfinished. Results of different
    generations may include different ranks.
    """
    finished_generation = {status.finished_generation for status in statuses.values()}
    return len(finished_generation) == 1 and finished_generation != {-1}
