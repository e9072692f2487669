"""An error in a run reaches all ranks, or ends the job. A script that caught it on one rank would hang the others."""

from __future__ import annotations

import math
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from mpi4py import MPI

from hpcdl.comm.backoff import Backoff
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import waiting, watched
from hpcdl.diagnostics.job_abort import abort_job, report
from hpcdl.errors import RankEndedError
from hpcdl.utils.logs import speaker

PATIENCE_S = 15.0
"""How long a rank that has raised waits for the others to raise too. They may first have to finish a slow callback."""


class Failures:
    """The place where the ranks of a communicator meet after an error. Making one is a collective call."""

    def __init__(self, comm: MPI.Intracomm) -> None:
        self.fails_alone = False
        """Whether the others continue without a rank that has ended, so that some may be missing."""
        self._comm = comm if comm.size == 1 else _private_duplicate(comm)
        self._have_all_raised: bool | None = None
        """The outcome of `meeting`; None unless that has seen an error."""

    @contextmanager
    def shared(self, *, ends_together: bool = True) -> Iterator[None]:
        """If the block raises, raise on all ranks. If some are still inside after `PATIENCE_S`, end the job instead.

        With `ends_together`, a rank that completes the block waits for the others, and raises if one of them has.
        """
        self._have_all_raised = None
        try:
            with self.meeting():
                yield
        except RankEndedError:
            raise
        except Exception as error:
            if not self._have_all_raised:
                self._end(error)
            with raise_on_all_ranks(self._comm):
                raise
        if ends_together and not self.fails_alone:
            self._all_arrive(math.inf)
            with raise_on_all_ranks(self._comm):
                pass

    @contextmanager
    def meeting(self) -> Iterator[None]:
        """If this part of a `shared` block raises, meet at once: cleaning up may outlast the others' patience."""
        try:
            yield
        except RankEndedError:  # which every rank gets that waits for the one that has ended
            raise
        except Exception:
            if self._have_all_raised is None:
                self._have_all_raised = self._all_arrive(PATIENCE_S)
            raise

    def _all_arrive(self, patience_s: float) -> bool:
        """Return whether all ranks call this in time."""
        deadline = time.monotonic() + patience_s
        backoff = Backoff()
        try:
            with waiting(self._comm, "Ibarrier", collective=False):
                request = self._comm.Ibarrier()
                while not request.Test():
                    if time.monotonic() > deadline:
                        return False
                    backoff.pause()
        except MPI.Exception:  # under ULFM, a rank has been lost
            return False
        return True

    def _end(self, error: Exception) -> None:
        """Print the error, and end the job, or only this rank if the others can continue without it."""
        world = MPI.COMM_WORLD
        ending = "this rank" if self.fails_alone else "the job"
        heading = f"{speaker(world)}hpcdl: not all ranks have raised this error in the run, so it ends {ending}:"
        report(f"{heading}\n{''.join(traceback.format_exception(error))}")
        if self.fails_alone:
            from hpcdl.survive import leave

            leave(1)
        abort_job(world, 1)


def _private_duplicate(comm: MPI.Intracomm) -> MPI.Intracomm:
    """Return the duplicate that is freed with `comm`. The ranks that have not raised may be in a call of `comm`."""
    if comm.Get_attr(_keyval()) is None:
        comm.Set_attr(_keyval(), watched(comm).Dup())
    duplicate: MPI.Intracomm = comm.Get_attr(_keyval())  # type: ignore[assignment]
    return duplicate


@cache
def _keyval() -> int:
    return MPI.Comm.Create_keyval(delete_fn=lambda comm, keyval, duplicate: duplicate.Free())
