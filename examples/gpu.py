"""Sum an array over all GPUs, with one rank for each: mpiexec -n 2 python gpu.py

It uses CuPy, or torch where there is no CuPy. `make run-gpu` runs it also without a GPU, on an emulator.
"""

import os
import sys
import time
from contextlib import suppress
from importlib.util import find_spec

import numpy as np
from mpi4py import MPI

import hpcdl


def take_gpu(local_rank):
    """Make this rank's GPU the current one. Return its number, its model, and functions that copy to and from it."""
    with suppress(ImportError, RuntimeError):  # CuPy raises the latter if there is no GPU
        import cupy

        number = local_rank % cupy.cuda.runtime.getDeviceCount()
        cupy.cuda.Device(number).use()  # without this line all ranks share GPU 0
        return number, cupy.cuda.runtime.getDeviceProperties(number)["name"].decode(), cupy.asarray, cupy.asnumpy
    if not find_spec("torch"):
        sys.exit("gpu.py: CuPy is missing or finds no GPU, and there is no torch: pip install '.[cuda12]', or cuda13")
    import torch

    if not torch.cuda.is_available():
        return None, "", torch.tensor, torch.Tensor.numpy
    number = local_rank % torch.cuda.device_count()
    torch.cuda.set_device(number)
    return number, torch.cuda.get_device_name(), lambda x: torch.from_numpy(x).cuda(), lambda x: x.cpu().numpy()


def bus_bandwidth(plan, nbytes, ranks, runs=10):
    """Return the GB/s that each rank sends, as nccl-tests counts them. A run returns when the GPU has finished."""
    plan()
    began = time.perf_counter()
    for _ in range(runs):
        plan()
    return 2 * (ranks - 1) / ranks * nbytes * runs / (time.perf_counter() - began) / 1e9


def main():
    """Take a GPU, sum by each algorithm, and report on rank 0."""
    comm, local_rank = MPI.COMM_WORLD, hpcdl.local_rank()
    number, model, to_gpu, to_host = take_gpu(local_rank)

    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    wanted = local_rank % len(visible.split(",")) if visible else local_rank
    takes = f"takes cuda:{number} ({model})" if model else f"would take cuda:{wanted}"
    line = f"rank {comm.rank} on {MPI.Get_processor_name()}: local rank {local_rank}, CUDA_VISIBLE_DEVICES {visible}"
    report = comm.allgather(f"{line}, {takes}")
    models = comm.allgather(model)
    if not all(models):
        report.append("note: there is no GPU on some node, so its ranks use the CPU")
    is_real = all(model and "emulated" not in model.lower() for model in models)

    pattern = np.arange(1 << 24 if is_real else 1 << 18, dtype="float32") % 251
    for algorithm in ("ring", "halving" if comm.size.bit_count() == 1 else "folded", "binary_blocks", "auto"):
        x = to_gpu(pattern + comm.rank)
        hpcdl.allreduce(x, algorithm=algorithm)  # in place: now x is the sum over all ranks
        if comm.allreduce((to_host(x) != pattern * comm.size + sum(range(comm.size))).any(), MPI.LOR):
            sys.exit(f"gpu.py: the sum by {algorithm} is wrong")
        with hpcdl.plan_allreduce(x, algorithm=algorithm) as plan:
            speed = f", {bus_bandwidth(plan, pattern.nbytes, comm.size):.1f} GB/s" if is_real else ""
            report.append(f"{algorithm}: right, route: {plan.route or 'none'}{speed}")
    if comm.rank == 0:
        print(*report, f"The sum of {comm.size} tensors is right on every rank.", sep="\n")


if __name__ == "__main__":
    main()
