"""Deliver what MPI has queued for other ranks, before MPI is finalised.

A receive can complete while its acknowledgement still waits for room in MPICH's shared memory. MPICH's MPI_Finalize
does not send it, so the sender would wait for ever. That queue is first in, first out: it is empty once a message from
this rank to itself has arrived. Unlike a barrier, this needs no other rank to take part.
"""

from __future__ import annotations

import os
import time

from mpi4py import MPI

from hpcdl.kernel.instructions import PLAIN_TAG

TAG = PLAIN_TAG + 12
TIMEOUT_S = 10.0
"""Room is freed as soon as the receivers call MPI. Those that have died or finalised never do."""


def deliver(comm: MPI.Intracomm) -> None:
    """Call MPI until its queue is empty, or for TIMEOUT_S. MPICH bypasses the queue if `comm` has one rank."""
    if MPI.get_vendor()[0] == "Open MPI":  # its MPI_Finalize makes progress, and its communicators may be revoked
        return
    requests = [comm.Irecv(bytearray(), comm.rank, TAG), comm.Isend(b"", comm.rank, TAG)]
    deadline = time.monotonic() + TIMEOUT_S
    while not MPI.Request.Testall(requests) and time.monotonic() < deadline:
        os.sched_yield()
