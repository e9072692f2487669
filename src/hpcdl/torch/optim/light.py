"""torch's optimisers without its compiler, which the first step would import: 2 to 3 s a process."""

from __future__ import annotations

from inspect import unwrap
from typing import TypeVar, cast

import torch
from torch.optim.optimizer import Optimizer

from hpcdl.compat.imports import old_names
from hpcdl.torch.private import without_compiler

Kind = TypeVar("Kind", bound=Optimizer)


class _WithoutCompiler(Optimizer):
    add_param_group = without_compiler(Optimizer.add_param_group)
    zero_grad = without_compiler(Optimizer.zero_grad)
    state_dict = without_compiler(Optimizer.state_dict)
    load_state_dict = without_compiler(Optimizer.load_state_dict)


def light(kind: type[Kind]) -> type[Kind]:
    """The same optimiser, for who compiles nothing."""
    step = kind.step
    if next(each for each in kind.__mro__ if "step" in vars(each)).__module__.startswith("torch.optim."):
        step = torch.no_grad()(unwrap(step))  # the decorators of any other step are its author's
    return cast("type[Kind]", type(kind.__name__, (kind, _WithoutCompiler), {"step": step}))


__getattr__ = old_names(__name__)
