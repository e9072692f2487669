"""Graphs that are captured once and replayed, as CUDA's are. A replay uses fixed addresses, and runs no hook."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from hpcdl.torch.private import dispatch_modes, shares_storage
from hpcdl.torch.sharded.block import Entry


def is_capturing(like: Tensor) -> bool:
    """Return whether operations on this tensor are being recorded, by a CUDA graph or perhaps by a dispatch mode."""
    return bool(dispatch_modes()) or (like.is_cuda and torch.cuda.is_current_stream_capturing())


def refuse_captured(model: nn.Module | None, entries: Sequence[Entry]) -> None:
    """Raise ValueError if a graph uses the memory that these parameters are about to leave."""
    in_graphed_modules = set() if model is None else _graphed_parameters(model)
    has_gpu_gradients = any(entry.parameter.is_cuda and entry.parameter.grad is not None for entry in entries)
    pools = _private_pools() if has_gpu_gradients else []
    for entry in entries:
        if entry.parameter in in_graphed_modules or _has_captured_gradient(entry.parameter, pools):
            raise ValueError(
                f"make the ShardedOptimizer before you capture a graph: it moves {entry.name} and its gradient to "
                "other memory, which a replay would not use. If no graph is replayed, call zero_grad() first"
            )


def _graphed_parameters(model: nn.Module) -> set[Tensor]:
    """Return the parameters of the modules whose `forward` torch's `make_graphed_callables` has replaced."""
    parameters: set[Tensor] = set()
    for module in model.modules():
        forward = vars(module).get("forward")
        if getattr(forward, "__module__", "") == torch.cuda.make_graphed_callables.__module__:
            parameters.update(module.parameters())
    return parameters


def _private_pools() -> list[range]:
    """Return the addresses of the GPU memory that torch has set aside, as it does for each graph."""
    segments = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]
    private = [segment for segment in segments if any(segment["segment_pool_id"])]
    return [range(segment["address"], segment["address"] + segment["total_size"]) for segment in private]


def _has_captured_gradient(parameter: Tensor, pools: Sequence[range]) -> bool:
    """Return whether the gradient lies in a graph's pool, or a recording holds both it and the parameter."""
    gradient = parameter.grad
    if type(gradient) is not Tensor or gradient.layout != torch.strided:
        return False
    if any(gradient.data_ptr() in pool for pool in pools):
        return True
    is_whole = gradient.nbytes == gradient.untyped_storage().nbytes()  # else it is a view, as of a bucket
    return is_whole and shares_storage(gradient) and shares_storage(parameter)
