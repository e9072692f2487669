"""The library's duplicates of a user's communicator. Importing this module starts no MPI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mpi4py import MPI


def own_communicator(comm: MPI.Comm | None, name: str = "training") -> MPI.Intracomm:
    """Return the duplicate of `comm` with this name, which is freed with `comm`. The first call is collective.

    A background thread needs one, so that its collectives do not mix with the main thread's.
    """
    from hpcdl.comm.channel import channel

    return channel(comm).other(name)
