"""--activation-checkpointing and --compile: other ways to run a model's forward pass.

Both replace the `forward` of modules in place. Names, classes and hooks stay as they are, so layouts, checkpoints and
the output see the same model.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import cache, partial
from inspect import Signature, signature
from typing import Any

import torch
from torch import nn

from hpcdl.train.task.blocks import blocks_of
from hpcdl.train.task.recomputation import Recomputation

CHECKPOINT_FUNCTION = "_gradient_checkpointing_func"
"""The attribute by which a module of Transformers runs a function that is to be recomputed."""


def checkpoint_activations(model: nn.Module) -> None:
    """Have each block keep only its inputs, and run again in the backward pass. ValueError if there are no blocks."""
    if getattr(model, "supports_gradient_checkpointing", False):  # Transformers also turns its key-value cache off
        enable: Any = model.gradient_checkpointing_enable
        enable(gradient_checkpointing_kwargs={"use_reentrant": False})
        for name, module in model.named_modules():
            if CHECKPOINT_FUNCTION in vars(module):  # which would restore only torch's random state
                vars(module)[CHECKPOINT_FUNCTION] = Recomputation(module, name)
        return
    if not (blocks := blocks_of(model)):
        raise ValueError(
            "--activation-checkpointing: the model has no blocks to recompute: put its layers into a ModuleList or "
            "Sequential, or name their classes in its _no_split_modules"
        )
    for name, block in blocks.items():
        _Forward.install(block).recomputation = Recomputation(block, name)


def compile_model(model: nn.Module, *, is_divided: bool) -> None:
    """Compile the passes that take gradients: block by block, or as a whole if the blocks are single layers.

    Between blocks, gradients can be sent and shards gathered. A model that `is_divided` has no pass as a whole.
    """
    blocks = [*blocks_of(model).values()]
    if not (is_divided or any(next(block.children(), None) is not None for block in blocks)):
        blocks = []
    for module in blocks or [model]:
        _Forward.install(module).compiles = True


def require_compiler() -> None:
    """Raise ValueError unless torch can compile for the CPU."""
    if not shutil.which(compiler := os.environ.get("CXX", "g++")):
        raise ValueError(f"--compile needs a C++ compiler, but {compiler} is not on PATH: install it, or set CXX")


class _Forward:
    """A module's `forward`. It is copied and pickled with the module, as a closure would not be."""

    def __init__(self, module: nn.Module) -> None:
        self.module, self.own = module, vars(module).get("forward")
        self.recomputation: Recomputation | None = None
        self.compiles = False

    @classmethod
    def install(cls, module: nn.Module) -> _Forward:
        """Return the module's `_Forward`, and install one if it has none."""
        if not isinstance(forward := vars(module).get("forward"), cls):
            forward = vars(module)["forward"] = cls(module)
        return forward

    @property
    def __signature__(self) -> Signature:
        return signature(self.own or self._function(compiled=False))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        trains = torch.is_grad_enabled()  # evaluation would be compiled again, for other shapes and another mode
        function = self._function(compiled=self.compiles and trains)
        if self.recomputation is None:
            return function(*args, **kwargs)
        return self.recomputation(function, *args, **kwargs)

    def _function(self, *, compiled: bool) -> Callable[..., Any]:
        """Return the module's original forward as a bound function, compiled if asked."""
        function, bound = (_call, self.own) if self.own else (type(self.module).forward, self.module)
        return partial(_compiled(function) if compiled else function, bound)


def has_replaced_forward(module: nn.Module) -> bool:
    """Return whether the program has set `forward` on this instance, which hides that of its class."""
    forward = vars(module).get("forward")
    return (forward.own if isinstance(forward, _Forward) else forward) is not None


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


@cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    return torch.compile(function)
