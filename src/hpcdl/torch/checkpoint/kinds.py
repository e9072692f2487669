"""The type of a saved optimiser, scheduler or scaler (a part), so that its state loads only into that type."""

from __future__ import annotations

from typing import Any

import torch
from torch.optim import Optimizer, lr_scheduler

from hpcdl.torch.optim.joint import JointOptimizer
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.optim.schedules import GradualWarmup
from hpcdl.torch.optimizer_state import parameters_of

CUSTOM = "custom"
"""The type of an object that derives from nothing that torch or hpcdl offers. Its class may be renamed."""
ADDED_BY_LOADING = "differentiable"
"""torch adds this to the defaults of an optimiser that loads a state."""
HPCDL_TYPES = {"lars": LARS, "gradualwarmup": GradualWarmup}
WRAPPERS = {"module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"}
"""The attributes under which DistributedDataParallel, torch.compile and torch's other wrappers keep a module."""


def core(name: str) -> str:
    """Return a parameter's name without what wrappers add to it, at any depth."""
    *modules, last = name.split(".")
    return ".".join([*(module for module in modules if module not in WRAPPERS), last])


def type_of(part: Any) -> str:
    """Return the id of the algorithm of torch or hpcdl that the object is or derives from, such as "sgd"."""
    if hasattr(part, "sharded_state_dict"):  # its state has the layout of the optimiser that it wraps
        part = getattr(part, "optimizer", part)
    if isinstance(part, JointOptimizer):
        return " + ".join(map(type_of, part.members))
    for name, kind in HPCDL_TYPES.items():
        if isinstance(part, kind):
            return name
    for kind in type(part).__mro__:
        abstract = kind in (Optimizer, lr_scheduler.LRScheduler) or kind.__name__.startswith("_")
        if kind.__module__.startswith("torch.") and not abstract:
            return kind.__name__.lower()
    return CUSTOM


def type_names() -> dict[str, str]:
    """Return the public name of each type, by its id."""
    names = [*dir(torch.optim), *dir(lr_scheduler), "GradScaler", "ZeroRedundancyOptimizer"]
    known = {name.lower(): name for name in names if name[0].isupper()}
    return known | {name: kind.__name__ for name, kind in HPCDL_TYPES.items()}


def describe_parts(parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Describe each part but the model: its type and, for an optimiser, its groups and parameters."""
    names = {id(parameter): core(name) for name, parameter in parts["model"].named_parameters()}
    described = {}
    for name, part in parts.items():
        if name == "model":
            continue
        kind: dict[str, Any] = {"type": type_of(part)}
        if kind["type"] == CUSTOM and hasattr(part, "defaults"):
            kind["options"] = sorted(map(str, part.defaults))
        if parameters := parameters_of(part):
            kind["groups"] = [len(group["params"]) for group in part.param_groups]
            kind["parameters"] = [names.get(id(parameter), tuple(parameter.shape)) for parameter in parameters]
        described[name] = kind
    return described


def describe_mismatch(saved: dict[str, Any], current: dict[str, Any]) -> tuple[str, str] | None:
    """Return the first difference between two results of `describe_parts`, as a phrase for each; else None."""
    if saved["type"] != current["type"]:
        names = type_names()
        return f"kind {names.get(saved['type'], saved['type'])}", f"kind {names.get(current['type'], current['type'])}"
    if (
        "options" in saved
        and "options" in current
        and not {*saved["options"]} <= {*current["options"], ADDED_BY_LOADING}
    ):
        return f"a kind with {', '.join(saved['options'])}", f"a kind with {', '.join(current['options'])}"
    if "groups" not in saved or "groups" not in current:
        return None
    if saved["groups"] != current["groups"]:
        in_saved, in_current = (" + ".join(map(str, kind["groups"])) for kind in (saved, current))
        return f"{in_saved} parameters", f"{in_current} parameters"
    for number, (in_saved, in_current) in enumerate(zip(saved["parameters"], current["parameters"], strict=True)):
        if in_saved != in_current:
            return f"{in_saved} as parameter {number}", f"{in_current} as parameter {number}"
    return None
