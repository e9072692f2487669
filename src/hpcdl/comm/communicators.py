"""The library's duplicates of a user's communicator. Importing this module starts no MPI."""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakSet

if TYPE_CHECKING:
    from mpi4py import MPI


def own_communicator(comm: MPI.Comm | None, name: str = "training") -> MPI.Intracomm:
    """Return the duplicate of `comm` with this name, which is freed with `comm`. The first call is collective.

    A background thread needs one, so that its collectives do not mix with the main thread's.
    """
    from hpcdl.comm.channel import channel

    return channel(comm).other(name)


def interrupt_together(*comms: MPI.Comm) -> None:
    """Make an interrupt on one of these communicators count for all. Its first use of each is collective.

    That is for an operation that uses them in turn, where a peer may wait on another than the interrupted one.
    """
    from hpcdl.comm.channel import channel

    channels = [channel(comm) for comm in comms]
    partners = WeakSet([*channels, *(partner for each in channels for partner in each.partners)])
    for partner in partners:
        partner.partners = partners
