"""Every public collective, in every form, gives on a GPU the bits that it gives on the CPU."""

import numpy as np
import pytest
import torch
from cases import call

import hpcdl
from hpcdl.cli.selftest.cases import read

pytestmark = pytest.mark.thorough(only="np2")

WITH_FORMS = ("allreduce", "reduce_scatter", "allgather", "reduce", "broadcast", "gather", "scatter", "alltoall")


def twins(library, shape, dtype, seed, *, transposed):
    """The same random numbers on the host and, from a kernel that is still pending, on the device."""
    values = np.random.default_rng(seed).standard_normal(shape[::-1] if transposed else shape, np.float32)
    if library.name == "cupy":
        import cupy

        host = values.astype(dtype)
        device = cupy.asarray(host)
    else:
        host = torch.from_numpy(values).to(getattr(torch, dtype))
        device = host.cuda()
    library.work()
    return (host.T, (device * 1).T) if transposed else (host, device * 1)


def same(host, device):
    if host is None or device is None:
        return host is device
    return tuple(host.shape) == tuple(device.shape) and read(host).tobytes() == read(device).tobytes()


def compare(comm, library, rows, dtype):
    for number, name in enumerate(WITH_FORMS):
        for variant, form in enumerate(("plain", "i", "plan")):
            with_out, transposed = (number + variant) % 3 == 0, (number + variant) % 3 == 1
            shape, options = (rows * comm.size, 6), {}
            pair = twins(library, shape, dtype, comm.rank, transposed=transposed)
            outs = [None, None]
            if with_out:
                part, whole = (rows, 6), (rows * comm.size**2, 6)
                of = {"reduce_scatter": part, "scatter": part, "allgather": whole, "gather": whole}.get(name, shape)
                outs = twins(library, of, dtype, 99, transposed=form == "i")
            if name in WITH_FORMS[:5]:
                options["algorithm"] = "ring"  # the same order of additions
            if "reduce" in name:
                options["op"] = "mean"
            if name in ("reduce", "broadcast", "gather", "scatter"):
                options["root"] = comm.size - 1
            host, device = (call(name, form, x, comm, out=out, **options) for x, out in zip(pair, outs, strict=True))
            assert same(host, device), f"{name}, {form}"
            assert not with_out or (same(*pair) and same(*outs)), f"{name}, {form}"

    counts = [rows * (comm.rank + peer) for peer in range(comm.size)]
    for transposed in (False, True):
        pair = twins(library, (sum(counts), 6), dtype, comm.rank, transposed=transposed)
        assert same(*(hpcdl.allgatherv(x, comm) for x in pair))
        (host, told), (device, also_told) = (hpcdl.alltoallv(x, counts, comm) for x in pair)
        assert same(host, device) and told == also_told


@pytest.mark.parametrize(
    ("rows", "library_stream", "transport"),
    [(5, "default", "mpi"), (5, "side", "nccl"), (9001, "default", "nccl"), (9001, "side", "mpi")],
    indirect=["library_stream", "transport"],
)
@pytest.mark.exhaustive(only=["cupy", "9001-default-nccl"])
def test_on_the_default_stream_and_on_another(comm, library, library_stream, transport, rows):
    for dtype in ("float32", "float16" if library.name == "cupy" else "bfloat16"):
        compare(comm, library, rows, dtype)


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("rows", "transport"), [(5, "mpi"), (9001, "mpi"), (101, "nccl"), (9001, "ipc")], indirect=["transport"]
)
@pytest.mark.exhaustive(but=["5-mpi", "torch-101-nccl"])
def test_on_three_ranks(comm, library, transport, rows):
    with library.stream():
        for dtype in ("float32", "float16"):
            compare(comm, library, rows, dtype)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("algorithm", ["ring", "binary_blocks", "stream"])
def test_the_reference_executor_gives_the_fast_paths_bits_on_cupy(comm, cupy_library, algorithm):
    from hpcdl.runtime.reference import execute

    host, x = twins(cupy_library, (1001,), "float32", comm.rank, transposed=False)
    execute(hpcdl.collectives.schedule(algorithm, comm.size, x.size), expected := x.copy(), comm)
    assert same(hpcdl.allreduce(host, comm, algorithm=algorithm), expected)
    assert same(read(hpcdl.allreduce(x, comm, algorithm=algorithm)), expected)
