"""Every collective on many real ranks, checked exactly; run.py starts it: ranks.py SEED BUFFERS"""

from __future__ import annotations

import os
import random
import re
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

import hpcdl
from hpcdl.comm.channel import channel
from hpcdl.diagnostics.record import ENDED, About, begin, now

LENGTHS = (5, 70_001)
"""Fewer elements than ranks, and enough for the algorithms of long arrays."""
SHARED_LENGTH = 20_011
TURN_S = 0.01
"""Between two ranks when all arrive, and when they leave."""


def numbers(rank: int, n: int) -> Any:
    """A rank's input. Small integers, so that every sum is exact."""
    return ((np.arange(n) + 7 * rank) % 251).astype("f4")


def check(what: str, got: Any, right: Any) -> None:
    """Raise unless they are equal."""
    if not np.array_equal(got, right):
        raise AssertionError(f"{what} is wrong on rank {hpcdl.rank()}: got {got}, expected {right}")


def total(n: int) -> Any:
    """The sum of all ranks' inputs, which repeat after 251 elements."""
    return np.resize(sum(numbers(rank, 251) for rank in range(hpcdl.size())), n)


def collective(name: str, n: int, root: int) -> None:
    """Call one, and check this rank's result."""
    rank, size = hpcdl.rank(), hpcdl.size()
    x, mine, each, what = numbers(rank, n), hpcdl.share(n), n // size + 1, f"{name} of {n}, root {root},"
    if name == "allreduce":
        check(what, hpcdl.allreduce(x), total(n))
    elif name == "iallreduce":
        for work in [hpcdl.iallreduce(each) for each in (x, x.copy())][:: 1 if rank % 2 else -1]:
            check(what, work.result(), total(n))
    elif name == "reduce_scatter":
        check(what, hpcdl.reduce_scatter(x), total(n)[mine])
    elif name == "allgather":
        check(what, hpcdl.allgather(numbers(0, n)[mine].copy(), out=x), numbers(0, n))
    elif name == "reduce":
        check(what, hpcdl.reduce(x, root=root), total(n) if rank == root else None)
    elif name == "broadcast":
        check(what, hpcdl.broadcast(x, root=root), numbers(root, n))
    elif name == "gather":
        whole = np.concatenate([numbers(other, each) for other in range(size)]) if rank == root else None
        check(what, hpcdl.gather(numbers(rank, each), root=root), whole)
    elif name == "scatter":
        check(
            what, hpcdl.scatter(numbers(rank, each * size), root=root), numbers(root, each * size)[rank * each :][:each]
        )
    elif name == "alltoall":
        sent = np.concatenate([numbers(rank * size + other, each) for other in range(size)])
        check(what, hpcdl.alltoall(sent), np.concatenate([numbers(other * size + rank, each) for other in range(size)]))
    elif name == "allgatherv":
        pieces = [numbers(other, other % 3 * each) for other in range(size)]
        check(what, hpcdl.allgatherv(pieces[rank]), np.concatenate(pieces))
    elif name == "alltoallv":
        pieces = [numbers(rank * size + other, (rank + 2 * other) % 3 * each) for other in range(size)]
        right = [numbers(other * size + rank, (other + 2 * rank) % 3 * each) for other in range(size)]
        check(what, hpcdl.alltoallv(np.concatenate(pieces), [*map(len, pieces)])[0], np.concatenate(right))
    else:
        assert name == "barrier"
        arrived = time.monotonic()
        hpcdl.barrier()
        left = time.monotonic()
        check(what, hpcdl.allreduce(np.array([arrived]), op="max") <= left, [True])


def main() -> None:
    """One rank's run."""
    seed, buffers = map(int, sys.argv[1:])
    alike, rank, size = random.Random(seed), hpcdl.rank(), hpcdl.size()

    def take_turns(turn_s: float) -> None:
        time.sleep(turn_s * alike.sample(range(size), size)[rank])

    take_turns(TURN_S)
    arrays = [hpcdl.empty(SHARED_LENGTH + number) for number in range(buffers)]
    check("the reason why no memory is shared", channel(MPI.COMM_WORLD).no_memory, "")
    names = "allreduce iallreduce reduce_scatter allgather reduce broadcast gather scatter alltoall"
    calls = [(name, n) for name in (*names.split(), "allgatherv", "alltoallv", "barrier") for n in LENGTHS]
    for name, n in alike.sample(calls, len(calls)):
        take_turns(TURN_S / 10)
        collective(name, n, alike.randrange(size))
    for number, x in enumerate(arrays):
        x[:] = numbers(rank, len(x))
        if number % 8:
            hpcdl.allreduce(x)
        else:
            with hpcdl.plan_allreduce(x) as plan:
                plan()
    for x in arrays:
        check("the sum in a shared buffer", x, total(len(x)))
    tables = int(re.findall(r"VmPTE:\s*(\d+)", Path("/proc/self/status").read_text())[0])
    most = hpcdl.allreduce(np.array([len(os.listdir("/proc/self/fd")), tables]), op="max")
    # The last rank waits for a message while all the others end, and the watch must not take them for dead. The wait is
    # recorded as that of torch.distributed's recv is, or the watch would not look.
    order = alike.sample(range(size), size)
    time.sleep(TURN_S * order.index(rank))
    if rank == order[-2]:
        time.sleep(min(3.0, size / 40))
        MPI.COMM_WORLD.send("last", order[-1])
    elif rank == order[-1]:
        own = channel(MPI.COMM_WORLD)
        operation = begin(About(f"recv from rank {order[-2]}", own.key), 0, 0, 0)
        while not MPI.COMM_WORLD.iprobe(order[-2]):
            own.check_errors()
            time.sleep(TURN_S)
        MPI.COMM_WORLD.recv(source=order[-2])
        operation[ENDED] = now()
        print(f"exact; a rank has at most {most[0]} descriptors and {most[1]} KiB of page tables", flush=True)


if __name__ == "__main__":
    main()
