"""What the host must have for gradients on a GPU: a thread level, and a core for the progress thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdl.comm.cores import usable_cores
from hpcdl.errors import HpcdlError
from hpcdl.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI


def check_host(comm: MPI.Intracomm, *, overlaps: bool) -> None:
    """Raise HpcdlError if MPI may be called on the main thread only. Warn if overlap has no core of its own."""
    from mpi4py import MPI

    if MPI.Query_thread() < MPI.THREAD_SERIALIZED:
        raise HpcdlError(
            "autograd runs the backward pass of a GPU model on a thread of its own, so MPI must be started with "
            "MPI.THREAD_SERIALIZED or higher, even with overlap=False: leave mpi4py.rc.thread_level and "
            "mpi4py.rc.threads alone"
        )
    if overlaps and comm.rank == 0 and comm.size > 1 and usable_cores() == 1:
        warn(
            "this rank has one core, so communication competes with the thread that launches the GPU's kernels: give "
            "each rank at least 2, as with --cpus-per-task=4"
        )
