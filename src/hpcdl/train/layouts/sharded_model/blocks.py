"""Which models and which parameters cannot be sharded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import torch
from torch import nn


def check_shardable(model: nn.Module) -> None:
    """Raise ValueError if `fully_shard` would fail on the model, or lose an update."""
    for name, each in model.named_parameters():
        if nn.parameter.is_lazy(each) or each.is_meta:
            raise ValueError(f"--shard model: {name} has no values yet: initialise it in model()")
        if hasattr(each, "to_local"):
            raise ValueError(f"--shard model: {name} is sharded already: pass a plain model")
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and (module.sparse or module.max_norm):
            option = "sparse=True" if module.sparse else "max_norm"
            raise ValueError(
                f"--shard model: {name or 'the model'} has {option}, which needs the whole table on a rank"
            )


def replicated_in(model: nn.Module, blocks: Iterable[nn.Module]) -> list[nn.Parameter]:
    """Return the parameters that `fully_shard` cannot take: scalars, integers, and a block's second trainable dtype."""
    groups = [[*block.parameters()] for block in blocks]
    in_blocks = {each for group in groups for each in group}
    groups.append([each for each in model.parameters() if each not in in_blocks])
    found = []
    for group in groups:
        sizes = Counter[torch.dtype]()
        for each in group:
            sizes[each.dtype] += each.numel() * each.requires_grad
        for each in group:
            is_odd = each.requires_grad and each.dtype != sizes.most_common(1)[0][0]
            if is_odd or not (each.ndim and each.numel() and each.is_floating_point()):
                found.append(each)
    return found
