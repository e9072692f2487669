"""The thread on which DiLoCo's exchanges run while the caller computes. Importing this starts MPI."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

from mpi4py import MPI

from hpcdl.comm.background_jobs import Jobs
from hpcdl.comm.channel import channel
from hpcdl.comm.progress import engine, has_threads
from hpcdl.comm.waits import watched
from hpcdl.utils.logs import warn


class Background(Jobs):
    """Jobs that communicate on `comm`, a duplicate that others may use after `drain`.

    All ranks submit the same jobs in the same order. Python's exit, MPI.Finalize and freeing the original communicator
    wait for them.
    """

    def __init__(self, original: MPI.Intracomm) -> None:
        super().__init__()
        self.comm = watched(original).Dup()
        channel(self.comm)
        engine.unfinished[self] = self.drain
        self._warns = self.comm.rank == 0 and not has_threads()

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Start a job after the earlier ones. If MPI allows no second thread, run it now."""
        if self._warns:
            warn("exchanges cannot overlap the steps, as MPI was not started with MPI.THREAD_MULTIPLE")
            self._warns = False
        return super().submit(job)

    def close(self) -> None:
        """Wait for the jobs, and free the duplicate (a collective call)."""
        self.drain()
        engine.unfinished.pop(self, None)
        self.comm.Free()


def background_of(comm: MPI.Intracomm | None) -> Background:
    """Return a communicator's `Background`, which is cached on it. The first call is collective."""
    channel(comm)  # raises unless it is an intracommunicator
    comm = MPI.COMM_WORLD if comm is None else comm
    background = comm.Get_attr(_KEYVAL)
    if not isinstance(background, Background):
        comm.Set_attr(_KEYVAL, background := Background(comm))
    return background


def _on_comm_freed(comm: MPI.Comm, keyval: int, background: Background) -> None:
    if comm != MPI.COMM_WORLD and comm != MPI.COMM_SELF:  # MPI_Finalize frees these, too late for collectives
        background.close()


_KEYVAL = MPI.Comm.Create_keyval(delete_fn=_on_comm_freed)
