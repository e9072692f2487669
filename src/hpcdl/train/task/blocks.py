"""The blocks of a model: the parts that are sharded, recomputed or compiled one at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from torch import Tensor, nn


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
