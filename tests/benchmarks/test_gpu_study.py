"""The page of the GPU study compares hpcdl with the fastest peer under any launcher."""

import sys

from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.speed.gpu import run


def launch(mpi, seconds, peers):
    row = {"call": "ring, cupy", "nbytes": 1 << 20, "s": seconds, "peers": peers}
    rows = [row | {"table": "sums"}, row | {"table": "others", "call": "broadcast"}]
    return {"ranks": 2, "mpi": mpi, "gpu": "H200", "gpus": 1, "software": "torch", "rows": rows}


def test_a_cell_has_the_first_launchers_time_over_the_fastest_peers():
    launches = [launch("MPICH", 1e-4, {"by hand": 4e-4}), launch("Open MPI", 5e-5, {"CUDA-aware MPI": 2e-4})]
    page = run.page({"commit": "abc", "launches": launches})
    assert "| 2 | ring, cupy | 0.50 (100; C) |" in page and "| 2 | broadcast | 0.50 (100; C) |" in page
    assert "hpcdl ran under MPICH, and the peers under MPICH and Open MPI" in page
