"""Which layers stay in evaluation mode while a model trains, such as a frozen batch norm."""

from __future__ import annotations

from collections.abc import Iterator

from torch import nn

from hpcdl.utils.listing import join_first_few
from hpcdl.utils.logs import logger


def frozen_modules(model: nn.Module, notes: bool = True) -> list[nn.Module]:
    """Return the modules that the task has put in evaluation mode on purpose, and with `notes` say so.

    That is a single layer or a part without trainable parameters, in a model that is in training mode. Other parts are
    likely to be as a loader left them: `from_pretrained` returns models in evaluation mode.
    """
    frozen: dict[str, nn.Module] = {}
    switched: list[str] = []
    if model.training:
        for name, part in _in_evaluation_mode(model, ""):
            is_frozen = not any(parameter.requires_grad for parameter in part.parameters())
            if hasattr(model, "peft_config") or (hasattr(part, "from_pretrained") and not is_frozen):
                continue
            if is_frozen or not [*part.children()]:
                frozen[name] = part
            else:
                switched.append(name)
    if notes and frozen:
        logger.info("in evaluation mode while training, as the task has set it: %s", join_first_few([*frozen], 3))
    if notes and switched:
        logger.info(
            "switched to training mode: %s. To prevent that, call eval() on single layers or on a frozen part",
            join_first_few(switched, 3),
        )
    return [module for part in frozen.values() for module in part.modules() if not module.training]


def _in_evaluation_mode(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    """Yield the outermost parts that are in evaluation mode."""
    for name, child in module.named_children():
        if child.training:
            yield from _in_evaluation_mode(child, f"{prefix}{name}.")
        else:
            yield prefix + name, child
