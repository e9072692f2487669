"""Which models and which parameters cannot be sharded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import torch
from torch import nn


def check_shardable(model: nn.Module) -> None:
    """Raise ValueError if `fully_shard` would fail on the model, or lose an update."""
    for name, parameter in model.named_parameters():
        if nn.parameter.is_lazy(parameter) or parameter.is_meta:
            raise ValueError(f"--shard model: {name} has no values yet: initialise it in model()")
        if hasattr(parameter, "to_local"):
            raise ValueError(f"--shard model: {name} is sharded already: pass a plain model")
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and (module.sparse or module.max_norm):
            option = "sparse=True" if module.sparse else "max_norm"
            raise ValueError(
                f"--shard model: {name or 'the model'} has {option}, which needs the whole table on a rank"
            )


def replicated_parameters(model: nn.Module, blocks: Iterable[nn.Module]) -> list[nn.Parameter]:
    """Return the parameters that `fully_shard` cannot take: scalars, integers, and a block's second trainable dtype."""
    groups = [[*block.parameters()] for block in blocks]
    in_blocks = {parameter for group in groups for parameter in group}
    groups.append([parameter for parameter in model.parameters() if parameter not in in_blocks])
    replicated = []
    for group in groups:
        sizes = Counter[torch.dtype]()
        for parameter in group:
            sizes[parameter.dtype] += parameter.numel() * parameter.requires_grad
        for parameter in group:
            has_minority_dtype = parameter.requires_grad and parameter.dtype != sizes.most_common(1)[0][0]
            if has_minority_dtype or not (parameter.ndim and parameter.numel() and parameter.is_floating_point()):
                replicated.append(parameter)
    return replicated
