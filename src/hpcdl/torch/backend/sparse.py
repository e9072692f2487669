"""The all-reduce of sparse tensors, by an exchange of their rows."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import torch
from torch import Tensor

from hpcdl.diagnostics.record import Operation
from hpcdl.errors import UnsupportedArrayError
from hpcdl.runtime.counts import two_step
from hpcdl.runtime.counts.uneven import Allgatherv
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend import dispatch
from hpcdl.torch.backend.calls import op_of, scaled
from hpcdl.torch.backend.gather_scatter import name_of
from hpcdl.torch.backend.group_base import GroupBase
from hpcdl.torch.sparse_rows import message_of, sum_into


def all_reduce(group: GroupBase, tensor: Tensor, op: Any, operation: Operation) -> Steps:
    """Replace a sparse tensor by the coalesced sum or mean of all ranks' tensors."""
    name, factor = op_of(op)
    if name not in ("sum", "mean") or tensor.layout != torch.sparse_coo:
        raise UnsupportedArrayError(
            f"{name} of a tensor of layout {tensor.layout}: of sparse tensors only the sum and mean of "
            "torch.sparse_coo are supported; make the others dense"
        )
    with torch.inference_mode(tensor.is_inference()):  # a queued call runs in the mode of whoever drives it
        local_tensor = tensor.detach().coalesce()
        local_tensor = local_tensor if factor is None else scaled(local_tensor, factor).coalesce()
        message = message_of([local_tensor])
    call = f"all_reduce of sparse {name_of(tensor)}, {tensor.sparse_dim()} dimensions sparse"
    messages = yield from _gathered(group, operation, call, message)
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        sum_into([tensor], messages, group.channel.size, is_mean=name == "mean")


def _gathered(group: GroupBase, operation: Operation, call: str, message: Tensor) -> Generator[Any, None, Tensor]:
    """Return all ranks' bytes, one after the other. The ranks compare `call`."""
    kernel_exchange = yield from dispatch.exchange(group, operation, call, "allgatherv", message)
    if dispatch.succeeded(kernel_exchange):
        return kernel_exchange.result()  # type: ignore[no-any-return]

    class SparseAllgatherv(Allgatherv):
        def exchange_description(self, *_: Any, **__: Any) -> str:
            return call

    arguments = two_step.Arguments("allgatherv", message, None, None, None, None, None, 0, "auto")
    if kernel_exchange is None:
        steps = two_step.steps(group.channel, operation, SparseAllgatherv, arguments)
    elif kernel_exchange.is_too_long:
        steps = two_step.transfer(
            operation, SparseAllgatherv(group.channel, "", arguments._replace(out_counts=kernel_exchange.counts))
        )
    else:
        steps = two_step.resume(
            operation, SparseAllgatherv(group.channel, "", arguments), dispatch.check_of(kernel_exchange)
        )
    return (yield from steps)  # type: ignore[no-any-return]
