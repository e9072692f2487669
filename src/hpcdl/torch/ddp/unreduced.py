"""Guards against parameter updates with gradients that have not been reduced, which let the ranks drift apart."""

from __future__ import annotations

import weakref
from functools import partial
from math import inf
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcdl.logs import warn
from hpcdl.torch.checksums import checksum
from hpcdl.torch.ddp.core import BucketReducer
from hpcdl.torch.ddp.step_hook import listen
from hpcdl.torch.private import at_the_end_of_backward

SYNCHRONIZE = (
    "call optimizer.synchronize() after each backward pass whose gradients are used, or wrap the model in "
    "DistributedDataParallel instead"
)
MOST_UPDATES = 2
"""After this many updates of a parameter without a reduction there is a warning. One may be a loaded checkpoint."""


class UpdateWatch:
    """Warns once if backward passes, updates and cleared gradients alternate, but a DistributedOptimizer never reduces.

    It looks at one parameter per pass, and only once there are more passes than the last step had. Values are compared,
    since fused optimisers and writes through `.data` leave the version counters alone.
    """

    def __init__(self, parameters: int, *, is_on: bool) -> None:
        self.gradients = 0
        """How many have arrived since the last step."""
        self._gradients_per_step: float = parameters if is_on else inf
        self.limit = self._gradients_per_step
        """The caller calls `check` when `gradients` exceeds this."""
        self._has_stepped = False
        self._observations: dict[int, tuple[int, int, int]] = {}
        """By the id of a parameter: its checksum, the reductions of it so far, and the updates since the last one."""

    def restart(self) -> None:
        """Note a step or a reduction."""
        if self.gradients and self._gradients_per_step != inf:
            self._gradients_per_step = self.gradients
        self.gradients = 0
        self.limit = self._gradients_per_step
        self._has_stepped = True
        self._observations = {}

    def check(self, name: str, parameter: Tensor, *, per_pass: int, reductions: int) -> None:
        """Look at a parameter that is about to get a gradient. `reductions` counts those of other reducers too."""
        self.limit = self.gradients + per_pass - 1
        gradient = parameter.grad
        if gradient is not None and (gradient.is_sparse or gradient.any()):
            return  # it accumulates
        value = int(checksum(parameter))
        old_value, reductions_before, updates = self._observations.get(id(parameter), (value, reductions, 0))
        updates = updates + (value != old_value) if reductions == reductions_before else 0
        self._observations[id(parameter)] = value, reductions, updates
        if updates and self._has_stepped:
            listen(self)
        if updates >= MOST_UPDATES:
            self.limit = self._gradients_per_step = inf
            warn(
                f"{name} has changed {updates} times between backward passes without a step() of its "
                "DistributedOptimizer, so the gradients of those passes were not reduced. That is right if these are "
                "local steps and a step() follows, as in Reptile. If none follows, the ranks' models drift apart: "
                f"{SYNCHRONIZE}"
            )

    def before_update(self, _: Optimizer) -> None:
        """Another optimiser steps. As ours has worked before, that is a phase of local training, and no fault."""
        self._observations = {}


def refuse_steps_in_this_pass(reducer: BucketReducer) -> None:
    """Until the running backward pass ends, make an optimiser raise that steps the reducer's parameters within it."""
    handle = register_optimizer_step_pre_hook(partial(_refuse_step, weakref.ref(reducer)))
    # Only autograd holds the callback, so the hook goes even if the pass raises.
    callback = partial(handle.remove)
    at_the_end_of_backward(callback)
    weakref.finalize(callback, handle.remove)


def _refuse_step(reference: weakref.ref[BucketReducer], optimizer: Optimizer, *_: Any) -> None:
    reducer = reference()
    if reducer is None or not reducer.is_reducing() or hasattr(optimizer, "synchronize"):
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if (index := reducer.index_of.get(id(parameter))) is not None:
                name = reducer.reduced_parameters[index][0]
                raise RuntimeError(
                    f"DistributedDataParallel does not support an optimiser in backward: {type(optimizer).__name__} "
                    f"would update {name} with this rank's gradient, which is reduced only when "
                    "backward ends. Call step() after backward, or make each optimiser a DistributedOptimizer in "
                    "place of the wrapper"
                )
