"""Builds the learning rate scheduler that a recipe or a task asks for. Each is stepped after every optimiser step.

`steps_before` converts a time in epochs to a number of steps. It is None for a stream of unknown length.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from inspect import signature
from typing import Any

from torch.optim import lr_scheduler
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import Optimizer

from hpcdl.torch.optim.growth import BatchGrowth
from hpcdl.torch.optim.schedules import GradualWarmup
from hpcdl.train.config.fields import ConfigError, flag
from hpcdl.train.config.recipe import CYCLE_EPOCHS, LOW_MOMENTUM, LOWEST, Recipe, default_milestones, momentum_of

StepsBefore = Callable[[float], int]
POWER = 2
"""The exponent of the polynomial decay (You et al. 2017, arXiv 1708.03888, section 5)."""
RISE_FRACTION = 0.45
"""The fraction of 1cycle's steps in which the learning rate rises; it falls in as many, and the rest is the tail."""
UNKNOWN_LENGTH = "the stream's length is unknown"


def make_scheduler(
    recipe: Recipe,
    optimizer: Optimizer,
    steps_before: StepsBefore | None,
    growth: BatchGrowth,
    task_scheduler: Callable[..., Any] | None = None,
) -> LRScheduler | None:
    """Return the task's scheduler or the recipe's, inside the warm-up; None if the learning rate is constant."""
    if recipe.epoch_limit:
        recipe = replace(recipe, epochs=recipe.epoch_limit)  # validates the other options against a default too
    total = recipe.total_steps(steps_before)
    warmup = recipe.warmup_steps
    if recipe.warmup_epochs:
        warmup = _require_known_length(steps_before, "--warmup-epochs", "--warmup-steps")(recipe.warmup_epochs)
    if total is not None and warmup > total:
        name = flag("warmup_epochs" if recipe.warmup_epochs else "warmup_steps")
        raise ConfigError(f"{name} must not be longer than the run ({total} steps), got {warmup} steps")
    warms_up = bool(recipe.warmup_epochs or warmup)
    if (warms_up or recipe.schedule != "constant") and any(group.get("lr") is None for group in optimizer.param_groups):
        option = f"--schedule {recipe.schedule}" if recipe.schedule != "constant" else "a warm-up"
        raise ConfigError(f"{option} requires a learning rate, but that of {type(optimizer).__name__} is None")
    scheduler: LRScheduler | None
    if task_scheduler and recipe.schedule == "constant":
        scheduler = _adapt_task_scheduler(
            task_scheduler(optimizer, total, steps_before(1) if steps_before else None), steps_before
        )
        if warms_up and isinstance(scheduler, OnPlateau):
            raise ConfigError("--warmup-steps and --warmup-epochs cannot be combined with the task's ReduceLROnPlateau")
    elif recipe.schedule == "constant":
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda _: 1.0) if warms_up else None
    else:
        scheduler = _recipe_scheduler(recipe, optimizer, steps_before, growth, warmup)
    if scheduler is None or not warms_up:
        return scheduler
    start_factor = min(1.0, recipe.base_batch / growth.first) if recipe.base_batch else None
    # Counted in steps it starts at 0, as Transformers' warm-up does.
    return GradualWarmup(
        scheduler, warmup, start_factor=0.0 if start_factor is None and recipe.warmup_steps else start_factor
    )


def after_evaluation(scheduler: object, metrics: Mapping[str, float]) -> None:
    """Give the metrics of an evaluation to a scheduler that watches one; other schedulers and None ignore them."""
    if isinstance(scheduler, OnPlateau):
        scheduler.observe(metrics)


def _require_known_length(steps_before: StepsBefore | None, option: str, alternative: str) -> StepsBefore:
    """Return `steps_before`. If it is None, raise a ConfigError that suggests `alternative` for `option`."""
    if steps_before is None:
        raise ConfigError(f"{option} counts epochs, but {UNKNOWN_LENGTH}: use {alternative}")
    return steps_before


# ---- the recipe's schedules ------------------------------------------------------------------------------------------


def _recipe_scheduler(
    recipe: Recipe, optimizer: Optimizer, steps_before: StepsBefore | None, growth: BatchGrowth, warmup: int
) -> LRScheduler:
    """Return torch's scheduler for the recipe's schedule, without the warm-up."""
    rates = [group["lr"] for group in optimizer.param_groups]
    if recipe.schedule == "step" and recipe.falls and (steps_before or recipe.milestones):
        to_steps = _require_known_length(steps_before, "--milestones", "--max-steps and the default milestones")
        steps = [*map(to_steps, recipe.falls)]
        if not growth.milestones:
            return lr_scheduler.MultiStepLR(optimizer, steps, gamma=recipe.gamma or LOWEST)
        # Where the batch grows instead, the learning rate falls only as far as the batch may not grow.
        epochs = [0, *recipe.falls]
        return lr_scheduler.LambdaLR(
            optimizer, lambda step: growth.rate(epochs[sum(milestone <= step for milestone in steps)])
        )
    if recipe.min_lr and recipe.min_lr > rates[0]:
        raise ConfigError(f"--min-lr must be at most the learning rate ({rates[0]:g}), got {recipe.min_lr:g}")
    min_fraction = (recipe.min_lr or LOWEST * rates[0]) / rates[0] if rates[0] else LOWEST
    if recipe.schedule == "cyclic":
        cycle = _require_known_length(steps_before, "--schedule cyclic", "another schedule")(
            recipe.cycle_epochs or CYCLE_EPOCHS
        )
        min_rates = [min_fraction * rate for rate in rates]
        momentum_options = _cycle_momentum_options(recipe, optimizer)
        return lr_scheduler.CyclicLR(
            optimizer, min_rates, rates, step_size_up=max(1, round(cycle / 2)), **momentum_options
        )
    if (total := recipe.total_steps(steps_before)) is None:
        raise ConfigError(f"--schedule {recipe.schedule} requires --max-steps, as {UNKNOWN_LENGTH}")
    if recipe.schedule == "step":
        return lr_scheduler.MultiStepLR(optimizer, default_milestones(total), gamma=recipe.gamma or LOWEST)
    length = max(1, total - warmup)  # a linear decay starts when the warm-up ends
    curves: dict[str, Callable[[int], float]] = {
        "linear": lambda step: min(1.0, max(0.0, (total - step) / length)),
        "cosine": lambda step: (1 + math.cos(math.pi * min(1.0, step / total))) / 2,
        "polynomial": lambda step: max(0.0, 1 - step / total) ** POWER,
    }
    if recipe.min_lr and (curve := curves.get(recipe.schedule)):  # each group ends at the same fraction of its rate
        return lr_scheduler.LambdaLR(optimizer, lambda step: min_fraction + (1 - min_fraction) * curve(step))
    if recipe.schedule == "linear":
        return lr_scheduler.LambdaLR(optimizer, curves["linear"])
    if recipe.schedule == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, total)
    if recipe.schedule == "polynomial":
        return lr_scheduler.PolynomialLR(optimizer, total, power=POWER)
    return lr_scheduler.OneCycleLR(
        optimizer,
        rates,
        total_steps=total,
        pct_start=RISE_FRACTION,
        anneal_strategy="linear",
        three_phase=True,
        div_factor=1 / min_fraction,
        final_div_factor=100,
        **_cycle_momentum_options(recipe, optimizer),
    )


def _cycle_momentum_options(recipe: Recipe, optimizer: Optimizer) -> dict[str, Any]:
    """Return the momentum arguments of a cyclic scheduler. It is highest where the learning rate is lowest."""
    if not (highest := momentum_of(optimizer)):
        return {"cycle_momentum": False}
    if not {"momentum", "betas"} & optimizer.defaults.keys():
        if recipe.low_momentum is not None:
            raise ConfigError("--low-momentum cannot be combined with optimisers that have different kinds of momentum")
        return {"cycle_momentum": False}
    low = min(LOW_MOMENTUM, highest) if recipe.low_momentum is None else recipe.low_momentum
    if low > highest:
        raise ConfigError(f"--low-momentum must be at most the momentum ({highest:g}), got {low:g}")
    return {"base_momentum": low, "max_momentum": highest}


# ---- the task's scheduler --------------------------------------------------------------------------------------------


def _adapt_task_scheduler(returned: Any, steps_before: StepsBefore | None) -> LRScheduler | None:
    """Interpret what a task's scheduler() returned: a scheduler, None, or a dict with its interval or metric."""
    if returned is None:
        return None
    settings = dict(returned) if isinstance(returned, Mapping) else {"scheduler": returned}
    scheduler: Any = settings.pop("scheduler", None)
    if not all(hasattr(scheduler, name) for name in ("optimizer", "step", "state_dict", "load_state_dict")):
        raise ConfigError(
            'the task\'s scheduler() must return a torch scheduler, or a dict with one under "scheduler", got a '
            f"{type(scheduler).__name__}"
        )
    allowed = "monitor" if isinstance(scheduler, ReduceLROnPlateau) else "interval"
    if unknown := [repr(key) for key in settings if key != allowed]:
        raise ConfigError(
            f"the task's scheduler() may return {allowed!r} with a {type(scheduler).__name__}, got {', '.join(unknown)}"
        )
    if isinstance(scheduler, ReduceLROnPlateau):
        return OnPlateau(scheduler, settings.get("monitor", "accuracy" if scheduler.mode == "max" else "test_loss"))
    if (interval := settings.get("interval", "step")) not in ("step", "epoch"):
        raise ConfigError(f"the interval of the task's scheduler() must be 'step' or 'epoch', got {interval!r}")
    needs_count = interval == "epoch" and not hasattr(scheduler, "last_epoch")
    if needs_count or not _steps_without_arguments(scheduler):
        raise ConfigError(
            "return one of torch's schedulers from scheduler(), such as CosineAnnealingLR or LambdaLR, or use "
            f"--schedule: hpcdl calls step() without arguments, and a {type(scheduler).__name__} does not count its "
            "steps itself in last_epoch"
        )
    if interval == "epoch":
        return EveryEpoch(
            scheduler, _require_known_length(steps_before, "the task's scheduler()", "the interval 'step'")
        )
    result: LRScheduler = scheduler
    return result


def _steps_without_arguments(scheduler: Any) -> bool:
    try:
        signature(scheduler.step).bind()
    except TypeError:  # timm's schedulers take the epoch
        return False
    return True


class _Wrapper(LRScheduler):
    """Counts steps, and leaves it to a subclass when the scheduler inside is stepped."""

    # Without the constructor of LRScheduler, which would take a first step.
    def __init__(self, scheduler: Any) -> None:
        self.optimizer, self.scheduler, self.last_epoch = scheduler.optimizer, scheduler, 0

    def step(self, epoch: int | None = None) -> None:
        self.last_epoch += 1

    def get_last_lr(self) -> list[Any]:
        return [group["lr"] for group in self.optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        return {"last_epoch": self.last_epoch, "scheduler": self.scheduler.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.last_epoch = state_dict["last_epoch"]
        self.scheduler.load_state_dict(dict(state_dict["scheduler"]))


class EveryEpoch(_Wrapper):
    """Steps a scheduler after the last step of each epoch."""

    def __init__(self, scheduler: Any, steps_before: StepsBefore) -> None:
        super().__init__(scheduler)
        self._updates = steps_before

    def step(self, epoch: int | None = None) -> None:
        """Count an optimiser step."""
        super().step()
        if self.last_epoch >= self._updates(self.scheduler.last_epoch + 1):
            self.scheduler.step()


class OnPlateau(_Wrapper):
    """Steps ReduceLROnPlateau after each evaluation, with the metric that it monitors."""

    def __init__(self, scheduler: ReduceLROnPlateau, monitor: str) -> None:
        super().__init__(scheduler)
        self.monitor = monitor

    def observe(self, metrics: Mapping[str, float]) -> None:
        """Step with an evaluation's metrics. Raise ConfigError if the monitored one is not among them."""
        if self.monitor not in metrics:
            raise ConfigError(
                f"the task's ReduceLROnPlateau monitors {self.monitor!r}, but the evaluation gives "
                f'{", ".join(metrics) or "nothing"}: return {{"scheduler": ..., "monitor": NAME}}'
            )
        self.scheduler.step(metrics[self.monitor])
