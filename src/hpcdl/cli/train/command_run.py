"""The `Run` of hpcdl train."""

from __future__ import annotations

from mpi4py import MPI

from hpcdl.train.loop import Run
from hpcdl.train.ranks.failures import Failures


class CommandRun(Run):
    """A run whose errors no script can catch. The command reports them and ends the job, without waiting."""

    def _make_failures(self, comm: MPI.Intracomm) -> Failures:
        return Failures(MPI.COMM_SELF)
