"""The channel of a communicator: its private duplicate, nodes, shared memory and cached plans.

hpcdl's messages travel on the duplicate, so they never match the user's. The channel is an MPI attribute of the
communicator, and is freed with it.
"""

from __future__ import annotations

import atexit
import gc
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Generator, Iterable
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from mpi4py import MPI

from hpcdl import settings
from hpcdl.arrays.device_errors import suppress_lasting_errors
from hpcdl.arrays.pinned import Pool
from hpcdl.comm import flush, libfabric, queues, start_and_wait
from hpcdl.comm.absence import Ends, known_ends, require_members, require_ranks
from hpcdl.comm.alone import allow_alone, require_peers
from hpcdl.comm.coding import Coder
from hpcdl.comm.creation import creation_steps
from hpcdl.comm.descriptors import raise_open_file_limit
from hpcdl.comm.duplicate import DuplicationSteps, duplicate
from hpcdl.comm.launch import under_launcher, world_size_warning
from hpcdl.comm.memory import Place, lent, lent_ranges
from hpcdl.comm.object_reductions import before_first_reduction
from hpcdl.comm.peer_info import introduce, local_peer_info
from hpcdl.comm.pending import keep_past_exit
from hpcdl.comm.plan_cache import PlanCache
from hpcdl.comm.progress import DeferredAction, engine, in_flight, poll_until, stop_before_finalize, wait
from hpcdl.comm.queues import Queues
from hpcdl.comm.setup import Opening
from hpcdl.comm.start_and_wait import Message, Prepared, Queued, Started, code_of, new_port
from hpcdl.comm.tags import Tags
from hpcdl.comm.waits import counts_of, identify, waiting, watched
from hpcdl.diagnostics import watch
from hpcdl.diagnostics.exits import Exits, end_listeners
from hpcdl.diagnostics.job_abort import ends_job
from hpcdl.diagnostics.record import ENDED, NUMBER, RUN, About, begin, copied, now
from hpcdl.errors import HpcdlError
from hpcdl.kernel import Port, Queue
from hpcdl.kernel.instructions import PLAIN_TAG, SILENT_TAG, SLOTS
from hpcdl.kernel.lines import Listing
from hpcdl.tuning import short
from hpcdl.utils.logs import warn

DUPLICATE_TAGS = {"native": PLAIN_TAG + 5, "grouped": PLAIN_TAG + 6}
"""The tags by which `Channel.other_steps` creates its duplicates."""

FREED_MESSAGE = "the communicator was freed while an operation on it was in progress"
CAUSE_CHARACTERS = 500
"""How much of the error that has interrupted a channel is repeated in later errors, and sent to the other ranks."""


class _ClosedPort:
    """Stands in for the port of a channel that is not open, and raises HpcdlError."""

    def __init__(self, started: int) -> None:
        self.started = started

    def start(self, *_: object) -> NoReturn:
        raise HpcdlError(FREED_MESSAGE)

    advance = start


class Channel(watch.ChannelCounts):
    """hpcdl's state for one communicator."""

    # What every call reads. Python looks a slot up several times faster than an entry of a large instance dictionary.
    __slots__ = ("barrier", "cache", "interrupted", "opening", "port", "rank", "route")

    opening: Opening | None
    """The set-up, until it has ended. Before that only `rank` and `size` are known."""
    failure: HpcdlError | None = None
    """Why the set-up has failed. Later calls raise it again."""
    queues: Queues | None = None
    """Where this node's ranks run their calls in shared memory. A persistent plan has its own."""
    board: Queue | None = None
    """The queue for the check if all ranks are on this node; otherwise None."""
    partners: Iterable[Channel] = ()
    """The channels that count as interrupted if this one is."""
    no_room = ""
    """Why this rank's slots could not grow, or ""."""
    _has_warned = False
    key = ""
    polls = True
    compares_shapes = True
    """If not, the check covers only types and numbers of elements, as in torch's backends."""

    ipc: Any = None
    """The slots of CUDA IPC, once there has been a call on a GPU."""
    ipc_switch: bool | None = None
    """Whether a measurement has turned IPC on or off."""
    nccl: Any = None
    """The connection by NCCL, once a call has asked for it."""
    nccl_switch: bool | None = None

    def __init__(self, comm: MPI.Intracomm, *, blocking: bool) -> None:
        """Start the set-up, without waiting for any rank. With `blocking`, the caller will wait for it next."""
        super().__init__()
        self.interrupted = False
        self._comm, self.rank, self.size = comm, comm.rank, comm.size
        self._blocking_calls = counts_of(comm)
        self.lock = threading.Lock()
        self._extra_comms: dict[str, MPI.Intracomm] = {}
        self.cache = PlanCache()
        self.route: Any = ...
        """How the calls with counts travel, once the first has asked."""
        self.balances: dict[int, Any] = {}
        """The shares of streamed all-reduces, by the bit length of their bytes."""
        self.contests: dict[tuple[str, str, int], Any] = {}
        """The choice between short and long segments, by collective, algorithm and the bit length of the bytes."""
        self.spare: list[Any] = []
        """Scratch that no call uses now."""
        self.pinned = Pool()
        self.gpu_shortcuts: dict[object, Any] = {}
        """What runtime/gpu/shortcut.py has prepared for each kind of all-reduce."""
        self.natives = deque[object]()
        """A ticket for each non-blocking call by `native` that has not been handed to MPI yet."""
        self.tags = Tags(start_and_wait.tags(), partial(_calls_in_flight, weakref.ref(self)))
        self.port: Port = _ClosedPort(0)  # type: ignore[assignment]
        self.check_program = Listing(()).load()
        """For a call without data, or one whose data moves after the check."""

        self.no_memory = "" if settings.SHARED else "HPCDL_SHARED=0"
        """Why the ranks of a node share no memory, or ""."""
        peer_info = local_peer_info()
        self.opening = Opening(self._setup_steps(duplicate(comm, blocking=blocking), peer_info), self._end_setup)

    def _setup_steps(self, duplicating: DuplicationSteps, peer_info: str) -> Generator[Any]:
        """Duplicate the communicator, exchange the ranks' peer information, and create the queues and the port."""
        self.wire = watched((yield from duplicating))
        allow_alone(self.wire)
        introduction = yield from introduce(self.wire, peer_info, shares_memory=not self.no_memory)
        self.members, self.peers, self.position = introduction.members, introduction.peers, introduction.position
        self.key = f"{self.peers[0].rank}.{self.peers[0].serial}"
        self.nodes, self.node, self.table = self.position.nodes, self.position.node, self.position.table
        self.shape, self.slot_bytes = self.position.shape, self.position.slot_bytes
        if self.size == 1:
            self.board = Queue(bytearray(SLOTS), 0, 1, SLOTS, 0)
        elif not self.no_memory and not introduction.can_share:
            self.refuse_memory("a node's ranks are in several containers: give them one /dev/shm and pid namespace")
        elif len(self.nodes) < self.size and not self.no_memory:
            slot_bytes = short.slot_bytes(len(self.nodes)), self.slot_bytes
            # Only the check can tell the others that a rank's slots could not grow.
            self.queues = introduction.queues or (yield from self.new_queues(*slot_bytes, grow=settings.CHECK))
            self.board = self.queues[0] if self.queues and len(self.nodes) == 1 else None
        self.check = self.position.check
        self.check_program = Listing(self.check.lines(), checks=self.check.messages).load()
        program = None if self.board else self.check_program
        self.barrier = Prepared(program, About("barrier", self.key), code_of("barrier"))
        self.all_native = introduction.all_native
        self.coder = Coder(self.wire, native=self.all_native)
        self.port = new_port(self.wire, self.queues or (self.board, self.board), self.spare, self.coder, self.tags)
        _channels.add(self)
        watch.follow(self)
        identify(self._blocking_calls, f"{self.key} blocking", self.peers)
        identify(counts_of(self.wire), f"{self.key} private", self.peers)

    def _end_setup(self, error: BaseException | None) -> None:
        """Mark the channel as open, or after an error as interrupted."""
        if error is None:
            self.opening = None
        else:
            self.failure = error if isinstance(error, HpcdlError) else None
            self.interrupt(error, self.opening)

    def wait_until_open(self) -> None:
        """Block until the set-up has ended. An error interrupts the channel."""
        if (opening := self.opening) is None or self.interrupted:
            return
        about = About(f"the first collective on a communicator of {self.size} ranks", "", size=self.size)
        operation = begin(about, 0, 0, None)
        try:
            wait(opening)
        except BaseException as error:
            self.interrupt(error, opening)
            raise
        finally:
            operation[ENDED] = now()

    @property
    def last_number(self) -> int:  # type: ignore[override]
        """The number of the last operation that was started."""
        return self.port.started

    def new_queues(
        self, inward_bytes: int, outward_bytes: int, *, grow: bool = False
    ) -> Generator[MPI.Request, None, Queues | None]:
        """Create the node's queues in new shared memory, collectively. Warn and return None if any rank lacks it."""
        result = yield from queues.new_queues(self.wire, self.node, inward_bytes, outward_bytes, grow=grow)
        if isinstance(result, str):
            self.refuse_memory(result)
            return None
        return result

    def reserve_slots(self, inward_bytes: int, outward_bytes: int) -> bool:
        """Let this rank's slots in the node's queues grow to these lengths, and return whether they could. Local."""
        for slots, nbytes in zip(self.queues.slots if self.queues else (), (inward_bytes, outward_bytes), strict=False):
            if problem := slots.reserve(nbytes):
                self.no_room = f"rank {self.rank}: {problem}"
                return False
        return True

    def waiting(self, port: Port, started: Started) -> Queued:
        """Return a request for a call that the port has started."""
        return Queued(port, started, self.progress_mpi)

    def polled(self, request: MPI.Request) -> Message:
        """Wrap an MPI request so that waiting for it yields the core, and raises the watchdog's errors."""
        return Message(request, self.check_errors)

    def refuse_memory(self, reason: str) -> None:
        """Stop using shared memory for data, and warn on rank 0. All ranks must call it, with the same reason."""
        self.position = replace(self.position, memory=False, queues=self.queues is not None)
        self.no_memory, self.shape = reason, self.position.shape
        self.clear_plan_cache()  # cached plans use shared memory, and would not match newly compiled ones
        self.warn_of_messages(reason)

    def warn_of_messages(self, reason: str) -> None:
        """Warn on rank 0, once, that shared memory cannot be used."""
        if self.rank == 0 and not self._has_warned:
            self._has_warned = True
            warn(
                f"no memory is shared between the ranks, so all data goes through messages, which are slower ({reason})"
            )

    def lend(self, memory: Any) -> None:
        """Register shared memory that holds users' arrays, for `find`."""
        memory.members = self.members
        lent.add(memory)
        lent_ranges[memory.token] = memory.address, memory.address + len(memory)
        weakref.finalize(memory, lent_ranges.pop, memory.token).atexit = False

    def find(self, address: int, nbytes: int) -> Place | None:
        """Locate an address range in this rank's part of this communicator's shared memory, or return None."""
        for memory in copied(lent):
            if 0 <= address - memory.address < len(memory) and memory.members == self.members:
                offset = address - memory.address - memory.places[self.rank]
                # A view made by hand can reach another rank's part.
                if memory.ranks == self.node and offset >= 0 and offset + nbytes <= memory.part:
                    return Place(memory, offset)
        return None

    def tag(self, number: int) -> Generator[Any, None, int]:
        """Wait until no earlier call has the MPI tag of call `number`, and return it."""
        yield from poll_until(partial(self.tags.is_free, number), self.check_errors)
        return self.tags.of_call(number)

    def progress_mpi(self) -> None:
        """Let MPI make progress. Raise the watchdog's error, or HpcdlError if the channel was freed."""
        self.check_errors()
        if not self.wire:  # a thread still waits for the others, and MPI would end the job
            raise HpcdlError(FREED_MESSAGE)
        self.wire.Iprobe(self.rank, SILENT_TAG)

    def has_ended(self, rank: int) -> bool:
        """Return whether that rank has announced to the watchdog that its program is exiting."""
        return watch.has_left(self.peers[rank].rank)

    def require_members_for_run(self, number: int) -> None:
        """Raise RankEndedError if the run that plan `number` begins needs a rank that is known to have ended.

        On one node the run may go ahead: shared memory outlives the rank, which may have done its part.
        """
        if known_ends and len(self.nodes) > 1:
            require_members(self, number, self.plan_runs().get(number, 0), "a plan")

    def interrupt(self, error: BaseException, *arrays: object) -> None:
        """Mark the channel and its plans as unusable after an error, unless all ranks raise it.

        The `arrays` are kept alive, as MPI may still write to them.
        """
        if getattr(error, "in_step", False):
            return
        cause = error.__context__ if isinstance(error, GeneratorExit) else error  # a failed wait closes the steps
        if cause is not None and not self.cause:
            with suppress(Exception):  # of the program's own __repr__
                self.cause = f"{cause!r}"[:CAUSE_CHARACTERS]
        self.interrupted = True
        for partner in copied(self.partners):  # their plans stay open, as another thread may be running one
            partner.cause = partner.cause or self.cause
            partner.interrupted = True
        interrupted_buffers.append((arrays, self.pinned))
        for plan in copied(self.plans):
            plan.interrupt()
        if in_flight and engine.idle:  # a call may have been interrupted before it woke the progress thread
            engine.wake()

    def other(self, name: str, make: Callable[[], MPI.Intracomm] | None = None) -> MPI.Intracomm:
        """Return the extra communicator of this name, which the first call creates collectively by `make` or `Dup`.

        It is freed with the channel. MPI matches collectives by their order, so each thread needs its own.
        """
        if name not in self._extra_comms:
            with waiting(self.wire, f"making a communicator for {name}") if make else nullcontext():
                self._extra_comms[name] = watched((make or self.wire.Dup)())
            allow_alone(self._extra_comms[name])
        return self._extra_comms[name]

    def other_steps(self, name: str) -> Generator[Any, None, MPI.Intracomm]:
        """Like `other`, as steps for non-blocking calls, which have no fixed place among the other collectives.

        All ranks must call this, each from one call at a time.
        """
        if name not in self._extra_comms:
            group = self.wire.Get_group()
            create: Any = partial(self.wire.Create_group, group, DUPLICATE_TAGS[name])
            self._extra_comms[name] = yield from creation_steps(create, self.check_errors)
            group.Free()
        return self._extra_comms[name]

    def close(self) -> None:
        """Free the channel once its calls have completed. MPI calls this when the user's communicator is freed."""
        last_lookup.clear()
        if self._comm:
            self.wait_until_open()  # Open MPI crashes if it is still duplicating that communicator
            self._free_after_calls()
        else:
            # Free has returned already: MPICH calls back when the last request ends, while it holds its locks.
            DeferredAction((), self._free_after_calls)

    def _free_after_calls(self) -> None:
        """Free the channel as soon as its calls in flight and its set-up have ended."""
        calls = [] if self.interrupted else [call for call, owner in in_flight.copy().items() if owner is self]
        if calls:
            # A call that waits for the set-up leaves another in its place.
            DeferredAction(calls, self._free_after_calls)
        elif self.opening is None:
            self._free()
        elif not self.interrupted:  # else MPI may still be at work on the duplicate
            DeferredAction((), self._free_after_calls)  # the set-up is just ending

    def _free(self) -> None:
        """Free the plans and the private communicators. Keep idle queues for the next communicator of these ranks."""
        self.release()
        if not self.key:  # the set-up has failed
            return
        watch.retire(self)
        is_reusable = not (self.interrupted or self.no_memory or self.verdict)
        if self.queues and is_reusable and self.port.is_idle():
            queues.keep([queues.Spare(f"{self.key}.{self.last_number}", self.members, self.queues)])
        self.port = _ClosedPort(self.last_number)  # type: ignore[assignment]
        self.board = self.queues = None
        self.balances.clear()
        self.contests.clear()
        for comm in (*self._extra_comms.values(), self.wire):
            comm.Free()

    def release(self) -> None:
        """Close the plans, free the requests and the pinned memory, and let the GPU finish. It needs no other rank."""
        for plan in copied(self.plans):
            plan.close()
        self.clear_plan_cache()
        if not MPI.Is_finalized():
            self.check_program.Free()
        if not self.interrupted:  # else a stream may be waiting for a rank that is gone
            with suppress_lasting_errors():
                self.pinned.drain()
                if self.ipc is not None:
                    self.ipc.drain()

    def clear_plan_cache(self) -> None:
        """Free the cached plans with their requests, and the spare scratch."""
        plans, self.cache = self.cache, PlanCache()
        if not MPI.Is_finalized():
            plans.free()
        program, self.route = getattr(self.route, "program", None), ...
        if program and not MPI.Is_finalized():
            program.Free()
        self.spare.clear()
        self.gpu_shortcuts.clear()


def _calls_in_flight(channel_reference: Callable[[], Channel | None]) -> list[int]:
    """Return the numbers of a channel's non-blocking calls, without the runs of its persistent plans."""
    owner = channel_reference()
    operations = (
        getattr(work, "_operation", None) for work, work_channel in in_flight.copy().items() if work_channel is owner
    )
    numbered = [operation for operation in operations if operation and operation[NUMBER]]
    return [operation[NUMBER] for operation in numbered if not operation[RUN]]


_channels: weakref.WeakSet[Channel] = weakref.WeakSet()
interrupted_buffers: list[object] = []
"""Buffers of interrupted collectives, kept alive because MPI may still write to them."""
keep_past_exit(interrupted_buffers)
_keyval = MPI.KEYVAL_INVALID
_attach_lock = threading.Lock()


class _LastLookup:
    """A cache of the last communicator and its channel, as MPI's attribute lookup takes half a microsecond."""

    __slots__ = ("comm_and_channel", "recent")
    recent: dict[int, tuple[object, Any]]
    """Earlier pairs by the `id` of their communicator, for programs that alternate, as between rows and columns."""
    comm_and_channel: tuple[object, Any]
    """One tuple, so that threads read and replace both at once."""

    def clear(self) -> None:
        """Make the next lookup miss. None would not do, as it stands for COMM_WORLD."""
        self.recent = {}
        self.comm_and_channel = object(), None


_RECENT_COMMUNICATORS = 64
last_lookup = _LastLookup()
last_lookup.clear()


def channel(comm: MPI.Comm | None = None, waits: bool = True, is_call: bool = False) -> Channel:
    """Return the channel of an intracommunicator, by default COMM_WORLD. The first call is collective.

    Without `waits` it may still be `opening`. Raise HpcdlError if it was interrupted. With `is_call` a collective is
    about to begin: raise RankEndedError if that needs a rank that is known to have ended.
    """
    attached: Any
    recent = last_lookup.recent
    if (pair := recent.get(id(comm))) and not pair[1].interrupted:
        last_lookup.comm_and_channel = pair
        return pair[1]  # type: ignore[no-any-return]
    original_comm = comm
    if comm is None:
        comm = MPI.COMM_WORLD
    if isinstance(comm, MPI.Comm) and comm == MPI.COMM_NULL:
        raise ValueError("comm is MPI.COMM_NULL: this rank is not in the communicator, so it must not call")
    if not isinstance(comm, MPI.Intracomm):
        raise TypeError(f"comm must be an mpi4py intracommunicator, got {comm!r}")
    attached = None if _keyval == MPI.KEYVAL_INVALID else comm.Get_attr(_keyval)
    if attached is None:
        require_ranks(comm, range(comm.size), "the first collective on a communicator")
        attached = attach_channel(comm, blocking=waits)
    if waits and attached.opening is not None:
        attached.wait_until_open()
    if attached.interrupted:
        raise_interrupted(attached.cause, attached.failure)
    if known_ends and attached.opening is None and known_ends[0].exits.absent(attached, range(attached.size)):
        if is_call:  # and the channel is not cached, so that each call comes here
            require_members(attached, attached.last_number + 1, 0, "a collective")
    elif attached.opening is None:
        if len(recent) >= _RECENT_COMMUNICATORS:
            recent.clear()
        last_lookup.comm_and_channel = recent[id(original_comm)] = original_comm, attached
    return attached  # type: ignore[no-any-return]


def channel_if_open(comm: MPI.Comm) -> Channel | None:
    """Return a communicator's channel if its set-up has ended, and else None. This is never collective."""
    attached: Any = None if _keyval == MPI.KEYVAL_INVALID else comm.Get_attr(_keyval)
    return attached if attached is not None and attached.opening is None else None


def attach_channel(comm: MPI.Intracomm, *, blocking: bool) -> Channel:
    """Return a communicator's channel, which is created unless another thread has done so."""
    require_peers(comm)
    set_up_process()
    with _attach_lock:
        attached: Any = comm.Get_attr(_keyval)
        if attached is None:
            comm.Set_attr(_keyval, attached := Channel(comm, blocking=blocking))
    return attached  # type: ignore[no-any-return]


def raise_interrupted(cause: str, failure: HpcdlError | None = None) -> NoReturn:
    """Raise the set-up's `failure`, or else the error about an interrupted call."""
    raise failure or HpcdlError(
        "a collective on this communicator was interrupted half-way, so the messages of one call could be mistaken "
        f"for another's: continue with a new communicator, as from comm.Dup(). The cause was {cause or 'unknown'}"
    )


def set_up_process() -> None:
    """Prepare this process for channels and for the progress thread, unless that has been done."""
    with _attach_lock:
        if _keyval == MPI.KEYVAL_INVALID:
            _set_up_process()


def _set_up_process() -> None:
    """Create the attribute key for channels, and install the hooks for finalize, fork and exit."""
    global _keyval
    # No copy function: a duplicate of the communicator starts without our attribute, and gets its own.
    _keyval = MPI.Comm.Create_keyval(delete_fn=lambda comm, keyval, attached: attached.close())
    # A program's own MPI_Finalize begins by deleting the attributes of COMM_SELF.
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: _on_finalize()), True)
    stop_before_finalize()
    before_first_reduction(_complete_started_calls)
    end_listeners.append(partial(_on_end_of_rank, counts_of(MPI.COMM_WORLD)))
    libfabric.remove_job_variables()
    # Finalisers of the parent's garbage, as of a plan, call MPI, whose locks a thread may have held at the fork.
    os.register_at_fork(after_in_child=gc.freeze)
    # At an implicit finalize no attribute is deleted: MPICH would complain of persistent requests. Only what is local
    # is freed here, since a dead rank would let a collective call hang.
    atexit.register(_ExitHandler())
    if MPI.COMM_WORLD.rank == 0:
        raise_open_file_limit(MPI.COMM_WORLD.size)
    if not under_launcher() and (warning := world_size_warning(MPI.COMM_WORLD.size, vendor=MPI.get_vendor()[0])):
        warn(warning)


def _complete_started_calls(comm: MPI.Comm) -> None:
    """Wait for this rank's non-blocking collectives on a communicator, before mpi4py stops the progress thread.

    By MPI's order of collectives, the other ranks start them before they enter its next one.
    """
    attached = comm.Get_attr(_keyval)
    for work, owner in in_flight.copy().items():
        if attached is not None and owner is attached and getattr(work, "is_ordered", False):
            with suppress(Exception):  # the program's own wait raises it again
                work.wait()


def _on_end_of_rank(world: watch.ChannelCounts, exits: Exits) -> None:
    """Turn calls away from the shortcuts, which test for no rank's end. It runs on a thread of the watchdog."""
    if ends_job():
        return
    known_ends[:] = [Ends(exits, world)]
    last_lookup.clear()
    for open_channel in copied(_channels):
        if len(open_channel.nodes) > 1 and exits.absent(open_channel, range(open_channel.size)):
            for plan in copied(open_channel.plans):
                plan.leave_shortcut()


def _on_finalize() -> None:
    """Stop the progress thread and free all channels' cached requests."""
    engine.stop()
    _deliver_backlog()
    for open_channel in copied(_channels):
        open_channel.clear_plan_cache()
        open_channel.check_program.Free()


class _ExitHandler:
    """Calls `_at_exit`. In place of gloo it does so last, since the program's own handlers may still use a group.

    Handlers run in reverse order, so those from before MPI's start come after this one. But Python releases the
    handlers only when all have run.
    """

    _is_due = False

    def __call__(self) -> None:
        if ends_job():  # a later handler may wait in MPI_Finalize, so the other ranks must be told now
            _at_exit()
        else:
            self._is_due = True

    def __del__(self) -> None:
        if self._is_due:
            _at_exit()


def _at_exit() -> None:
    """Stop the progress thread, announce the exit to the watchdog, and free the channels' local resources."""
    if os.getpid() != _rank_pid:
        return  # a forked child's end is not the rank's
    engine.stop()
    watch.leave()
    for open_channel in copied(_channels):
        open_channel.release()
    if not MPI.Is_finalized():
        _deliver_backlog()


def _deliver_backlog() -> None:
    """Let MPI send what it has queued; on a wire if one is left, as the program may receive any tag."""
    wires = (open_channel.wire for open_channel in copied(_channels) if open_channel.wire and open_channel.size > 1)
    flush.deliver(next(wires, MPI.COMM_WORLD))


_rank_pid = os.getpid()
