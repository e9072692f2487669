"""The options that a resume may change, but not leave out: a forgotten --lr would fall back to the default."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.train.checkpoint.callback_states import named_callbacks
from hpcdl.train.checkpoint.description import format_argument
from hpcdl.train.config.fields import flag
from hpcdl.train.export.staging import has_model
from hpcdl.train.optim.optimizers import changed_hyperparameters
from hpcdl.train.task.batch_norm import local_norms

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.config import TrainConfig

OF_OPTIMIZER = ("optimizer", "lr", "base_batch", "momentum", "weight_decay", "exclude_lr")
"""They may be left out if the optimiser is the same without them."""
OF_TRAINING = (
    *("clip_norm", "clip_value", "outer_lr", "outer_momentum", "mixing", "delay", "moving_rate"),
    *("warmup_epochs", "warmup_steps", "milestones", "gamma", "cycle_epochs", "min_lr", "low_momentum"),
    *("compensate", "compensation", "staleness_bound", "softsync", "stale_rate", "push_every", "fetch_every"),
    *("micro_batch", "early_stopping"),
)
"""Those with a value that a resume may change have the default None, so that any value can be told from none."""
KEEP_BEST = "KeepBest 1"
"""The name under which the callback of --keep-best has its state."""


def of_config(config: TrainConfig) -> dict[str, str]:
    """Return those of these options that the configuration sets, as they are typed."""
    options = config.options()
    return {name: format_argument(options[name]) for name in (*OF_OPTIMIZER, *OF_TRAINING) if name in options}


def require_repeated(prefix: str, saved: dict[str, Any], run: RunState) -> None:
    """Raise CheckpointError if the run lacks an option that the saved one had, and so would train differently."""
    _require_keep_best(prefix, saved, run)
    if "progress" in saved and replace(run.progress, **saved["progress"]).done:  # no step is left
        return
    saved_groups = saved.get("initial_groups", [])
    changes = changed_hyperparameters(run.initial_groups, saved_groups) if saved_groups else []
    given = saved.get("given_options")
    if given is None:  # an older state shows only what its optimiser began with
        given = _replaced_values(saved_groups[0], run.initial_groups[0]) if saved_groups else {}
    current = of_config(run.config)
    compared = saved["run"].keys() - {"optimizer"}  # by their values; of the optimiser, only its class
    missing = [name for name in given if name not in current.keys() | compared]
    if not any(changes):
        missing = [name for name in missing if name not in OF_OPTIMIZER]
    if "micro_batch" in missing and not _depends_on_micro_batch(saved, run):
        missing.remove("micro_batch")
    if missing:
        flags = " ".join(f"{flag(name)} {given[name]}".removesuffix(" True") for name in missing)
        raise CheckpointError(f"{prefix} a run with {flags}, which this one lacks: pass that again, or a new value")


def _replaced_values(saved_group: dict[str, Any], group: dict[str, Any]) -> dict[str, str]:
    """Return the options that would give a parameter group the values of the saved one."""
    saved = _option_values(saved_group)
    current = _option_values(group)
    return {name: value for name, value in saved.items() if current.get(name, value) != value}


def _option_values(group: dict[str, Any]) -> dict[str, str]:
    values = {name: group.get(name) for name in ("lr", "momentum", "weight_decay")}
    if group.get("betas"):
        values["momentum"] = group["betas"][0]
    return {name: format_argument(float(value)) for name, value in values.items() if value is not None}


def _depends_on_micro_batch(saved: dict[str, Any], run: RunState) -> bool:
    """Return whether a batch norm takes its statistics from each micro-batch, and others are not allowed."""
    is_allowed = "batch-norm" in {*run.strategy.allowed, *saved.get("allowed", ())}
    return not is_allowed and any(layer.training for layer in local_norms(run.model).values())


def _require_keep_best(prefix: str, saved: dict[str, Any], run: RunState) -> None:
    """Raise CheckpointError if the last model would replace the best one that the saved run has kept."""
    best = saved.get("callbacks", {}).get(KEEP_BEST)
    output = run.config.output
    if not best or not output or KEEP_BEST in dict(named_callbacks(run.callbacks)):
        return
    if Path(output).is_dir() and has_model(Path(output)):
        direction = "max" if best["maximise"] else "min"
        raise CheckpointError(
            f"{prefix} a run with --keep-best {direction}:{best['metric']}, which this one lacks: pass that again, or "
            "name another --output for the last model"
        )
