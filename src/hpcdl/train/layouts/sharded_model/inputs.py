"""Lets a block change its inputs in place. `fully_shard` hands it views of them, for which autograd forbids that."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.torch.checkpoint.lazy import mapped
from hpcdl.torch.private import keeping_version


class _Alias(torch.autograd.Function):
    """The same memory and version counter in a tensor that autograd does not take for a view."""

    generate_vmap_rule = True

    @staticmethod
    def forward(tensor: Tensor) -> Tensor:
        return tensor.detach()

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        ctx.set_materialize_grads(False)

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return gradients[0]


class WritableInputs:
    """Gives a block aliases of its inputs, and then gives the caller's tensors the history of those that it changed.

    Make it before `fully_shard` is applied to the block, and call `enclose` afterwards: its hooks surround torch's.
    """

    def __init__(self, block: nn.Module) -> None:
        self._block = block
        self._originals: list[Tensor] = []
        self._aliases: list[tuple[Tensor, Tensor, Any]] = []
        """Each input, its alias, and the node of the graph that made the alias."""
        block.register_forward_pre_hook(self._alias_inputs, prepend=True, with_kwargs=True)

    def enclose(self) -> None:
        """Add the hooks that run first and last."""
        self._block.register_forward_pre_hook(self._record_inputs, prepend=True, with_kwargs=True)
        self._block.register_forward_hook(self._write_back, always_call=True)

    def _record_inputs(self, _: nn.Module, args: Any, kwargs: Any) -> None:
        self._originals = []
        mapped((args, kwargs), lambda value: self._originals.append(value) if _is_tracked(value) else None)

    def _alias_inputs(self, _: nn.Module, args: Any, kwargs: Any) -> Any:
        """Replace each view that `fully_shard` has made of an input by an alias that may be changed in place."""
        originals, self._originals = iter(self._originals), []

        def aliased(value: Any) -> Any:
            if not _is_tracked(value) or (original := next(originals)) is value:
                return value
            for known, alias, _ in self._aliases:
                if known is original:
                    return alias
            alias = _Alias.apply(value)
            self._aliases.append((original, alias, alias.grad_fn))
            return alias

        return mapped((args, kwargs), aliased)

    def _write_back(self, _: nn.Module, args: Any, output: Any) -> Any:
        """Copy each changed alias to the caller's tensor, and remove the aliases from the output."""
        aliases, self._aliases = self._aliases, []
        for original, alias, node in aliases:
            if is_changed := alias.grad_fn is not node:
                with keeping_version(original):  # its values are the same already, and backward may need them
                    original.copy_(alias)
            output = _replace_alias(output, alias, original if is_changed else None)
        return output


def _is_tracked(value: Any) -> bool:
    return type(value) in (Tensor, nn.Parameter) and value.requires_grad and torch.is_grad_enabled()


def _replace_alias(output: Any, alias: Tensor, original: Tensor | None) -> Any:
    """Replace an alias in the output by `original`, or by a copy if that is None.

    An unchanged input is copied because its gradient must pass the hook that gathers the parameters.
    """

    def replace(value: Any) -> Any:
        if value is not alias:
            return value
        return alias.clone() if original is None else original

    return mapped(output, replace)
