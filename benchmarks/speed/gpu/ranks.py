"""Time collectives of GPU arrays beside their peers, and print the medians as JSON. run.py starts this on the ranks."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import cupy
import numpy as np
import torch
import torch.distributed as dist
from mpi4py import MPI

import hpcdl
from hpcdl.cli.bench.routes import forced
from hpcdl.comm.cuda import awareness

COMM = MPI.COMM_WORLD
SUM_BYTES = 64, 64 << 10, 1 << 20, 25 << 20, 256 << 20
OTHER_LENGTHS = 1_237, 750_011, 10_250_003
"""The elements of each rank's share, to which nothing was tuned."""
ALGORITHMS = "auto", "ring", "halving", "binary_blocks"
BLOCKS, BLOCK_S = 5, 0.01

type Calls = dict[str, Callable[[], object]]


class Arrays:
    """The same GPU memory as a tensor and as a CuPy array, and pinned memory of that length."""

    def __init__(self, n: int, dtype: torch.dtype = torch.float32) -> None:
        self.torch = torch.zeros(n, dtype=dtype, device="cuda")
        self.host = np.empty(0)
        if dtype is torch.float32:
            self.cupy = cupy.ndarray(n, "float32", _pointer_to(self.torch))
            self.host = torch.empty(n, pin_memory=True).numpy()


def _pointer_to(tensor: torch.Tensor) -> Any:
    return cupy.cuda.MemoryPointer(cupy.cuda.UnownedMemory(tensor.data_ptr(), tensor.nbytes, tensor), 0)


def by_hand(x: Arrays | None, call: Callable[[], object], out: Arrays | None) -> None:
    """Do what users of an MPI without GPU support write: download, call MPI on pinned memory, and upload."""
    if x is not None:
        x.cupy.get(out=x.host)
    call()
    if out is not None:
        out.cupy.set(out.host)


def peers(x: Arrays | None, out: Arrays | None, by_mpi: Callable[[str], object], by_gloo: Any = None) -> Calls:
    """Return the other ways to make a call. `by_mpi` takes the name of the arrays' attribute that it is to pass."""
    calls: Calls = {"by hand": partial(by_hand, x, partial(by_mpi, "host"), out)}
    if awareness().aware:
        calls["CUDA-aware MPI"] = partial(by_mpi, "cupy")
    return calls | ({"gloo": by_gloo} if by_gloo else {})


def staged(x: Arrays) -> None:
    """Sum by the route that is taken between nodes without NCCL."""
    with forced(COMM, "staged"):
        hpcdl.allreduce(x.cupy)


def sums(nbytes: int) -> tuple[Calls, Calls]:
    """Return hpcdl's all-reduces of an array, after checking each, and their peers."""
    x = Arrays(nbytes // 4)
    ours: Calls = {
        f"{name}, {library}": partial(hpcdl.allreduce, getattr(x, library), algorithm=name)
        for name in ALGORITHMS
        for library in ("cupy", "torch")
        if name != "halving" or COMM.size.bit_count() == 1
    }
    if nbytes >= 25 << 20:
        ours["auto, staged"] = partial(staged, x)
    pattern = (torch.arange(len(x.torch), device="cuda") % 8191).float()
    for name, call in ours.items():
        x.torch.copy_(pattern * (COMM.rank + 1))
        timed(call)
        assert x.torch.equal(pattern * sum(range(1, COMM.size + 1))), f"{name} has given a wrong sum"
    x.torch.zero_()
    return ours, peers(
        x, x, lambda kind: COMM.Allreduce(MPI.IN_PLACE, getattr(x, kind)), lambda: dist.all_reduce(x.torch)
    )


def others(n: int) -> Iterator[tuple[str, Callable[[], object], Calls]]:
    """Yield each further call of hpcdl's with its peers. A rank's share has n elements."""
    share, other, whole = Arrays(n), Arrays(n), Arrays(n * COMM.size)
    halves = Arrays(n * COMM.size, torch.bfloat16)
    right, left = (COMM.rank + 1) % COMM.size, (COMM.rank - 1) % COMM.size
    ends = (whole, None) if COMM.rank == 0 else (None, whole)
    yield (
        "broadcast",
        partial(hpcdl.broadcast, whole.torch),
        peers(*ends, lambda kind: COMM.Bcast(getattr(whole, kind)), partial(dist.broadcast, whole.torch, 0)),
    )
    yield (
        "allgather",
        partial(hpcdl.allgather, share.torch, out=whole.torch),
        peers(share, whole, lambda kind: COMM.Allgather(getattr(share, kind), getattr(whole, kind))),
    )
    yield (
        "reduce_scatter",
        partial(hpcdl.reduce_scatter, whole.torch, out=share.torch),
        peers(whole, share, lambda kind: COMM.Reduce_scatter_block(getattr(whole, kind), getattr(share, kind))),
    )
    with hpcdl.plan_allreduce(whole.torch) as plan:
        yield (
            "a plan of allreduce",
            plan,
            peers(whole, whole, lambda kind: COMM.Allreduce(MPI.IN_PLACE, getattr(whole, kind))),
        )
    yield (
        "allreduce of bfloat16",
        partial(hpcdl.allreduce, halves.torch),
        {"gloo": lambda: dist.all_reduce(halves.torch)},
    )
    yield (
        "sendrecv",
        partial(hpcdl.sendrecv, share.torch, right, left, out=other.torch),
        peers(share, other, lambda kind: COMM.Sendrecv(getattr(share, kind), right, 0, getattr(other, kind), left)),
    )


def timed(call: Callable[[], object]) -> float:
    """Return the slowest rank's seconds from a barrier with idle GPUs until the result is complete."""
    cupy.cuda.runtime.deviceSynchronize()
    COMM.Barrier()
    began = time.perf_counter()
    call()
    cupy.cuda.runtime.deviceSynchronize()
    return COMM.allreduce(time.perf_counter() - began, MPI.MAX)


def medians(calls: Calls) -> dict[str, float]:
    """Return each call's median time. They alternate in blocks, after a call that is not counted."""
    samples: dict[str, list[float]] = {name: [] for name in calls}
    for call in calls.values():
        timed(call)
    for _ in range(BLOCKS):
        for name, call in calls.items():
            samples[name].append(first := timed(call))
            samples[name] += [timed(call) for _ in range(min(20, int(BLOCK_S / first)))]
    return {name: statistics.median(seconds) for name, seconds in samples.items()}


def rows(longest_bytes: int) -> Iterator[dict[str, Any]]:
    """Yield what was measured, for arrays of up to this length."""
    for nbytes in (nbytes for nbytes in SUM_BYTES if nbytes <= longest_bytes):
        ours, theirs = sums(nbytes)
        seconds = medians(ours | theirs)
        for name in ours:
            yield {"table": "sums", "call": name, "nbytes": nbytes, "s": seconds[name]} | _peers(seconds, theirs)
    for n in (n for n in OTHER_LENGTHS if 4 * n * COMM.size <= longest_bytes):
        for name, call, theirs in others(n):
            seconds = medians({name: call} | theirs)
            yield {"table": "others", "call": name, "nbytes": 4 * n, "s": seconds[name]} | _peers(seconds, theirs)


def _peers(seconds: dict[str, float], theirs: Calls) -> dict[str, Any]:
    return {"peers": {name: seconds[name] for name in theirs}}


def main() -> None:
    """Measure, and print one line of JSON on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--longest", type=int, default=max(SUM_BYTES), help="in bytes")
    longest_bytes = parser.parse_args().longest
    gpus = torch.cuda.device_count()
    torch.cuda.set_device(hpcdl.local_rank() % gpus)
    cupy.cuda.Device(hpcdl.local_rank() % gpus).use()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    with tempfile.TemporaryDirectory() as folder:
        dist.init_process_group("gloo", f"file://{COMM.bcast(folder)}/store", rank=COMM.rank, world_size=COMM.size)
        measured = [*rows(longest_bytes)]
        dist.destroy_process_group()
        COMM.Barrier()
    vendor, version = MPI.get_vendor()
    software = f"torch {torch.__version__}, CuPy {cupy.__version__}"
    about = {"gpu": torch.cuda.get_device_name(), "gpus": min(gpus, COMM.size), "software": software}
    if COMM.rank == 0:
        print(
            json.dumps({"ranks": COMM.size, "mpi": f"{vendor} {'.'.join(map(str, version))}", "rows": measured} | about)
        )


if __name__ == "__main__":
    main()
