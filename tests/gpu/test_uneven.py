"""Scans, uneven pieces, logical operations and moved bytes give on a GPU the bits that they give on the CPU."""

from itertools import product

import pytest
import torch
from cases import call
from gpu.test_collectives import same, twins

import hpcdl

pytestmark = pytest.mark.thorough

FORMS = ("plain", "i", "plan")


@pytest.mark.parametrize("rows", [3, 9001])
def test_scans_and_reduce_scatter_with_counts(comm, library, library_stream, rows):
    dtypes = "float32", "float16" if library.name == "cupy" else "bfloat16"
    for number, (name, algorithm) in enumerate(product(("scan", "exscan"), ("doubling", "chain", "radix"))):
        pair = twins(library, (rows, 6), dtypes[number % 2], comm.rank, transposed=number == 2)
        assert same(*(call(name, FORMS[number % 3], x, comm, op="mean", algorithm=algorithm) for x in pair)), name
    counts = [1, *[0] * (comm.size - 2), 6 * rows - 1] if comm.size > 1 else [6 * rows]
    for form in FORMS:
        pair = twins(library, (rows, 6), "float32", comm.rank, transposed=form == "i")
        assert same(*(call("reduce_scatter", form, x, comm, counts=counts, algorithm="ring") for x in pair)), form


@pytest.mark.parametrize("rows", [3, 9001])
def test_gatherv_and_scatterv(comm, library, library_stream, rows):
    counts, root = [rows * rank + 1 for rank in range(comm.size)], comm.size - 1
    for form, transposed in product(FORMS, (False, True)):
        pair = twins(library, (counts[comm.rank], 6), "float32", comm.rank, transposed=transposed)
        assert same(*(call("gatherv", form, x, comm, root=root) for x in pair)), form
    for started in (False, True):
        pair = twins(library, (sum(counts), 6), "float32", comm.rank, transposed=started)
        function, known = hpcdl.iscatterv if started else hpcdl.scatterv, counts if comm.rank == root else None
        results = [function(x, known, comm, root=root) for x in pair]
        assert same(*(hpcdl.waitall(results) if started else results))


@pytest.mark.exhaustive(only="cupy")
def test_logical_operations(comm, library):
    for op in ("land", "lor", "lxor"):
        pair = twins(library, (40_001,), "float32", comm.rank, transposed=False)
        pair = [x.astype("int32") if library.name == "cupy" else x.int() for x in pair]
        assert same(*(hpcdl.allreduce(x, comm, op=op, algorithm="ring") for x in pair)), op


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.uint16], ids=str)
def test_types_without_arithmetic_are_moved_from_a_root_that_cannot_be_written(comm, gpu, dtype):
    sent = torch.arange(6, dtype=torch.uint8).to(gpu).view(dtype)
    x = sent.expand(4, -1) if comm.rank == 0 else torch.zeros(4, 6, dtype=torch.uint8, device=gpu).view(dtype)
    assert hpcdl.broadcast(x, comm) is x and x[3].view(torch.uint8).tolist() == [*range(6)]
    assert hpcdl.allgatherv(sent, comm).view(torch.uint8).tolist() == [*range(6)] * comm.size
