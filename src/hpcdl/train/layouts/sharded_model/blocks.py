"""Which submodules of a sharded model are gathered one at a time, and which parameters cannot be sharded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn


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


def blocks_of(model: nn.Module) -> dict[str, nn.Module]:
    """Return the blocks by name. One that shares a parameter with another part of the model is left out.

    They are the outermost modules of the classes that `_no_split_modules` names, else the members of the outermost
    ModuleLists and Sequentials.
    """
    named = [each for module in model.modules() if (each := getattr(module, "_no_split_modules", None)) is not None]
    classes = {name for each in named for name in each}
    found = {*_of_classes(model, classes)}
    if not found and (classes or not named):
        found = {*_members(model, _size(model))}
    uses = _uses(model)
    return {
        name: module
        for name, module in model.named_modules()
        if module in found and _size(module) and all(uses[each] == count for each, count in _uses(module).items())
    }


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


def _of_classes(module: nn.Module, classes: set[str]) -> Iterator[nn.Module]:
    for child in module.children():
        yield from [child] if type(child).__name__ in classes else _of_classes(child, classes)


def _members(module: nn.Module, total: int) -> Iterator[nn.Module]:
    for child in module.children():
        is_member = isinstance(module, nn.ModuleList | nn.Sequential) and type(child).forward is not nn.Module.forward
        # A member that is most of the model, such as an encoder between embeddings and a head, is opened.
        inner = [] if is_member and 2 * _size(child) <= total else [*_members(child, total)]
        yield from inner or [child] * is_member


def _size(module: nn.Module) -> int:
    return sum(each.numel() for each in module.parameters())


def _uses(module: nn.Module) -> Counter[Tensor]:
    return Counter(each for _, each in module.named_parameters(remove_duplicate=False))
