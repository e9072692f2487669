"""--activation-checkpointing and --compile: other ways to run a model's forward pass.

Both replace the `forward` of modules in place. Names, classes and hooks stay as they are, so layouts, checkpoints and
the output see the same model.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from copy import deepcopy
from functools import cache, partial
from inspect import Signature, signature
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpcdl.logs import logger
from hpcdl.torch.random_states import keeping_random_states
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.data.randomness import own_generators, preserved
from hpcdl.train.task.blocks import blocks_of
from hpcdl.train.task.checks import eagerly
from hpcdl.train.task.recomputation import RecomputationError, recomputed, try_block
from hpcdl.train.task.snapshot import Snapshot
from hpcdl.train.task.training_mode import frozen_modules

if TYPE_CHECKING:
    from hpcdl.train.data import Batches
    from hpcdl.train.ranks.group import Group
    from hpcdl.train.task.definition import Task

HOOK = "_gradient_checkpointing_func"
"""The attribute by which a module of Transformers runs a function that is to be recomputed."""


def checkpoint_activations(model: nn.Module) -> None:
    """Have each block keep only its inputs, and run again in the backward pass. ValueError if there are no blocks."""
    if getattr(model, "supports_gradient_checkpointing", False):  # Transformers also turns its key-value cache off
        enable: Any = model.gradient_checkpointing_enable
        enable(gradient_checkpointing_kwargs={"use_reentrant": False})
        for name, module in model.named_modules():
            if HOOK in vars(module):  # which would restore only torch's random state
                vars(module)[HOOK] = _Recomputation(module, name)
        return
    if not (blocks := blocks_of(model)):
        raise ValueError(
            "--activation-checkpointing: the model has no blocks to recompute: put its layers into a ModuleList or "
            "Sequential, or name their classes in its _no_split_modules"
        )
    for name, block in blocks.items():
        _Forward.of(block).recomputation = _Recomputation(block, name)


def check_recomputation(task: Task, model: nn.Module, batches: Batches, group: Group) -> None:
    """Try the blocks on a few samples, and raise ConfigError if one cannot be recomputed (a collective call).

    A block that this does not reach is tried in its first training pass.
    """
    problem, modules = None, [*model.modules()]
    found = (vars(each).get(HOOK) or getattr(vars(each).get("forward"), "recomputation", None) for each in modules)
    blocks = [each for each in found if isinstance(each, _Recomputation)]
    if blocks and not any(map(nn.parameter.is_lazy, model.parameters())):
        generators = own_generators(task.loss, *(type(each).forward for each in modules))
        frozen = {*frozen_modules(model, notes=False)}
        needs_gradients = any(HOOK in vars(each) for each in modules)  # or Transformers would not call it
        with eagerly(), keeping_random_states(), preserved(generators), torch.set_grad_enabled(needs_gradients):
            try:
                with Snapshot(model, (task.loss,)).rewound():
                    for module in modules:
                        module.training = module not in frozen
                    for each in blocks:
                        each.is_on_trial = True
                    task.loss(model, deepcopy(batches.probes[0].whole[1]))
            except RecomputationError as error:
                problem = str(error)
            except Exception as error:  # the loss may need gradients or a certain batch size
                logger.debug("recomputation could not be tried before training: %s", error)
            finally:
                for each in blocks:
                    each.is_on_trial = False
    if problem := next(filter(None, group.gather(problem)), None):
        raise ConfigError(problem)


def compile_model(model: nn.Module, *, is_divided: bool) -> None:
    """Compile the passes that take gradients: block by block, or as a whole if the blocks are single layers.

    Between blocks, gradients can be sent and shards gathered. A model that `is_divided` has no pass as a whole.
    """
    blocks = [*blocks_of(model).values()]
    if not (is_divided or any(next(each.children(), None) is not None for each in blocks)):
        blocks = []
    for module in blocks or [model]:
        _Forward.of(module).compiles = True


def require_compiler() -> None:
    """Raise ValueError unless torch can compile for the CPU."""
    if not shutil.which(compiler := os.environ.get("CXX", "g++")):
        raise ValueError(f"--compile needs a C++ compiler, but {compiler} is not on PATH: install it, or set CXX")


class _Recomputation:
    """Runs a block's passes so that backward repeats them, after one trial."""

    def __init__(self, block: nn.Module, name: str) -> None:
        self.block, self.name = block, name
        self.is_on_trial = self.is_tried = False

    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return self.run(function, function, args, kwargs)

    def run(self, function: Callable[..., Any], uncompiled: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Return the function's result."""
        trains = torch.is_grad_enabled() and not self.is_on_trial
        if not self.is_tried and (trains or self.is_on_trial):
            with eagerly():
                try_block(self.name, self.block, uncompiled, args, kwargs)
            self.is_tried = True
        if trains:
            return recomputed(self.name, self.block, function, args, kwargs)
        with torch.no_grad():
            return uncompiled(*args, **kwargs)


class _Forward:
    """A module's `forward`. It is copied and pickled with the module, as a closure would not be."""

    def __init__(self, module: nn.Module) -> None:
        self.module, self.own = module, vars(module).get("forward")
        self.recomputation: _Recomputation | None = None
        self.compiles = False

    @classmethod
    def of(cls, module: nn.Module) -> _Forward:
        """Return the module's, which is installed if it has none."""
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
        return self.recomputation.run(function, self._function(compiled=False), args, kwargs)

    def _function(self, *, compiled: bool) -> Callable[..., Any]:
        plain, first = (_call, self.own) if self.own else (type(self.module).forward, self.module)
        return partial(_compiled(plain) if compiled else plain, first)


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


@cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    return torch.compile(function)
