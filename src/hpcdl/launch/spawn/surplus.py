"""Several ranks on a node, of a program that spawns. The first goes on; the others are surplus, and exit with it."""

from __future__ import annotations

import atexit
import ctypes
import multiprocessing
import os
import signal
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing import util
from typing import TYPE_CHECKING, Any, NoReturn

from hpcdl.comm.cores import allowed_cores
from hpcdl.comm.waits import counts_of, waiting_for, watched
from hpcdl.errors import HpcdlError
from hpcdl.jobs.job_report import REQUESTS
from hpcdl.launch.ending import Ending
from hpcdl.launch.spawn.refusals import AFTER_SPAWN, communicating_methods, refuse_communication
from hpcdl.preemption import note_request, stop_request

if TYPE_CHECKING:
    from mpi4py import MPI

MEET_S = 30.0
"""How long the first rank may be blocked in communication while another waits for it to call spawn too."""
POLL_S, INQUIRE_S = 0.1, 1.0
SPAWNED = "spawned"
"""The first rank's first message. Its second has its exit status, and the request to stop that it has had, or 0."""
RANK_NAMES = ("RANK", "ROLE_RANK", "LOCAL_RANK", "SLURM_PROCID", "SLURM_LOCALID")
"""The variables that differ between the ranks of a node."""


class Node:
    """The ranks of this node. Making one is a collective call."""

    def __init__(self, world: MPI.Intracomm, ranks: Sequence[int], ending: Ending) -> None:
        self._world, self._ranks, self._ending = world, ranks, ending
        self._comm = watched(world).Split(ranks[0], world.rank)
        variables = {name: os.environ[name] for name in RANK_NAMES if name in os.environ}
        self._variables: list[dict[str, str]] = self._comm.allgather(variables)
        self._cores: set[int] = set().union(*self._comm.allgather(allowed_cores()))
        self._pid = os.getpid()
        self._waiting: set[int] = set()
        """The surplus ranks, while they wait for this one."""
        self._has_spawned = False

    def choose_parent(self) -> None:
        """Return on the first rank. Another rank returns only if the first has ended without a call of spawn."""
        if self._has_spawned or len(self._ranks) == 1:
            return
        if self._world.rank == self._ranks[0]:
            self._become_parent()
        elif self._meet_first() == SPAWNED:
            self._stand_by()
        self._has_spawned = True

    def worker_variables(self, count: int) -> list[dict[str, str]]:
        """Return the variables that differ between workers: with one for each rank, those of that rank."""
        if count != len(self._ranks) or self._world.rank != self._ranks[0]:
            return [{}] * count
        unchanged = [name for name, value in self._variables[0].items() if os.environ.get(name) == value]
        return [{name: variables.get(name, "") for name in unchanged} for variables in self._variables]

    def check_group(self, rank: int, size: int) -> None:
        """Raise HpcdlError if this rank is about to make a process group that would wait for surplus ranks."""
        if self._waiting and os.getpid() == self._pid and size == self._world.size:
            raise HpcdlError(AFTER_SPAWN)

    def _become_parent(self) -> None:
        """Take over the other ranks' cores, and have them wait until this rank exits or calls MPI_Finalize."""
        from mpi4py import MPI

        self._send(SPAWNED)
        with suppress(AttributeError, OSError):  # workers inherit a rank's binding
            os.sched_setaffinity(0, self._cores)
        self._waiting.update(self._ranks[1:])
        refuse_communication(self._waiting)
        self._ending.before_failure = self._release
        atexit.register(self._release, 0)
        MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: self._release(0)), None)

    def _release(self, code: Any) -> None:
        """Let the surplus ranks exit with this code. With one that is no number, this rank ends the job."""
        if self._waiting and os.getpid() == self._pid:
            self._waiting.clear()
            self._send((code if isinstance(code, int) else 0, stop_request()))

    def _send(self, message: object) -> None:
        for index in range(1, len(self._ranks)):
            self._comm.isend(message, index).wait()

    def _meet_first(self) -> Any:
        """Return the first rank's first message, however long its work takes. Raise HpcdlError if it waits too."""
        working_at = time.monotonic()

        def check() -> None:
            nonlocal working_at
            if not self._is_first_blocked():
                working_at = time.monotonic()
            elif time.monotonic() > working_at + MEET_S:
                raise HpcdlError(
                    f"rank {self._world.rank} waits in torch.multiprocessing.spawn for rank {self._ranks[0]}, which "
                    f"starts the workers of this node, but has been blocked in communication for {MEET_S:.0f} s. "
                    "Start one rank on each node, or pass --spawn each to hpcdl run if each rank that calls spawn is "
                    "to have its own workers"
                )

        with waiting_for(self._comm, [0], "which is to call spawn too (with --spawn each it need not)"):
            return self._receive(check)

    def _receive(self, check: Callable[[], None]) -> Any:
        """Return the first rank's next message, or None if it has ended. Unlike MPI's wait, this takes no core.

        Call `check` regularly while that rank runs.
        """
        inquired_at = time.monotonic()
        has_ended = False
        while not (self._comm.iprobe(0) or self._comm.iprobe(0)):  # one probe may only make progress
            if has_ended:
                return None
            if time.monotonic() > inquired_at + INQUIRE_S:
                has_ended = self._has_first_ended()
                if not has_ended:
                    check()
                inquired_at = time.monotonic()
            time.sleep(POLL_S)
        with waiting_for(self._comm, [0], "the rank that calls spawn"):
            return self._comm.recv(source=0)

    def _is_first_blocked(self) -> bool:
        """Return whether the first rank is in a call that needs other ranks."""
        from mpi4py import MPI

        from hpcdl.diagnostics.watch import watch

        answer = watch().client.query(counts_of(self._comm).peers[0], "activity")
        if isinstance(answer, str):  # no answer: mpi4py holds the GIL in a first reduction of objects
            return True
        blocking = {name for name in vars(MPI.Request) if name.lower().startswith("wait")}
        blocking = blocking.union(*communicating_methods().values())
        is_in_mpi = not blocking.isdisjoint(answer["methods"])
        return answer["is_waiting"] or is_in_mpi or "init_process_group" in answer["functions"]

    def _has_first_ended(self) -> bool:
        from hpcdl.diagnostics.watch import has_left, watch

        exits = watch().exits
        counts = counts_of(self._comm)
        return has_left(self._ranks[0]) or exits.has_died(counts, 0, exits.inquire(counts, 0))

    def _stand_by(self) -> NoReturn:
        """Exit when the first rank does, without the program's finally blocks and exit handlers: that one runs them."""
        from mpi4py import MPI

        from hpcdl.diagnostics.watch import leave

        with suppress(ValueError):  # not on the main thread
            for number in (*REQUESTS, signal.SIGINT):  # the first rank gets them too, and decides
                signal.signal(number, lambda *_: None)
        message = self._receive(lambda: None)
        _end_children()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        if message is None:  # the job's status is that rank's, and MPI_Finalize would wait for it
            os._exit(0)
        code, request = message
        note_request(request)
        status = code and self._ending.exit_with(code)
        leave()
        MPI.Finalize()
        # Not os._exit: MPICH signs off in a handler of C's exit, and without that its launcher kills the other ranks.
        exit_process: Callable[[int], NoReturn] = ctypes.PyDLL(None).exit
        exit_process(status)


def _end_children() -> None:
    """End the processes that the code before spawn has started, and remove its queues and temporary folders."""
    for child in multiprocessing.active_children():
        if "Manager" not in child.name and not child.daemon:  # multiprocessing ends those by itself
            child.kill()
    util._exit_function()  # type: ignore[attr-defined]
    weakref.finalize._exitfunc()  # type: ignore[attr-defined]
