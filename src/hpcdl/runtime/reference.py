"""The reference executor: a schedule straight to Isend and Irecv. It is for reading, and is the compiler's test oracle.

No public call uses it: they take runtime/call.py.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from mpi4py import MPI

from hpcdl.collectives.schedule import Copy, Send

if TYPE_CHECKING:
    from hpcdl.collectives import Schedule


def execute(schedule: Schedule, x: Any, comm: MPI.Comm) -> None:
    """Run this rank's rounds in place on x, a flat NumPy or CuPy array of `schedule.n` elements, adding by +."""
    rank = comm.rank
    on_gpu = not isinstance(x, np.ndarray)
    for steps in schedule.rounds(rank):
        requests, received = [], []
        for step in steps:
            part = x[step.span.lo : step.span.hi]
            if not part.size:
                continue
            if isinstance(step, Send):  # through host memory, as not every MPI can read a GPU's
                requests.append(comm.Isend(part.get() if on_gpu else part, step.peer))
            else:
                received.append((step, arrived := np.empty(part.size, x.dtype)))
                requests.append(comm.Irecv(arrived, step.peer))
        MPI.Request.Waitall(requests)

        terms: dict[Any, list[tuple[int, Any]]] = {}
        for step, arrived in received:
            part = x[step.span.lo : step.span.hi]
            peer_part = np.asarray(arrived, like=x)  # on the GPU, if x is
            if isinstance(step, Copy):
                part[...] = peer_part
            elif schedule.ordered or schedule.algorithm.ordered:  # added below, in rank order
                terms.setdefault(step.span, [(rank, part)]).append((step.peer, peer_part))
            else:  # the lower rank's first, so that two ranks that exchange get the same bits
                part[...] = peer_part + part if step.peer < rank else part + peer_part
        for (lo, hi), by_rank in terms.items():
            first, *others = (term for _, term in sorted(by_rank, key=lambda each: each[0]))
            x[lo:hi] = sum(others, first)
