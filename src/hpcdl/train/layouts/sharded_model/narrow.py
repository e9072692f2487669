"""--shard model with --wire-dtype, or --compress fp16 or bf16: the reduce-scatter of `fully_shard`, in 16 bits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.compress.wire import Wire


class CustomCollective:
    """What `set_custom_reduce_scatter` and `set_custom_all_gather` need besides the call itself."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return a buffer for the gradients or the parameters."""
        return torch.empty(*size, dtype=dtype, device=device)


class NarrowReduceScatter(CustomCollective):
    """For `set_custom_reduce_scatter`. Parameters are still gathered in their own dtype."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Put this rank's shard of the sum or mean into the output (a collective call)."""
        assert op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG) and not async_op
        output_tensor.copy_(self._wire.sum_to_shares(input_tensor))
        if op == dist.ReduceOp.AVG:
            output_tensor.div_(self._wire.size)
