"""Scans, uneven blocks and logical operations have the same bits with and without the C kernel."""

import sys
import zlib
from itertools import product

import numpy as np
import pytest

import hpcdl
from hpcdl import settings
from hpcdl.testing import run_ranks


@pytest.mark.exhaustive
def test_the_bits_are_the_same_without_the_c_kernel():
    from limits import HANG_S  # which the ranks do not find

    jobs = [run_ranks(3, __file__, env={"HPCDL_KERNEL": kernel}, timeout_s=HANG_S) for kernel in "10"]
    assert [job.returncode for job in jobs] == [0, 0], jobs
    assert jobs[0].stdout == jobs[1].stdout != ""


def print_checksums():
    from mpi4py import MPI

    comm, checksum = MPI.COMM_WORLD, 0
    for nodes, dtype, n in product(("3", "1+2"), ("float16", "float32", "complex64"), (9, 100_001)):
        x = np.random.default_rng(comm.rank).standard_normal(n).astype(dtype)
        settings.NODES, on = nodes, comm.Dup()
        results = [hpcdl.reduce_scatter(x.copy(), on, counts=[2, 0, n - 2])]
        for algorithm, op in product(("auto", "doubling", "chain"), ("mean", "prod")):
            results += [each(x.copy(), on, op=op, algorithm=algorithm) for each in (hpcdl.scan, hpcdl.exscan)]
        results += [hpcdl.allreduce((x.real * 2).astype(int), on, op=op) for op in ("land", "lor", "lxor")]
        for each in results:
            checksum = checksum if each is None else zlib.crc32(each.tobytes(), checksum)
    sys.stdout.write(str(comm.gather(checksum) or ""))


if __name__ == "__main__":
    print_checksums()
