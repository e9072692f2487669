"""Compare the collectives, in all forms and kinds of memory, with MPI's own: `python sums.py LONGEST_MIB`."""

import sys
import time

import numpy as np
from mpi4py import MPI

import hpcdl
from hpcdl.comm.channel import channel

comm, LONGEST = MPI.COMM_WORLD, int(sys.argv[1]) << 18
rank, size, dice, checked = comm.rank, comm.size, np.random.default_rng(comm.rank), []


def check(got, expected, *what):
    assert np.array_equal(got, expected), what
    checked.append(what)


def terms(n):
    """Return whole numbers, whose sum is the same in every order, and that sum by MPI."""
    x = dice.integers(-999, 999, n, np.int16).astype(np.float32)
    comm.Allreduce(x, total := np.empty_like(x))
    return x, total


def equal_pieces(n, algorithms):
    x, total = terms(n // size * size)
    for name in algorithms:
        check(hpcdl.allreduce(x.copy(), algorithm=name), total, name, n)
    share = np.split(total, size)[rank]
    check(hpcdl.reduce_scatter(x.copy()), share, "reduce_scatter", n)
    check(hpcdl.allgather(share, out=np.empty_like(x)), total, "allgather", n)
    check(hpcdl.broadcast(x.copy() if rank else total), total, "broadcast", n)
    check(hpcdl.scatter(x if rank else total), share, "scatter", n)
    check(hpcdl.gather(share), None if rank else total, "gather", n)
    check(hpcdl.reduce(x.copy()), None if rank else total, "reduce", n)
    comm.Alltoall(x, total)
    check(hpcdl.alltoall(x), total, "alltoall", n)


def forms(n):
    for make in (lambda n: np.empty(n, np.float32), hpcdl.empty):
        with hpcdl.plan_allreduce(y := make(n)) as plan:
            for _ in range(2):
                y[:], total = terms(n)
                check(plan(), total, "plan", n)
        del plan
        for _ in range(2):  # new memory at an address that MPI has registered
            del y
            y = make(n)
            y[:], total = terms(n)
            check(hpcdl.allreduce(y), total, "new array", n)
    pairs = [terms(n) for _ in range(3)]
    works = [hpcdl.iallreduce(x) for x, _ in pairs]
    while not all(work.has_ended for work in works):
        time.sleep(0.05)
    for work, (_, total) in zip(works, pairs, strict=True):
        check(work.result(), total, "by the progress thread", n)


def with_counts(unit):
    counts = [unit * ((rank + peer) % 3) for peer in range(size)]
    x = dice.random(sum(counts), np.float32)
    comm.Alltoallv([x, counts], [expected := np.empty_like(x), counts])
    check(hpcdl.alltoallv(x, counts)[0], expected, "alltoallv", unit)
    counts = [unit * (peer % 3) for peer in range(size)]
    x = dice.random(counts[rank], np.float32)
    comm.Allgatherv(x, [expected := np.empty(sum(counts), np.float32), counts])
    check(hpcdl.allgatherv(x), expected, "allgatherv", unit)
    check(hpcdl.gatherv(x), None if rank else expected, "gatherv", unit)
    check(hpcdl.scatterv(expected, counts), x, "scatterv", unit)


def mismatch(n):
    try:
        hpcdl.allreduce(x := np.ones(n + rank, np.float32))
    except hpcdl.MismatchError:
        check(x, np.ones(n + rank), "mismatch", n)
    else:
        raise AssertionError("unequal lengths were accepted")


assert not channel(comm).position.over_tcp and len(channel(comm).nodes) > 1
for n in (4, 4099, 70001):
    mismatch(n)
    equal_pieces(n, ["auto", *hpcdl.collectives.names(size, "allreduce")])
    forms(n)
    with_counts(n)
equal_pieces(LONGEST, ["auto", "ring", "halving_doubling", "binary_blocks"])
with_counts(LONGEST // 3)
if rank == 0:
    print(f"{len(checked)} results equal MPI's on each of {size} ranks")
