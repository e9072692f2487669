"""--shard model with overlap: the next block's parameters are gathered while this block computes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.torch.private import in_backward


class StartedAllGather:
    """For `set_custom_all_gather`. `fully_shard` prefetches for backward, but by a blocking call on another stream."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return a buffer for the parameters."""
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        """Start the all-gather, and return its work."""
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        return gather(output_tensor, input_tensor, group=group, async_op=True)


class Prefetch:
    """On entering a module, starts to gather the block that came after it last time. All ranks run the same ones."""

    def __init__(self, root: Any, blocks: Sequence[Any]) -> None:
        self._next: dict[Any, Any] = dict(pairwise([root, *blocks]))
        self._last: Any = None
        self._started: tuple[Any, Any] | None = None
        """A block, and the handle of its all-gather."""
        for block in blocks:
            block.set_custom_all_gather(StartedAllGather())
        for module in (root, *blocks):
            module.register_forward_pre_hook(self._enter)
        root.register_forward_hook(lambda *_: self._arrive(None))

    def _enter(self, module: Any, _: object) -> None:
        if in_backward():  # a checkpoint runs the block again
            return
        self._arrive(module)
        if (following := self._next.get(module)) not in (None, module):
            self._started = following, following.unshard(async_op=True)

    def _arrive(self, module: Any) -> None:
        if self._last is not None:
            self._next[self._last] = module
        started, self._last, self._started = self._started, module, None
        if started and started[0] is not module:  # its values would be out of date when it is next run
            block, handle = started
            handle.wait()
            block.reshard()
