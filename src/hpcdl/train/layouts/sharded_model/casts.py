"""Autocast's 16-bit copies of a block's weights are made again in the backward pass, instead of being kept until then.

Autograd would keep those of all blocks, which is the whole model on every rank.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hpcdl.torch.private import version

PREFIX_ELEMENTS = 64
"""This many elements are compared first, which rules out most tensors that are no weight."""


class _Cast(NamedTuple):
    """A view of a weight's copy in another type."""

    weight: Tensor
    dtype: torch.dtype
    view: tuple[torch.Size, tuple[int, ...], int]

    def tensor(self) -> Tensor:
        if not self.weight.untyped_storage().nbytes():
            raise RuntimeError("with --shard model the backward pass must enter each block through its output")
        return self.weight.detach().to(self.dtype).as_strided(*self.view)


class _KeptTensor(NamedTuple):
    """A saved tensor that is no cast of a weight. Under a hook, autograd does not check its version itself."""

    values: Tensor
    version: int

    def tensor(self) -> Tensor:
        if version(self.values) != self.version:
            raise RuntimeError(
                f"a tensor of shape {tuple(self.values.shape)} that is needed for gradient computation has been "
                "modified by an inplace operation"
            )
        return self.values


class Casts:
    """Tracks the gathered weights of the running block, so that autograd need not save their casts."""

    def __init__(self) -> None:
        self._weights: list[Tensor] = []

    def watch(self, block: nn.Module) -> None:
        """Hook a block that is under `fully_shard` already."""
        block.register_forward_pre_hook(lambda module, _: self._weights.extend(module.parameters()))
        block.register_forward_hook(lambda *_: self._weights.clear(), prepend=True, always_call=True)

    def dropped(self, dtype: torch.dtype) -> AbstractContextManager[None]:
        """Return the context of a forward pass that does not save casts to `dtype`. Inner hooks take precedence."""
        return torch.autograd.graph.saved_tensors_hooks(partial(self._pack, dtype), lambda saved: saved.tensor())

    def _pack(self, dtype: torch.dtype, tensor: Tensor) -> _Cast | _KeptTensor:
        """Return what autograd saves for a tensor: a reference to the weight if it is a cast of one, else itself."""
        tensor = tensor.detach()
        if tensor.dtype == dtype and type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested:
            # By value: the copy of a frozen weight has no node in the graph that would name it.
            count = tensor.untyped_storage().nbytes() // dtype.itemsize
            for weight in self._weights:
                if weight.numel() == count and _is_cast(tensor.as_strided([count], [1], 0), weight.detach()):
                    return _Cast(weight, dtype, (tensor.shape, tensor.stride(), int(tensor.storage_offset())))
        return _KeptTensor(tensor, version(tensor))


def _is_cast(flat: Tensor, weight: Tensor) -> bool:
    """Whether `flat` has the values of `weight`, converted to another dtype."""
    if weight.dtype == flat.dtype or weight.device != flat.device or not weight.is_contiguous():
        return False
    return all(flat[part].equal(weight.view(-1)[part].to(flat.dtype)) for part in (slice(PREFIX_ELEMENTS), slice(None)))
