"""Select a rank's GPU through CuPy or torch, describe it, and check its free memory."""

from __future__ import annotations

import os
import platform
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

import hpcdl
from hpcdl.arrays.device import Device, device_of
from hpcdl.arrays.host import Array
from hpcdl.cli.collective_errors import Refused, in_a_line, refuse_if
from hpcdl.comm.cuda import awareness
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched
from hpcdl.tuning.units import show_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

ON_GPU = ("device", "cupy", "torch")
"""The values of --buffers that mean a GPU. "device" takes the first library that has one on every rank."""

DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")  # NVIDIA, AMD, WSL

REMEDY = (
    "run on nodes with GPUs (under SLURM, --gpus-per-node), and install a CUDA build of torch, or CuPy (pip install "
    "'hpcdl[cuda12]', or cuda13); hpcdl doctor shows what each finds"
)


class Gpu(NamedTuple):
    """This rank's GPU, which is the current device."""

    library: str
    version: str
    model: str
    identity: str
    """Equal in all processes of a host that use the same GPU, even if their device indices differ."""
    free_bytes: int
    device: Device
    empty: Callable[[int, str], Array]
    """Allocates an array on the GPU, given its length and type."""


def is_emulated(model: str) -> bool:
    """Return whether a device's name is that of an emulator, such as those of hpcdl's tests."""
    return "emulated" in model.lower()


def any_is_emulated(comm: MPI.Intracomm, gpu: Gpu) -> bool:
    """Return whether the GPU of any rank is an emulator's (a collective call)."""
    return any(watched(comm).allgather(is_emulated(gpu.model)))


def libraries(buffers: str) -> tuple[str, ...]:
    """Return the libraries that a value of --buffers allows, the preferred first."""
    return ("cupy", "torch") if buffers == "device" else (buffers,)


def has_driver(comm: MPI.Intracomm) -> bool:
    """Return whether all ranks see a GPU driver. This is quick, whereas torch takes seconds to import."""
    return all(watched(comm).allgather(any(map(os.path.exists, DRIVERS))))


def find_gpu(comm: MPI.Intracomm, allowed: tuple[str, ...], dtype: str) -> Gpu:
    """Select a GPU by local rank, through the first `allowed` library that works on all ranks (a collective call).

    Raise Refused on all ranks, with each library's error, if none does.
    """
    local_rank = hpcdl.local_rank(comm)
    problems = []
    for library in allowed:
        gpu, problem = None, None
        try:
            gpu = (_by_cupy if library == "cupy" else _by_torch)(local_rank, dtype)
        except Exception as error:  # each library and driver raises different exceptions
            problem = in_a_line(error)
        problem = any_problem(comm, problem)
        if gpu and not problem:
            return gpu
        problems.append(f"{library}: {problem}")
    raise Refused(f"not every rank has a usable GPU ({'; '.join(problems)}): {REMEDY}")


def _by_cupy(local_rank: int, dtype: str) -> Gpu:
    """Make this rank's GPU the current device in CuPy, check that it can add `dtype`, and describe it."""
    if dtype == "bfloat16":
        raise TypeError("CuPy arrays are not timed in bfloat16: use --buffers torch")
    import cupy

    runtime = cupy.cuda.runtime
    card = cupy.cuda.Device(_device_index(local_rank, runtime.getDeviceCount()))
    card.use()
    model = runtime.getDeviceProperties(card.id)["name"].decode(errors="replace")
    # This tells which ranks share a GPU, even if their device indices differ. The tests' emulator uses the index.
    identity = str(card.id) if is_emulated(model) else card.pci_bus_id
    device = _checked_device(cupy.asarray(np.ones(1, dtype)))
    return Gpu("cupy", cupy.__version__, model, identity, card.mem_info[0], device, cupy.empty)


def _by_torch(local_rank: int, dtype: str) -> Gpu:
    """Make this rank's GPU the current device in torch, check that it can add `dtype`, and describe it."""
    import torch

    index = _device_index(local_rank, torch.cuda.device_count() if torch.cuda.is_available() else 0)
    torch.cuda.set_device(index)
    card = torch.cuda.get_device_properties(index)
    # `identity` tells which ranks share a GPU, even if their device indices differ. The tests' emulator uses the index.
    if is_emulated(card.name):
        identity = str(index)
        free = card.total_memory
    else:
        identity = str(card.uuid)
        free = torch.cuda.mem_get_info(index)[0]

    def empty(count: int, dtype: str) -> Array:
        return torch.empty(count, dtype=getattr(torch, dtype), device=f"cuda:{index}")

    return Gpu("torch", torch.__version__, card.name, identity, free, _checked_device(empty(1, dtype).fill_(1)), empty)


def _device_index(local_rank: int, count: int) -> int:
    """Assign one of `count` GPUs to a local rank, round-robin. Raise RuntimeError if there are none."""
    if not count:
        raise RuntimeError("no GPU found")
    return local_rank % count


def _checked_device(unit_array: Array) -> Device:
    """Run a kernel on an array that holds a single 1, and return the array's device.

    This catches a library that sees the GPU but was not compiled for its architecture.
    """
    if not (unit_array + unit_array).item():
        raise RuntimeError("1 + 1 is 0 on the GPU")
    return device_of(unit_array)


def sharing(comm: MPI.Intracomm, gpu: Gpu) -> Counter[tuple[str, str]]:
    """Return how many ranks use each GPU, by host and identity (a collective call)."""
    return Counter(watched(comm).allgather((platform.node(), gpu.identity)))


def check_device_memory(comm: MPI.Intracomm, gpu: Gpu, largest: int, arrays: float) -> None:
    """Raise Refused on all ranks unless `arrays` arrays of `largest` bytes per rank fit on every GPU."""
    ranks = sharing(comm, gpu)[platform.node(), gpu.identity]
    needed = int(largest * arrays * ranks)
    problem = None
    if needed > gpu.free_bytes:
        whose = f" for the {ranks} ranks that share it" if ranks > 1 else ""
        problem = (
            f"--max of {largest:,} bytes needs about {show_bytes(needed)} of a GPU's memory{whose}, "
            f"but {show_bytes(gpu.free_bytes)} are free: lower --max"
        )
    refuse_if(comm, problem)


def describe(comm: MPI.Intracomm, gpu: Gpu) -> str:
    """Return a line with the number and models of the ranks' GPUs, and the array library (a collective call)."""
    models = sorted(set(watched(comm).allgather(gpu.model)))
    count = len(sharing(comm, gpu))
    text = f"{count} x {' or '.join(models)} for {comm.size} rank{'s' * (comm.size > 1)}, {gpu.library} {gpu.version}"
    return f"{text}; EMULATED: these times say nothing about a real GPU" if any(map(is_emulated, models)) else text


def message_path(comm: MPI.Intracomm, gpu: Gpu) -> str:
    """Describe whether MPI gets device pointers or copies staged on the host, and why (a collective call)."""
    aware, reason = awareness(gpu.device.is_rocm)
    description = f"{'device pointers' if aware else 'staged through pinned host memory'} ({reason})"
    return "; on other ranks ".join(dict.fromkeys(watched(comm).allgather(description)))


def uses_nccl(comm: MPI.Intracomm, gpu: Gpu, dtype: str) -> bool:
    """Return whether algorithm="auto" sends GPU arrays by NCCL, by creating a small plan (a collective call)."""
    with hpcdl.plan_allreduce(gpu.empty(1, dtype), comm) as plan:
        return plan.about is not None and plan.about.route == "NCCL"


def uses_ipc(comm: MPI.Intracomm, gpu: Gpu, dtype: str) -> bool:
    """Return whether long all-reduces by a named algorithm use CUDA IPC, by creating a plan (a collective call)."""
    from hpcdl.runtime.gpu.short import SHORT_BYTES

    with hpcdl.plan_allreduce(gpu.empty(SHORT_BYTES + 1, dtype), comm, algorithm="ring") as plan:
        return plan.route == "CUDA IPC"
