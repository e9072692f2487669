"""The ranks of one node when the program starts workers of its own.

Every rank runs the program from its first line. The first rank of a node is the *parent*; the others are *copies*. A
copy that reaches a spawn call stays in it, runs the workers that the parent sends, and exits when the parent does. It
returns from the call only if the parent blocks in communication with other ranks, which would otherwise hang.

They talk over Unix sockets, so a waiting rank uses no CPU and the program's MPI traffic is undisturbed.
"""

from __future__ import annotations

import atexit
import ctypes
import multiprocessing
import os
import secrets
import socket
import sys
import sysconfig
import tempfile
import threading
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import wraps
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge, wait
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NoReturn

from hpcdl.comm.waits import watched
from hpcdl.launch.blocked import BlockDetector
from hpcdl.launch.ending import Ending

if TYPE_CHECKING:
    from mpi4py import MPI

SAMPLE_S = 0.25
NEEDED_S = 1.0
"""A parent that is blocked in communication for this long after a spawn call needs its copies."""
ABSENT_S = 5.0
"""A rank that is blocked in communication for this long will not reach the spawn call that others are in."""

RUNNING, WAITING, BLOCKED, GONE = "running", "waiting", "blocked", "gone"
CALL, JOB, SKIP, STOP, OPEN, RESUME, END = "call", "job", "skip", "stop", "open", "resume", "end"
DONE, GATE, LEFT = "done", "gate", "left"


class Link:
    """A connection that several threads may send on."""

    def __init__(self, connection: Connection) -> None:
        self.connection, self._lock = connection, threading.Lock()

    def send(self, kind: str, value: Any = None) -> None:
        """Send a message; one to a rank that has exited is dropped."""
        with self._lock, suppress(OSError):
            self.connection.send((kind, value))


class Member:
    """What parent and copies have in common."""

    def __init__(self, index: int, size: int, links: Sequence[Link], ending: Ending) -> None:
        self.index, self.size, self.links, self.ending = index, size, links, ending
        self.pid, self.environment = os.getpid(), dict(os.environ)
        self.connected = len(links) == (1 if index else size - 1)
        self.pids: list[int] = []
        """The process IDs of the node's ranks."""
        self.ranks: list[int] = []
        """Their ranks in COMM_WORLD."""
        self.departed: set[int] = set()
        """The ranks whose workers of the current spawn call have ended."""
        self.world_comm: MPI.Intracomm | None = None
        """A communicator of all ranks, if there are several nodes."""
        self.resumed = False
        """Whether the copies have returned from a spawn call because the program communicates."""
        self.gate = threading.Event()
        """Is set when all workers of the node have reached init_process_group."""
        self.gate_openings = 0
        """How often the gate has opened."""
        self.stop_worker: Callable[[], None] = lambda: None

    def _start_listening(self, listen: Callable[[], None], finish: Callable[[Any], None]) -> None:
        """Run `listen` on a thread, and have `finish` called with the exit code when this rank exits or fails."""
        self.ending.before_failure = finish
        atexit.register(lambda: finish(0) if os.getpid() == self.pid else None)
        if self.links:
            threading.Thread(target=listen, name="hpcdl run", daemon=True).start()


class Parent(Member):
    """The first rank of a node."""

    def __init__(self, size: int, links: Sequence[Link], ending: Ending) -> None:
        super().__init__(0, size, links, ending)
        self.spawning = False
        """Whether a spawn call is being prepared or its workers run."""
        self.has_spawned = False
        """Whether the waiting copies have seen a spawn call of the parent."""
        self.worker_done: Callable[[int, int], None] = lambda index, code: None
        self.join_workers: Callable[[], None] = lambda: None
        self._states, self._workers_at_gate = [RUNNING] * len(links), 0
        self._changed = threading.Condition()
        self._start_listening(self._listen, self._finish)
        self._finish_before_finalize()

    def wait_for_copies(self) -> bool:
        """Wait for the copies to reach a spawn call. Return False if one of them has taken another path."""
        with self._changed:
            self._workers_at_gate = 0
            for index, link in enumerate(self.links):
                if self._states[index] in (RUNNING, BLOCKED):
                    self._states[index] = RUNNING
                    link.send(CALL)
            self._changed.wait_for(lambda: RUNNING not in self._states)
            return all(state == WAITING for state in self._states)

    def resume(self, *, communicating: bool) -> None:
        """Let the waiting copies return from their spawn call."""
        with self._changed:
            self.resumed = self.resumed or communicating
            self.has_spawned = False
            for index, link in enumerate(self.links):
                if self._states[index] == WAITING:
                    self._states[index] = RUNNING
                    link.send(RESUME, communicating)

    def reach_gate(self) -> None:
        """Count a worker that has reached init_process_group. When all have, open the gate on every rank."""
        with self._changed:
            self._workers_at_gate += 1
            if self._workers_at_gate == self.size:
                for link in self.links:
                    link.send(OPEN)
                self.gate_openings += 1
                self.gate.set()

    def _listen(self) -> None:
        """Handle the copies' messages. Release the waiting copies if the main thread blocks in communication."""
        indices = {link.connection: index for index, link in enumerate(self.links)}
        detector = BlockDetector()
        while indices:
            for connection in wait([*indices], SAMPLE_S if WAITING in self._states else None):
                assert isinstance(connection, Connection)
                index = indices[connection]
                try:
                    kind, value = connection.recv()
                except (EOFError, OSError):
                    kind = GONE
                    del indices[connection]
                if kind == DONE:
                    self.worker_done(index + 1, value)
                elif kind == GATE:
                    self.reach_gate()
                else:
                    with self._changed:
                        self._states[index] = kind
                        self._changed.notify_all()
            with self._changed:
                if self.spawning or WAITING not in self._states:
                    detector.reset()
                elif detector.blocked_seconds() >= (NEEDED_S if self.has_spawned else ABSENT_S):
                    self.resume(communicating=self.has_spawned)

    def _finish(self, code: Any) -> None:
        """Wait for the workers, then tell the copies to exit with this code."""
        self.join_workers()
        for link in self.links:
            link.send(END, code if isinstance(code, int) else str(code))

    def _finish_before_finalize(self) -> None:
        """Have the copies exit if the program calls MPI.Finalize after a spawn call, since that waits for them."""
        from mpi4py import MPI

        finalize = MPI.Finalize

        @wraps(finalize)
        def finish_and_finalize() -> None:
            if self.has_spawned and not self.spawning:
                self._finish(0)
            finalize()

        MPI.Finalize = finish_and_finalize


class Copy(Member):
    """Any other rank of a node."""

    def __init__(self, index: int, size: int, links: Sequence[Link], ending: Ending) -> None:
        super().__init__(index, size, links, ending)
        self.run_worker: Callable[[Any], None] = lambda job: None
        """Runs a worker."""
        self.stopping = False
        """Whether the parent has asked to stop the worker of the latest job."""
        self._inbox: SimpleQueue[tuple[str, Any]] = SimpleQueue()
        self._is_awaited = self._waiting = False
        self._start_listening(self._listen, lambda code: self.send(GONE))
        self._exit_handlers = _record_atexit()

    def send(self, kind: str, value: Any = None) -> None:
        """Send a message to the parent."""
        for link in self.links:
            link.send(kind, value)

    def reach_gate(self) -> None:
        """Report that this rank's worker has reached init_process_group."""
        self.send(GATE)

    def wait(self, *, superfluous: bool = False) -> list[str]:
        """Run the workers that the parent sends, and exit when it does.

        Return if the parent needs this rank, or has ended without a spawn call; a `superfluous` copy exits in the
        second case too. The result has JOB or SKIP for each spawn call that the parent has made meanwhile.
        """
        calls: list[str] = []
        handlers, self._waiting = [*self._exit_handlers], True
        self.send(WAITING)
        while True:
            try:
                kind, value = self._inbox.get()
            except KeyboardInterrupt:  # the parent gets it too, and decides
                continue
            if kind == END:
                if calls or value or superfluous:
                    self._exit(value, handlers)
                self._inbox.put((kind, value))
            if kind in (END, RESUME):
                self._waiting = False
                self._is_awaited = self._is_awaited and kind == RESUME
                self.resumed = self.resumed or bool(value)
                return calls
            calls.append(kind)
            if kind == JOB:
                self.run_worker(value)

    def _listen(self) -> None:
        """Handle the parent's control messages, and queue the others for `wait`.

        If the parent awaits this rank at a spawn call while it is blocked in communication, report BLOCKED.
        """
        connection = self.links[0].connection
        detector = BlockDetector()
        with suppress(EOFError, OSError):
            while True:
                if not connection.poll(SAMPLE_S if self._is_awaited else None):
                    if not self._waiting and detector.blocked_seconds() >= ABSENT_S:
                        self._is_awaited = False
                        self.send(BLOCKED)
                    continue
                kind, value = connection.recv()
                detector.reset()
                self._is_awaited = kind == CALL
                if kind == STOP:
                    self.stopping = True
                    self.stop_worker()
                elif kind == LEFT:
                    self.departed.add(value)
                elif kind == OPEN:
                    self.gate_openings += 1
                    self.gate.set()
                elif kind != CALL:
                    if kind == JOB:
                        self.stopping, self.departed = False, set()
                        self.gate.clear()
                    self._inbox.put((kind, value))
        self._inbox.put((END, 0))

    def _exit(self, code: Any, handlers: Sequence[Any]) -> NoReturn:
        """Exit without the rest of the program, its finally blocks and its atexit handlers: the parent runs those."""
        from mpi4py import MPI

        status = code if isinstance(code, int) else 0  # the parent prints any other code, and aborts
        status = self.ending.exit_with(status)
        for handler in handlers:
            atexit.unregister(handler)
        for child in multiprocessing.active_children():
            if "Manager" not in child.name and not child.daemon:  # multiprocessing ends those by itself
                child.kill()
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        if not MPI.Is_finalized():
            MPI.Finalize()
        # Not os._exit: MPICH signs off in a handler of C's exit, and without that its launcher kills the other ranks.
        exit_process: Callable[[int], NoReturn] = ctypes.PyDLL(None).exit
        exit_process(status)


def _record_atexit() -> list[Any]:
    """Return a list that collects the atexit handlers of the program, but not those of python, torch and hpcdl."""
    handlers: list[Any] = []
    register: Any = atexit.register
    stdlib_path = sysconfig.get_path("stdlib")

    @wraps(register)
    def record_and_register(handler: Any, /, *args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe(1)
        package = str(caller.f_globals.get("__name__")).partition(".")[0]
        file = caller.f_code.co_filename
        is_stdlib = package in sys.stdlib_module_names and file.startswith((stdlib_path, "<frozen"))
        if not is_stdlib and package not in ("hpcdl", "torch", "mpi4py"):
            handlers.append(handler)
        return register(handler, *args, **kwargs)

    atexit.register = record_and_register
    return handlers


def connect(world: MPI.Intracomm, node_ranks: Sequence[int], ending: Ending) -> Parent | Copy:
    """Link the ranks of each node, and return this rank's role there. A collective call."""
    # mpi4py holds the GIL in its first reduction of objects, so Blocked could not see a parent that waits there.
    watched(world).allreduce(0)
    comm = watched(world).Split(node_ranks[0], world.rank)
    index, size = comm.rank, comm.size
    links = _open_links(comm) if size > 1 else []
    member = Copy(index, size, links, ending) if index else Parent(size, links, ending)
    member.pids, member.ranks = comm.allgather(os.getpid()), comm.allgather(world.rank)
    comm.Free()
    if size < world.size:
        member.world_comm = watched(world).Dup()
    return member


def _accept_rank(listener: socket.socket, token: bytes) -> socket.socket:
    """Return the next queued connection that has sent the token: any process of the node can connect."""
    while True:
        connection, _ = listener.accept()
        with suppress(OSError):
            if secrets.compare_digest(connection.recv(len(token), socket.MSG_DONTWAIT), token):
                return connection
        connection.close()


def _open_links(comm: MPI.Comm) -> list[Link]:
    """Connect a node's ranks over an authenticated Unix socket. A collective call.

    Return the parent's links by local rank, or a copy's one link; none if a rank cannot reach the parent.
    """
    name = f"hpcdl-{uuid.uuid4().hex}"
    comm = watched(comm)
    process = multiprocessing.current_process()
    # With one key, the ranks can use each other's managers and fetch each other's file descriptors.
    address = f"\0{name}" if sys.platform == "linux" else os.path.join(tempfile.gettempdir(), name)
    address, key = comm.bcast((address, bytes(process.authkey)))
    process.authkey, token = key, comm.bcast(secrets.token_bytes(16))
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_UNIX))
        reached = False
        with suppress(OSError):
            if comm.rank == 0:
                sock.bind(address)
                if not address.startswith("\0"):
                    stack.callback(os.unlink, address)
                sock.listen(socket.SOMAXCONN)
                reached = True
        comm.Barrier()
        with suppress(OSError):
            if comm.rank > 0:
                sock.connect(address)
                sock.sendall(token)
                reached = True
        if not all(comm.allgather(reached)):  # as between containers: only spawn calls need the links
            return []
        if comm.rank > 0:
            connection = Connection(sock.detach())
            answer_challenge(connection, key)
            connection.send(comm.rank)
            return [Link(connection)]
        links = {}
        for _ in range(comm.size - 1):
            connection = Connection(_accept_rank(sock, token).detach())
            deliver_challenge(connection, key)
            links[connection.recv()] = Link(connection)
        return [links[rank] for rank in sorted(links)]
