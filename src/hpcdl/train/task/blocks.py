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
    declared = [
        class_names
        for module in model.modules()
        if (class_names := getattr(module, "_no_split_modules", None)) is not None
    ]
    classes = {name for class_names in declared for name in class_names}
    blocks = {*_modules_of_classes(model, classes)}
    if not blocks and (classes or not declared):
        blocks = {*_container_members(model, _parameter_count(model))}
    use_counts = _parameter_uses(model)

    def is_separable(module: nn.Module) -> bool:
        """Return whether the module has parameters, and shares none with the rest of the model."""
        uses = _parameter_uses(module).items()
        return bool(_parameter_count(module)) and all(use_counts[parameter] == count for parameter, count in uses)

    return {name: module for name, module in model.named_modules() if module in blocks and is_separable(module)}


def _modules_of_classes(module: nn.Module, classes: set[str]) -> Iterator[nn.Module]:
    for child in module.children():
        yield from [child] if type(child).__name__ in classes else _modules_of_classes(child, classes)


def _container_members(module: nn.Module, model_size: int) -> Iterator[nn.Module]:
    """Yield the members of the outermost ModuleLists and Sequentials."""
    for child in module.children():
        is_member = isinstance(module, nn.ModuleList | nn.Sequential) and type(child).forward is not nn.Module.forward
        # A member that is most of the model, such as an encoder between embeddings and a head, is divided further.
        is_block = is_member and 2 * _parameter_count(child) <= model_size
        inner = [] if is_block else [*_container_members(child, model_size)]
        if inner:
            yield from inner
        elif is_member:
            yield child


def _parameter_count(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def _parameter_uses(module: nn.Module) -> Counter[Tensor]:
    return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))
