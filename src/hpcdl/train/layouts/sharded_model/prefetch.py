"""--shard model with overlap: the next block's parameters are gathered while this block computes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch.distributed as dist
from torch import Tensor

from hpcdl.torch.private import in_backward
from hpcdl.train.layouts.sharded_model.narrow import CustomCollective


class AsyncAllGather(CustomCollective):
    """For `set_custom_all_gather`. `fully_shard` prefetches for backward, but by a blocking call on another stream."""

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        """Start the all-gather, and return its work."""
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
        return gather(output_tensor, input_tensor, group=group, async_op=True)


class Prefetch:
    """On entering a module, starts to gather the block that came after it last time. All ranks run the same ones."""

    def __init__(self, root: Any, blocks: Sequence[Any]) -> None:
        self._successors: dict[Any, Any] = dict(pairwise([root, *blocks]))
        self._previous: Any = None
        self._pending: tuple[Any, Any] | None = None
        """A block, and the handle of its all-gather."""
        for block in blocks:
            block.set_custom_all_gather(AsyncAllGather())
        for module in (root, *blocks):
            module.register_forward_pre_hook(self._prefetch_successor)
        root.register_forward_hook(lambda *_: self._record_entry(None))

    def _prefetch_successor(self, module: Any, _: object) -> None:
        if in_backward():  # a checkpoint runs the block again
            return
        self._record_entry(module)
        if (successor := self._successors.get(module)) not in (None, module):
            self._pending = successor, successor.unshard(async_op=True)

    def _record_entry(self, module: Any) -> None:
        """Record that `module` followed the previous one, and drop a prefetched block if it was the wrong one."""
        if self._previous is not None:
            self._successors[self._previous] = module
        pending, self._previous, self._pending = self._pending, module, None
        if pending and pending[0] is not module:  # its values would be out of date when it is next run
            block, handle = pending
            handle.wait()
            block.reshard()
