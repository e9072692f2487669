"""Seeded long all-reduces with late ranks.

By hand: HPCDL_NODES=1+1+1 mpiexec -n 3 python tests/support/late_ranks.py ROUNDS

The calls run on three communicators, from one thread and from three. One rank after the other is late for a stretch of
calls, so that the shares of `stream` move. Blocking, non-blocking, planned and short calls are mixed. Each result must
be MPI's up to rounding, and have the same bits in every call and on every rank.
"""

import random
import sys
import time
import zlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from mpi4py import MPI

import hpcdl

KINDS = (150_001, "float32", "sum"), (170_003, "float32", "mean"), (300_007, "float16", "sum"), (90_001, "f8", "max")


class Case:
    """One all-reduce, and the checksums of its results."""

    def __init__(self, comm, n, dtype, op):
        self.comm, self.op, self.checksums, self.is_close = comm, op, Counter(), True
        self.x = np.random.default_rng([n, comm.rank]).standard_normal(n).astype(dtype)
        self.expected = np.empty(n)
        comm.Allreduce(self.x.astype(float), self.expected, MPI.MAX if op == "max" else MPI.SUM)
        self.expected /= comm.size if op == "mean" else 1
        self.planned = self.x.copy()
        self.plan = hpcdl.plan_allreduce(self.planned, comm, op=op)

    def record(self, found):
        if not self.checksums:  # a few roundings of sums below 16
            self.is_close = np.allclose(found, self.expected, 0, 16 * np.finfo(found.dtype).eps)
        self.checksums[zlib.crc32(found)] += 1


def stretch(comm, cases, seed):
    """Make 8 to 30 calls, for which at most one rank is late. Each rank waits for them in its own order."""
    common, local, pending = random.Random(seed), random.Random(f"{seed} {comm.rank}"), {}
    late, chosen = common.randrange(comm.size + 1), common.sample(cases, 2)

    def finish(key):
        case, work, array = pending.pop(key)
        work.wait()
        case.record(array)

    for number in range(common.randint(8, 30)):
        case, form = common.choice(chosen), common.choice(["blocking", "blocking", "started", "started", "planned"])
        if comm.rank == late:
            time.sleep(local.uniform(0.008, 0.02))
        if form == "blocking":
            case.record(hpcdl.allreduce(case.x.copy(), case.comm, op=case.op))
        elif form == "started":
            pending[number] = case, hpcdl.iallreduce(x := case.x.copy(), case.comm, op=case.op), x
        else:
            if case in pending:
                finish(case)
            case.planned[:] = case.x
            pending[case] = case, case.plan.start(), case.planned
        if common.random() < 0.3:
            assert hpcdl.allreduce(np.array([seed + comm.rank]), case.comm, op="max")[0] == seed + comm.size - 1
        while pending and local.random() < 0.5:
            finish(local.choice([*pending]))
    while pending:
        finish(local.choice([*pending]))


def run(comm, seeds):
    """Run a round for each seed, every fourth from three threads. Return the number of long calls that were checked."""
    comms = [comm.Dup(), comm.Dup(), comm.Split(0, -comm.rank)]
    groups = [[Case(each, *kind) for kind in KINDS] for each in comms]
    cases = [case for group in groups for case in group]
    for seed in seeds:
        if seed % 4 or MPI.Query_thread() < MPI.THREAD_MULTIPLE:
            stretch(comm, cases, 3 * seed)
        else:
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(stretch, [comm] * 3, groups, range(3 * seed, 3 * seed + 3)))
    found = comm.allgather([(case.is_close, case.checksums) for case in cases])
    for case in cases:
        case.plan.close()
    for each in comms:
        each.Free()
    assert all(each == found[0] for each in found), "the ranks have different results"
    assert all(is_close for is_close, _ in found[0]), "a result is not MPI's"
    assert all(len(checksums) <= 1 for _, checksums in found[0]), "the bits of a result change between calls"
    return sum(checksums.total() for _, checksums in found[0])


if __name__ == "__main__":
    calls = run(MPI.COMM_WORLD, range(int(sys.argv[1])))
    if MPI.COMM_WORLD.rank == 0:
        print(f"{calls} calls are right")
