"""Makes a strategy call the methods that a subclass of `Trainer` overrides."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.torch.learner import Learner
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.progress import StepResult
from hpcdl.train.strategies.base import State
from hpcdl.train.task.loss import Loss

SAME_ARGUMENTS = {
    "optimizer_of": "make_optimizer",
    "updates": "steps_in",
    "settle": "settle",
    "judged": "consensus",
    "summed": "summed",
    "figures": "figures",
    "evaluate": "evaluate",
    "spread": "spread",
    "first_not_finite": "first_not_finite",
    "besides": "step_notes",
    "outcome": "outcome",
    "restore": "load_state",
}
"""The trainer's methods, with the strategy's that take the same arguments."""


def is_overridden(trainer: object, base: type, name: str) -> bool:
    """Return whether the trainer's class has another attribute of this name than the base class."""
    return getattr(type(trainer), name) is not getattr(base, name)


def connect(trainer: Any, base: type) -> None:
    """Replace methods of the trainer's strategy by calls of the trainer's."""
    others: dict[str, tuple[str, Callable[..., Any]]] = {
        "wrap": ("setup", partial(_setup, trainer)),
        "begin": ("begin_epoch", lambda epoch: trainer.begin()),
        "shares": ("steps", partial(_steps_of_shares, trainer)),
        "backward": ("backward", partial(_backward, trainer)),
        "parts": ("stateful", lambda: trainer.parts),
        "common": ("state", lambda: State(trainer.common(), trainer.own())),
        "own": ("state", lambda: State(trainer.common(), trainer.own())),
    }
    every = {own: (theirs, getattr(trainer, own)) for own, theirs in SAME_ARGUMENTS.items()} | others
    methods = dict(each for own, each in every.items() if is_overridden(trainer, base, own))
    methods |= {"make_learner": partial(_learner, trainer), "settings": lambda common: trainer.settings}
    methods["report"] = trainer.told
    if "backward" in methods:  # which knows samples, not targets
        methods["make_loss"] = lambda: Loss(trainer.strategy.task.loss, returns_count=False)
    if not trainer.task.train.is_stream:
        methods["step"] = partial(_step, trainer)
    elif theirs := [name for name in ("step", "shares", "pieces", "backward") if is_overridden(trainer, base, name)]:
        raise ValueError(f"{type(trainer).__name__}.{theirs[0]} takes indices, but the data is a stream")
    vars(trainer.strategy).update(methods, facade=type(trainer))


def _setup(trainer: Any, make_model: Callable[[], nn.Module], device: object) -> nn.Module:
    strategy = trainer.strategy
    wrappers = list[nn.Module]()
    default = trainer._default

    def noted(name: str, *arguments: Any) -> Any:
        wrappers.append(default(name, *arguments))
        return wrappers[-1]

    trainer._default = noted
    try:
        module: nn.Module = trainer.wrap(make_model())
    finally:
        del trainer._default
    if not any(module is each for each in wrappers):  # a wrapper of its own, through which the task must call the model
        strategy.model = module
    return module


def _learner(trainer: Any, optimizer: torch.optim.Optimizer) -> Learner:
    """Make the trainer the learner, so that an override of `update` is called."""
    vars(trainer).update(vars(trainer._default("make_learner", optimizer)))
    learner: Learner = trainer
    return learner


def _step(trainer: Any, batch: GlobalBatch, local_indices: Any = None, total: int | None = None) -> StepResult:
    batch_indices = trainer._indices_of(batch)
    trainer._batch, trainer._result = (batch_indices, batch), None
    try:
        trainer.step(
            batch_indices if local_indices is None else local_indices, batch.samples if total is None else total
        )
    finally:
        trainer._batch = None
    result: StepResult = trainer._result or StepResult(batch.samples)
    result.ends_epoch, result.is_sync_point = batch.ends_epoch, trainer.met
    return result


def _steps_of_shares(trainer: Any) -> Iterator[StepResult]:
    while True:
        trainer.begin()
        batches = trainer.strategy.batches
        shares = islice(trainer.shares(), trainer.steps - trainer.updates(len(trainer.epochs)), None)
        following = next(shares, None)
        while following is not None:
            (mine, total), following = following, next(shares, None)
            yield _step(trainer, replace(next(batches), ends_epoch=following is None), mine, total)


def _backward(
    trainer: Any, micro: MicroBatch, samples: int, before: Callable[[Tensor, float], Tensor] | None = None
) -> tuple[Any, float]:
    if before:
        before(torch.zeros((), requires_grad=True), micro.samples)
    return trainer.backward(micro.indices, micro.samples / samples), micro.samples
