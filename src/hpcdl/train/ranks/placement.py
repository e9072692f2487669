"""Which device each rank trains on, and how a model and its batches get there."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import fields, is_dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.arrays.device import HOST, Device, TorchDevice, choose_device, granted_gpus
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import watched
from hpcdl.torch.random_states import gpus_of
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.task.definition import Task

AUTO = "auto"
STAGED_BYTES = 64 << 10
"""CUDA copies up to this much from pageable memory without waiting for the stream."""


# ---- the rank's device -----------------------------------------------------------------------------------------------


def open_device(name: str | torch.device | None, comm: MPI.Intracomm, local_rank: int | None = None) -> Device:
    """Return this rank's device for "auto", "cpu", "cuda" or "cuda:N", and make it current. None chooses no GPU.

    A collective call. Raise ValueError on all ranks if any lacks the device, or if "auto" finds a GPU on some only.
    """
    name = HOST.name if name is None else str(name)
    local_rank = hpcdl.local_rank(comm) if local_rank is None else local_rank
    with raise_on_all_ranks(comm, ValueError):
        try:
            device = choose_device(name, local_rank)
        except ValueError as error:
            if name.partition(":")[0] == TorchDevice.type and choose_device(AUTO, 0).is_host:
                raise ValueError(f"{error}, or {_missing_gpu_remedy()}") from None
            raise
    on_host = watched(comm).allgather(device.is_host)
    if len(set(on_host)) > 1:
        raise ValueError(
            f"with device {AUTO}, rank {on_host.index(False)} has a GPU and rank {on_host.index(True)} has none "
            f"({sum(on_host)} of {comm.size} ranks have none): give every rank a GPU, or use device cpu"
        )
    with raise_on_all_ranks(comm, ValueError):  # a GPU in exclusive mode, say, refuses a second rank
        device.use()
    return device


def report_idle_gpus(comm: MPI.Intracomm) -> None:
    """Say why "auto" has chosen the CPU, if the job has GPUs. A collective call."""
    if (granted := next(filter(None, watched(comm).allgather(granted_gpus())), None)) and comm.rank == 0:
        logger.warning(
            "TRAINING ON THE CPU: this job was given GPUs (%s), but torch %s finds none. To use them, %s; device cuda "
            "makes this an error, and device cpu silences it",
            granted,
            torch.__version__,
            _missing_gpu_remedy(),
        )


def _missing_gpu_remedy() -> str:
    if torch.version.cuda is None and torch.version.hip is None:
        return "install a build of torch with CUDA or ROCm"
    return "check the driver (hpcdl doctor), CUDA_VISIBLE_DEVICES and the job's request (sbatch --gpus-per-node)"


def describe(device: Device) -> str:
    """Return the device's name, with the kind of GPU."""
    return device.name if device.is_host else f"{device.name} ({torch.cuda.get_device_name(device.name)})"


def configure_deterministic_libraries(device: Device) -> None:
    """On a GPU, have cuBLAS and cuDNN choose the same kernels in each run."""
    if not device.is_host:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.backends.cudnn.benchmark = False


@contextmanager
def deterministic_kernels(device: Device) -> Iterator[None]:
    """Inside, on a GPU, torch raises for an operation without a deterministic kernel, unless the program has chosen.

    With `warn_only`, attention would keep its nondeterministic backward pass, although it has another.
    """
    if device.is_host or torch.are_deterministic_algorithms_enabled():
        yield
        return
    torch.use_deterministic_algorithms(True)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(False)


# ---- the model and its batches ---------------------------------------------------------------------------------------


def place_model(model: nn.Module, name: str | torch.device | None, device: Device, comm: MPI.Intracomm) -> Device:
    """Move the model to the device that `open_device` gave for this name. Return the device for its batches.

    A model that is on a GPU already stays there, unless the name is "cpu" or has a GPU's number. A collective
    call unless the name is None. Raise ValueError on all ranks if the model does not fit on one's GPU.
    """
    gpus = gpus_of(model)
    if name is None:
        return gpus[0] if gpus else HOST
    with raise_on_all_ranks(comm, ValueError):
        if gpus and not device.is_host and str(name) in (AUTO, device.type):
            device = gpus[0]
            device.use()
        elif gpus or not device.is_host:
            model.to(device.name)
    return device


def place_task(task: Task, device: Device) -> Task:
    """Return the task with functions that get their batches on the device."""
    if device.is_host:
        return task
    functions: dict[str, Any] = {name: getattr(task, name) for name in ("loss", "measure", "predict")}
    placed: dict[str, Any] = {name: partial(_on_device, function, device) for name, function in functions.items()}
    return replace(task, **placed)


def _on_device(function: Callable[[Any, Any], Any], device: Device, model: Any, batch: Any) -> Any:
    return function(model, moved(batch, device))


def moved(batch: Any, device: Device) -> Any:
    """Return a batch with its tensors on a GPU, in containers of the same types. The host does not wait."""
    if isinstance(batch, Tensor):
        return _uploaded(batch, device)
    if callable(getattr(type(batch), "to", None)):  # a PackedSequence, say, keeps its sizes on the host
        return batch.to(device.name)
    if isinstance(batch, list | tuple):
        items = [moved(item, device) for item in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    if isinstance(batch, Mapping):
        result = copy(batch) if isinstance(batch, MutableMapping) else {}
        for key, value in batch.items():
            result[key] = moved(value, device)
        return result
    if isinstance(batch, SimpleNamespace) or (is_dataclass(batch) and not isinstance(batch, type)):
        duplicate = copy(batch)
        for name in [field.name for field in fields(batch)] if is_dataclass(batch) else vars(batch):
            object.__setattr__(duplicate, name, moved(getattr(batch, name), device))  # it may be frozen
        return duplicate
    return batch


def _uploaded(tensor: Tensor, device: Device) -> Tensor:
    """Return a tensor on the GPU. A long one is copied from pinned memory, while the kernels before it still run."""
    is_plain = (
        type(tensor) is Tensor and tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized)
    )
    if not (is_plain and tensor.is_cpu and tensor.nbytes > STAGED_BYTES) or tensor.requires_grad:
        return tensor.to(device.name, non_blocking=True)
    with device.using_stream(uploads := device.stream("batches")):
        pinned = tensor if tensor.is_pinned() else torch.empty_like(tensor, pin_memory=True).copy_(tensor)
        uploaded = pinned.to(device.name, non_blocking=True)
    stream = device.current_stream()
    device.order(uploads, stream)
    device.protect(uploaded, stream)
    return uploaded


def sum_losses(losses: Sequence[float | Tensor]) -> float:
    """Return the sum of a step's losses, with one wait for a GPU."""
    tensors = [loss.reshape(()) for loss in losses if isinstance(loss, Tensor)]
    values = torch.stack(tensors).tolist() if len(tensors) > 1 else [loss.item() for loss in tensors]
    return float(sum(values) + sum(loss for loss in losses if not isinstance(loss, Tensor)))
