"""One process plays one rank of a large job through the public calls, over a communicator that only counts."""

from __future__ import annotations

import os
import sys
import time
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
from mpi4py import MPI

import hpcdl
from hpcdl.comm import memory, queues
from hpcdl.comm.channel import channel
from hpcdl.comm.peer_info import PEER_INFO_BYTES
from hpcdl.kernel import Queue
from hpcdl.kernel.instructions import ARRIVED, CHECK_TAG, COMPARED, POST_BYTES, POSTS, ROOM
from hpcdl.runtime.compiled import Compiled

COLLECTIVES = "allreduce reduce_scatter allgather reduce broadcast gather scatter alltoall allgatherv alltoallv barrier"
ROOTED = ("reduce", "broadcast", "gather", "scatter")
NO_CODES = np.array([2**64 - 1, 0], np.uint64).tobytes()
"""A header whose lowest and highest code change nobody's."""


class Request:
    """Completes when it is first tested. A receive then has its whole length, `nbytes`."""

    nbytes = 0

    def __init__(self, wire: Played, *, persistent: bool = False, start: Callable[[], object] = tuple) -> None:
        self._wire, self._persistent, self._alive, self._start = wire, persistent, True, start
        wire.alive += 1
        wire.most = max(wire.most, wire.alive)

    def __bool__(self) -> bool:
        return self._alive

    def Test(self, status: MPI.Status | None = None) -> bool:
        if status is not None:
            status.Set_elements(MPI.BYTE, self.nbytes)
        if not self._persistent:
            self.Free()
        return True

    def Free(self) -> None:
        self._wire.alive -= self._alive
        self._alive = False

    def Start(self) -> None:
        self._wire.messages += 1
        self._start()

    Wait = Test


def _receiving(request: Request, message: Any) -> Request:
    request.nbytes = memoryview(message[0] if isinstance(message, tuple) else message).nbytes
    return request


class Played(MPI.Intracomm):
    """A communicator of nodes of these sizes, whose other ranks agree with this one and answer at once."""

    rank = size = 0
    messages = alive = most = 0
    """The messages posted, the requests that exist, and the most that did at a time."""
    announced = b""
    """The file of this node's first rank, if that is another one."""
    arriving = b""
    """What a message of this length holds."""

    def __new__(cls, sizes: Sequence[int], rank: int) -> Any:
        return super().__new__(cls, MPI.COMM_SELF.Dup())

    def __init__(self, sizes: Sequence[int], rank: int) -> None:
        self.rank, self.size = rank, sum(sizes)
        self._cards = np.array(
            [
                f'{rank} host{node} \n10\n[{rank},"host{node}",1,0,"",["127.0.0.1"]]\n0\n0\n'
                for rank, node in enumerate(np.repeat(range(len(sizes)), sizes).tolist())
            ],
            f"S{PEER_INFO_BYTES}",
        )

    def Idup(self, info: Any = None) -> Any:
        return self, Request(self)

    def Free(self) -> None:
        """The channel frees its duplicate, which is this one."""

    def Iprobe(self, *_: Any) -> bool:  # type: ignore[override]
        return False

    def Iallreduce(self, *_: Any) -> Any:  # type: ignore[override]
        return Request(self)

    def Iallgather(self, mine: Any, rows: Any) -> Any:  # type: ignore[override]
        rows = rows.view(f"S{len(mine)}")
        rows[:] = self._cards if b"\n" in mine.tobytes() else self.announced or mine.tobytes()
        return Request(self)

    def Isend(self, *_: Any) -> Any:  # type: ignore[override]
        self.messages += 1
        return Request(self)

    def Irecv(self, message: Any, peer: int, tag: int) -> Any:  # type: ignore[override]
        self._fill(message, tag)
        return _receiving(self.Isend(), message)

    def Send_init(self, *_: Any) -> Any:  # type: ignore[override]
        return Request(self, persistent=True)

    def Recv_init(self, message: Any, peer: int, tag: int) -> Any:  # type: ignore[override]
        return _receiving(Request(self, persistent=True, start=lambda: self._fill(message, tag)), message)

    def _fill(self, message: Any, tag: int) -> None:
        if tag == CHECK_TAG:
            message[0][:] = NO_CODES.ljust(len(message[0]), b"\0")
        elif isinstance(message, tuple) and self.arriving and len(message[0]) == len(self.arriving):
            message[0][:] = self.arriving


def _allocate(wire: Played, ranks: tuple[int, ...], part: int, *more: Any) -> Any:
    """Real shared memory, which the node's first rank has announced."""
    file = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    try:
        os.ftruncate(file, (part + os.sysconf("SC_PAGESIZE")) * len(ranks))
        wire.announced = b"" if wire.rank == ranks[0] else memory.announce_file(file).encode()
        made = yield from memory.allocate(wire, ranks, part, *more)
    finally:
        os.close(file)
    assert isinstance(made, memory.Memory), made
    return made


def _queue(shared: Any, me: int, size: int, part_bytes: int, slot_bytes: int) -> Queue:
    """A queue in which the node's other ranks agree, and have passed all barriers."""
    words, posts = np.frombuffer(shared, np.uint64), np.arange(POSTS, POSTS + POST_BYTES * ROOM, POST_BYTES)
    others = np.array([[rank * part_bytes] for rank in range(size) if rank != me], int).reshape(-1, 1)
    words[(others + np.array([ARRIVED, COMPARED, *posts])) // 8] = 1 << 62
    words[(others + posts + 8) // 8] = 2**64 - 1
    return Queue(shared, me, size, part_bytes, slot_bytes)


@contextmanager
def played(sizes: Sequence[int], rank: int) -> Iterator[Played]:
    """The communicator of a rank on one of several nodes."""
    comm = Played(sizes, rank)
    with patch("hpcdl.comm.queues.allocate", _allocate), patch("hpcdl.comm.queues.Queue", _queue):
        yield comm
    MPI.Intracomm.Free(comm)
    queues.offer()  # no real communicator gets this memory


class Row(NamedTuple):
    """What the first call of a collective has cost this rank."""

    algorithm: str
    setup_s: float
    """Processor time to choose the algorithm and to compile this rank's plan, with all caches empty."""
    messages: int
    requests: int
    """The most that existed at a time, in the call or in a persistent plan of it."""
    descriptors: int
    """How many more are open while that plan is."""
    compile: Callable[[], object]
    """Does the set-up again."""


def first_use(comm: Played) -> Row:
    """What a communicator costs once: the ranks tell each other who they are, and map their node's memory."""
    before, began = descriptors(), time.process_time()
    channel(comm)
    return Row("", time.process_time() - began, comm.messages, comm.most, descriptors() - before, lambda: None)


def measure(comm: Played, collective: str, nbytes: int, root: int = 0, algorithm: str = "auto") -> Row:
    """Call a collective whose longest array has about so many bytes; then as a persistent plan, if it has one."""
    own, n, size = channel(comm), nbytes // 4, comm.size
    each = max(1, n // size)
    arguments: tuple[Any, ...] = (np.zeros(each * size if collective in ("scatter", "alltoall") else n, "f4"),)
    options: dict[str, Any] = {"algorithm": algorithm} | ({"root": root} if collective in ROOTED else {})
    if collective == "gather":
        arguments = (np.zeros(each, "f4"),)
    elif collective in ("allgatherv", "alltoallv"):
        own.all_native = False  # played ranks announce no lengths, so the call takes the path that compiles
        counts = [each + rank % 2 for rank in range(size)]
        comm.arriving = np.array([each, each + 1], np.int64).tobytes()
        if collective == "alltoallv":
            arguments = np.zeros(sum(counts), "f4"), counts
        else:
            arguments, options["counts"] = (np.zeros(counts[comm.rank], "f4"),), counts
    elif collective == "allgather":
        options["out"] = arguments[0]
    elif collective == "barrier":
        arguments, options = (), {}
    compiled: list[Compiled] = []
    times: list[float] = []

    def timed(*given: Any) -> Compiled:
        began = time.process_time()
        compiled.append(compile_whole(*given))
        times.append(time.process_time() - began)
        return compiled[-1]

    def again() -> list[Compiled]:
        return [compile_whole(own, each.signature) for each in compiled]

    own.clear_plan_cache()
    forget()
    before, comm.messages, comm.most = descriptors(), 0, 0
    with patch("hpcdl.runtime.compiled.Compiled", timed):
        getattr(hpcdl, collective)(*arguments, comm, **options)
    messages, more = comm.messages, descriptors() - before
    if plan_of := getattr(hpcdl, f"plan_{collective}", None):
        with plan_of(*arguments, comm, **options) as plan:
            plan()
            more = descriptors() - before
    own.clear_plan_cache()
    own.check_program.Free()
    assert not comm.alive
    return Row(compiled[-1].about.algorithm if compiled else "", sum(times), messages, comm.most, more, again)


def compile_whole(own: Any, signature: Any) -> Compiled:
    """Compile a plan with its program, which is otherwise made at its first call."""
    compiled = Compiled(own, signature)
    assert compiled.program is not None
    return compiled


def forget() -> None:
    """Empty what the schedules and the choice have cached."""
    for name, module in [*sys.modules.items()]:
        if name.startswith(("hpcdl.collectives", "hpcdl.tuning", "hpcdl.runtime")):
            for value in [*vars(module).values()]:
                if hasattr(value, "cache_info"):
                    value.cache_clear()


def descriptors() -> int:
    """How many this process has open."""
    return len(os.listdir("/proc/self/fd"))


def peak_bytes(work: Callable[[], object]) -> int:
    """The most memory that it allocates, with empty caches."""
    forget()
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def function_calls(work: Callable[[], object]) -> int:
    """How many functions it calls: a measure of time that does not depend on the machine."""
    forget()
    events: list[None] = []
    before = sys.getprofile()
    sys.setprofile(lambda _, event, __: events.append(None) if event in ("call", "c_call") else None)
    try:
        work()
    finally:
        sys.setprofile(before)
    return len(events)
