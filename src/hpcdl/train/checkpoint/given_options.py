"""The options that a resume may change, but not leave out: a forgotten --lr would fall back to the default."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.train.checkpoint.description import format_argument
from hpcdl.train.config.fields import flag
from hpcdl.train.optim.optimizers import changed_hyperparameters

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.config import TrainConfig

OF_OPTIMIZER = ("optimizer", "lr", "base_batch", "momentum", "weight_decay", "exclude_lr")
"""They may be left out if the optimiser is the same without them."""
OF_TRAINING = (
    *("clip_norm", "clip_value", "outer_lr", "outer_momentum", "mixing", "delay", "moving_rate"),
    *("warmup_epochs", "warmup_steps", "milestones", "gamma", "cycle_epochs", "min_lr", "low_momentum"),
    *("compensate", "compensation"),
)
"""Those that a resume may change have the default None, so that any value can be told from none."""


def of_config(config: TrainConfig) -> dict[str, str]:
    """Return those of these options that the configuration sets, as they are typed."""
    options = config.options()
    return {name: format_argument(options[name]) for name in (*OF_OPTIMIZER, *OF_TRAINING) if name in options}


def require_repeated(prefix: str, saved: dict[str, Any], run: RunState) -> None:
    """Raise CheckpointError if the run lacks an option that the saved one had, and so would train differently."""
    if "progress" in saved and replace(run.progress, **saved["progress"]).done:  # no step is left
        return
    saved_groups = saved.get("initial_groups", [])
    changes = changed_hyperparameters(run.initial_groups, saved_groups) if saved_groups else []
    given = saved.get("given_options")
    if given is None:  # an older state shows only the rate that its optimiser began with
        has_new_rate = bool(changes) and changes[0].get("lr") not in (None, saved_groups[0].get("lr"))
        given = {"lr": format_argument(float(saved_groups[0]["lr"]))} if has_new_rate else {}
    current = of_config(run.config)
    compared = saved["run"].keys() - {"optimizer"}  # by their values; of the optimiser, only its class
    missing = [name for name in given if name not in current.keys() | compared]
    if not any(changes):
        missing = [name for name in missing if name not in OF_OPTIMIZER]
    if missing:
        flags = " ".join(f"{flag(name)} {given[name]}" for name in missing)
        raise CheckpointError(f"{prefix} a run with {flags}, which this one lacks: pass that again, or a new value")
