"""Sum an array over all GPUs with CuPy or torch, as gpu.sbatch does: python -m hpcdl.cli.gpu_example.

The ranks use the CPU only where no GPU is listed or allocated. examples/gpu.py is the short form, which needs CuPy.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

import hpcdl
from hpcdl.arrays.device import granted_gpus
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched

REMEDY = (
    "Install CuPy or torch for a CUDA version that both the driver and the GPU support: CUDA 13 needs driver 580 and "
    "compute capability 7.5; otherwise pip install '.[cuda12]'. hpcdl doctor examines the nodes"
)


class Gpu(NamedTuple):
    """A rank's GPU, with the functions that copy an array to and from it. The CPU has no model."""

    number: int = 0
    model: str = ""
    upload: Callable[[Any], Any] = np.array
    download: Callable[[Any], Any] = np.asarray


def _by_cupy(local_rank: int) -> Gpu:
    import cupy

    number = local_rank % cupy.cuda.runtime.getDeviceCount()
    cupy.cuda.Device(number).use()
    return Gpu(number, cupy.cuda.runtime.getDeviceProperties(number)["name"].decode(), cupy.asarray, cupy.asnumpy)


def _by_torch(local_rank: int) -> Gpu:
    import torch

    if not torch.cuda.is_available():
        raise RuntimeError(f"version {torch.__version__}, for CUDA {torch.version.cuda}, finds no GPU")
    number = local_rank % torch.cuda.device_count()
    torch.cuda.set_device(number)
    return Gpu(number, torch.cuda.get_device_name(), lambda x: torch.from_numpy(x).cuda(), lambda x: x.cpu().numpy())


def take_gpu(local_rank: int) -> tuple[Gpu, list[str]]:
    """Make this rank's GPU the current one. Return it, or else the CPU, and the errors of the libraries that failed."""
    errors = list[str]()
    for name, take in (("CuPy", _by_cupy), ("torch", _by_torch)):
        try:
            return take(local_rank), errors
        except (ImportError, OSError, RuntimeError) as error:
            errors.append(f"{name}: {type(error).__name__}: {error}")
    return Gpu(), errors


def sign_of_a_gpu() -> str | None:
    """Return what shows that this job has a GPU or this node lists one; None if nothing does."""
    if granted := granted_gpus():
        return f"the job was given GPUs ({granted})"
    with suppress(OSError, subprocess.SubprocessError):
        listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, timeout=60).stdout
        return next((f"nvidia-smi lists {line}" for line in listed.splitlines() if line.startswith("GPU")), None)
    return None


def bus_bandwidth(plan: Callable[[], object], nbytes: int, ranks: int, runs: int = 10) -> float:
    """Return the GB/s that each rank sends, as nccl-tests counts them. A run returns when the GPU has finished."""
    plan()
    began = time.perf_counter()
    for _ in range(runs):
        plan()
    return 2 * (ranks - 1) / ranks * nbytes * runs / (time.perf_counter() - began) / 1e9


def main() -> int:
    """Take a GPU, sum by each algorithm, and report on rank 0. Return the exit status."""
    from mpi4py import MPI

    comm = watched(MPI.COMM_WORLD)
    local_rank = hpcdl.local_rank()
    gpu, errors = take_gpu(local_rank)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpu_number = local_rank % len(visible.split(",")) if visible else local_rank
    takes = f"takes cuda:{gpu.number} ({gpu.model})" if gpu.model else f"would take cuda:{gpu_number}"
    line = f"rank {comm.rank} on {MPI.Get_processor_name()}: local rank {local_rank}, CUDA_VISIBLE_DEVICES {visible}"

    def say(text: str, file: Any = None) -> None:
        if comm.rank == 0:
            print(text, file=file, flush=True)

    say("\n".join(comm.allgather(f"{line}, {takes}")))
    sign = None if gpu.model else sign_of_a_gpu()
    if problem := any_problem(comm, sign and "\n  ".join([f"{sign}, but no library can use one:", *errors])):
        say(f"error: {problem}\n{REMEDY}", sys.stderr)
        comm.Barrier()  # a launcher may end rank 0 at the first failure
        return 1
    has_failed_library = gpu.model and errors and "ModuleNotFound" not in errors[0]
    if passed_over := any_problem(comm, errors[0] if has_failed_library else None):
        say(f"note: torch is used, as this has failed: {passed_over}")
    models = comm.allgather(gpu.model)
    if not all(models):
        say("note: there is no GPU on some node, so its ranks use the CPU")
    is_real = all(model and "emulated" not in model.lower() for model in models)

    pattern = np.arange(1 << 24 if is_real else 1 << 18, dtype="float32") % 251
    for algorithm in ("ring", "halving" if comm.size.bit_count() == 1 else "folded", "binary_blocks", "auto"):
        x = hpcdl.allreduce(gpu.upload(pattern + comm.rank), algorithm=algorithm)
        if any(comm.allgather((gpu.download(x) != pattern * comm.size + sum(range(comm.size))).any())):
            sys.exit(f"error: the sum by {algorithm} is wrong")
        with hpcdl.plan_allreduce(x, algorithm=algorithm) as plan:
            speed = f", {bus_bandwidth(plan, pattern.nbytes, comm.size):.1f} GB/s" if is_real else ""
            say(f"{algorithm}: right, route: {plan.route or 'none'}{speed}")
    say(f"The sum of {comm.size} tensors is right on every rank.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
