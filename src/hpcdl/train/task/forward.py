"""--activation-checkpointing and --compile: other ways to run a model's forward pass.

Both replace the `forward` of modules in place. Names, classes and hooks stay as they are, so layouts, checkpoints and
the output see the same model.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from functools import cache, partial
from inspect import Signature, signature
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from hpcdl.logs import logger
from hpcdl.torch.random_states import keeping_random_states
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.data.randomness import find_generators, preserving_generators
from hpcdl.train.task.blocks import blocks_of
from hpcdl.train.task.checks import without_compile
from hpcdl.train.task.recomputation import Recomputation, Trial
from hpcdl.train.task.snapshot import Snapshot
from hpcdl.train.task.training_mode import frozen_modules
from hpcdl.train.task.variables import Usage

if TYPE_CHECKING:
    from hpcdl.train.data import Batches
    from hpcdl.train.ranks.group import Group
    from hpcdl.train.task.definition import Task

CHECKPOINT_FUNCTION = "_gradient_checkpointing_func"
"""The attribute by which a module of Transformers runs a function that is to be recomputed."""
Attempt = Callable[[nn.Module], Exception | None]
"""Runs the loss on a model, and returns its error."""


def checkpoint_activations(model: nn.Module, loss: Callable[..., Any] | None = None) -> None:
    """Have each block keep only its inputs, and run again in the backward pass. ValueError if there are no blocks."""
    model_names = Usage(model, loss).names
    if getattr(model, "supports_gradient_checkpointing", False):  # Transformers also turns its key-value cache off
        enable: Any = model.gradient_checkpointing_enable
        enable(gradient_checkpointing_kwargs={"use_reentrant": False})
        for name, module in model.named_modules():
            if CHECKPOINT_FUNCTION in vars(module):  # which would restore only torch's random state
                vars(module)[CHECKPOINT_FUNCTION] = Recomputation(module, name, model_names)
        return
    if not (blocks := blocks_of(model)):
        raise ValueError(
            "--activation-checkpointing: the model has no blocks to recompute: put its layers into a ModuleList or "
            "Sequential, or name their classes in its _no_split_modules"
        )
    for name, block in blocks.items():
        _Forward.install(block).recomputation = Recomputation(block, name, model_names)


def check_recomputation(
    task: Task, model: nn.Module, batches: Batches, group: Group, run: Callable[[Attempt], object] | None = None
) -> None:
    """Try the blocks on a few samples, and raise ConfigError if one cannot be recomputed (a collective call).

    The layout of a divided model passes `run`, which calls its argument with something that runs the whole model.
    A block that the samples do not reach is tried in its first training pass.
    """
    modules = [*model.modules()]
    if any(group.gather(any(map(nn.parameter.is_lazy, model.parameters())))):
        return
    needs_gradients = any(
        CHECKPOINT_FUNCTION in vars(module) for module in modules
    )  # or Transformers would not call it

    def attempt(full_model: nn.Module) -> Exception | None:
        try:
            with torch.set_grad_enabled(needs_gradients):
                task.loss(full_model, deepcopy(batches.probes[0].full_batch[1]))
        except Exception as error:  # the loss may need gradients or a certain batch size
            logger.debug("recomputation could not be tried before training: %s", error)
            return error
        return None

    generators = find_generators(task.loss, *(type(module).forward for module in modules))
    with (
        without_compile(),
        keeping_random_states(),
        preserving_generators(generators),
        _trial_mode(model, task.loss) as trial,
    ):
        if run:
            run(attempt)
        else:
            attempt(model)
    if problem := next(filter(None, group.gather(str(trial.errors[0]) if trial.errors else None)), None):
        raise ConfigError(problem)


@contextmanager
def _trial_mode(model: nn.Module, loss: Callable[..., Any]) -> Iterator[Trial]:
    """Inside, the model is in training mode and its blocks are tried. Afterwards its state is as before."""
    modules = [*model.modules()]
    frozen = {*frozen_modules(model, notes=False)}
    recomputations = (
        vars(module).get(CHECKPOINT_FUNCTION) or getattr(vars(module).get("forward"), "recomputation", None)
        for module in modules
    )
    blocks = [block for block in recomputations if isinstance(block, Recomputation)]
    trial = Trial()
    usage = Usage(model, loss)
    before = Snapshot(model, (loss,), usage.variables(usage.names), on_host=True)
    for module in modules:
        module.training = module not in frozen
    for block in blocks:
        block.trial = trial
    try:
        yield trial
        for block, snapshot in trial.passes:
            block.note_inputs(snapshot)
    finally:
        for block in blocks:
            block.trial = None
        before.restore()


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
        return self.recomputation.run(function, self._function(compiled=False), args, kwargs)

    def _function(self, *, compiled: bool) -> Callable[..., Any]:
        """Return the module's original forward as a bound function, compiled if asked."""
        function, bound = (_call, self.own) if self.own else (type(self.module).forward, self.module)
        return partial(_compiled(function) if compiled else function, bound)


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


@cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    return torch.compile(function)
