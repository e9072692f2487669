"""The library's duplicates of a user's communicator. Importing this module starts no MPI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py import MPI


def own_communicator(comm: MPI.Comm | None, name: str = "training") -> MPI.Intracomm:
    """Return the duplicate of `comm` with this name. The first call is collective, and it is freed with `comm`.

    The collectives of a background thread need one, so that they do not mix with those of the main thread.
    """
    from hpcdl.comm.channel import channel

    return channel(comm).other(name)
