"""The settings that a checkpoint records of its run, which must match on resume."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from hpcdl.torch.checkpoint.kinds import type_names, type_of
from hpcdl.train.config.compression import SHARED
from hpcdl.utils.redaction import HIDDEN, redacted

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState

FORMAT = "hpcdl training"
NO_SCHEDULE: dict[str, Any] = {"schedule": "constant", "warmup_epochs": 0.0, "warmup_steps": None}
LABELS = {"batch_size": "a global batch of", "micro_batch": "micro-batches of", "task_options": "task options"}
"""How a setting is called in a message, unless by its key."""
SETTINGS_WITH_FLAGS = (
    *("batch_size", "micro_batch", "bucket_cap_mb", "wire_dtype", "every", "fragments", "ema"),
    *(
        "schedule",
        "warmup_epochs",
        "warmup_steps",
        "epochs",
        "max_steps",
        "lr",
        "momentum",
        "base_batch",
        "weight_decay",
        "exclude_lr",
    ),
    *("milestones", "gamma", "grow_batch", "cycle_epochs", "min_lr", "low_momentum"),
    *("clients", "skew", "fraction", "local_epochs", "drop_out", "stages", "split"),
)
"""Settings for which a message names the flag of hpcdl train that restores them."""


def describe_run(run: RunState) -> dict[str, Any]:
    """Return the settings that must be the same to resume a run in any mode."""
    config, learner = run.config, run.learner
    # Without a scheduler, whoever resumes chooses the learning rate; without a decay, the length of the run.
    rates = dict(run.initial_rates if learner.scheduler else NO_SCHEDULE)
    if rates["schedule"] == "constant" and not run.task.schedules_by_length:
        rates = {name: value for name, value in rates.items() if name not in ("epochs", "max_steps")}
    return {
        "mode": run.strategy.name,
        "seed": config.seed,
        **run.task.described,
        "batch_size": run.growth.first,
        "drop_last": run.batches.loading.drop_last or None,
        "optimizer": type_of(getattr(learner.optimizer, "optimizer", learner.optimizer)),
        "precision": config.precision,
        "ema": config.ema,
        "task_scheduler": bool(run.task.scheduler and learner.scheduler) or None,
        **rates,
    }


def require_same(prefix: str, saved: Mapping[str, Any], current: Mapping[str, Any], error: type[Exception]) -> None:
    """Raise `error` if two runs' settings differ. It names the first difference, and the flags that remove all."""
    saved = dict(saved)
    current = dict(current)
    current_options = current.get("task_options", {})
    changed = changed_options(saved.get("task_options", {}), current_options)
    # The files that options name may move.
    saved["task_options"] = {name: value for name, value in changed.items() if not _is_path(current_options[name])}
    current["task_options"] = {name: current_options[name] for name in saved["task_options"]}
    if isinstance(saved.get("data"), dict):  # up to 0.10.0, its `source` had the secrets of --data
        hidden = [name for name, value in current.get("data", {}).items() if value == HIDDEN]
        saved["data"] = redacted(saved["data"], hidden)
    differing = [name for name in current if not _are_equal(saved.get(name), current[name])]
    if not differing:
        return
    first = differing[0]
    flags = [flag for name in differing if name in saved for flag in _restoring_flags(name, saved[name], current[name])]
    flags_to_pass = " ".join(
        dict.fromkeys(f"{flag} {format_argument(value)}" for flag, value in flags if value is not None)
    )
    dropped = " ".join(flag for flag, value in flags if value is None)
    remedy = " and ".join(filter(None, [flags_to_pass and f"pass {flags_to_pass}", dropped and f"leave out {dropped}"]))
    if first == "data" and not remedy:  # a flag may be why the data differs
        remedy = "restore the data, or pass --allow data"
    raise error(
        f"{prefix} a run with {LABELS.get(first, first)} {_format_setting(first, saved.get(first))}, "
        f"this one has {_format_setting(first, current[first])}{remedy and f': {remedy}'}"
    )


def changed_options(saved: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a task's saved options that differ from its current `recorded_options`, without secrets.

    A task may gain or lose options, and a secret may be renewed. Releases up to 0.10.0 saved the secrets too.
    """
    changed = {}
    for name, value in redacted(saved).items():
        old = format_argument(value)
        new = format_argument(current.get(name, value))
        was_hidden = HIDDEN in old and HIDDEN not in new  # also a part, by the rules of an earlier release
        if old != new and HIDDEN not in (old, new) and not was_hidden:
            changed[name] = value
    return changed


def _is_path(value: Any) -> bool:
    return isinstance(value, str) and os.path.exists(value)


def _are_equal(saved: Any, current: Any) -> bool:
    if isinstance(saved, float) and isinstance(current, float):  # a rate may have been scaled and scaled back
        return math.isclose(saved, current, rel_tol=1e-9)
    return bool(saved == current)


def _restoring_flags(name: str, saved: Any, current: Any) -> Iterator[tuple[str, Any]]:
    """Yield the flags that restore a saved setting, each with its value, or with None if it must be left out."""
    values = {}
    if name in SETTINGS_WITH_FLAGS:
        values = {name: saved}
    elif name == "task_options":
        values = saved
    elif name == "compression" and not saved:
        values = {"compress": None}
    elif name == "compression":
        is_same_method = current and current["method"] == saved["method"]
        values = {} if is_same_method else {"compress": saved["method"]}
        if saved["exchange"] != (current["exchange"] if current else "flat"):
            values["exchange"] = saved["exchange"]
        if is_same_method:
            for option, value in saved["options"].items():
                if value != current["options"].get(option):
                    values[option if option in SHARED else f"compress_{option}"] = value
    for option, value in values.items():
        yield f"--{option.replace('_', '-')}", value


def format_argument(value: Any) -> str:
    """Return a value as it is typed on a command line."""
    if isinstance(value, list | tuple):
        return ",".join(map(format_argument, value))
    return f"{value:.12g}" if isinstance(value, float) else str(value)


def _format_setting(name: str, value: Any) -> str:
    """Return a setting's value as an error message shows it."""
    if name == "optimizer":
        return str(type_names().get(value, value))
    if not isinstance(value, dict):
        return format_argument(value)
    if name == "data":
        details = {key: item for key, item in value.items() if key not in ("train", "test") and item is not None}
        return f"{value['train']} training and {value['test']} test samples{_format_options(details)}"
    if name == "compression":
        return f"compressed by {value['method']} {value['exchange']}{_format_options(value['options'])}"
    return _format_options(value).lstrip()


def _format_options(values: Mapping[str, Any]) -> str:
    return f" ({', '.join(f'{name} {format_argument(value)}' for name, value in values.items())})" if values else ""
