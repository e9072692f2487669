"""--compress and --wire-dtype in the modes that exchange updates: their compression, settings and figures."""

from __future__ import annotations

from collections.abc import Mapping
from math import nan
from typing import TYPE_CHECKING, Any

import torch

from hpcdl.compress import UpdateCompression
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.config.modes import CompressedConfig
from hpcdl.train.sums import compression_rules
from hpcdl.train.sums.rules import torch_dtype

if TYPE_CHECKING:
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.config.recipe import Recipe


def update_compression(config: TrainConfig, *, momentum: float | None = None) -> UpdateCompression | None:
    """Return a new compression as the mode's options ask for it, or None. `momentum` replaces the recipe's for DGC."""
    mode = config.mode
    if not isinstance(mode, CompressedConfig):  # a strategy of the user's own
        return None
    method = config.make_compression(clips=False, momentum=momentum)  # --clip-norm applies to each step's gradient
    if method is None and mode.wire_dtype is None:
        return None
    return UpdateCompression(method, wire_dtype=torch_dtype(mode.wire_dtype))


def recipe_for_compression(compression: UpdateCompression | None, recipe: Recipe, *, clips_sum: bool = False) -> Recipe:
    """Return the recipe to use, and decide whether DGC or the optimiser keeps the momentum.

    DGC does for SGD with a constant momentum, unless the exchanged gradient is clipped (`clips_sum`). Raise ConfigError
    if it does not, and has options for its momentum.
    """
    method: Any = compression and compression.method
    if compression is None or not (method and method.keeps_momentum):
        return recipe
    recipe = compression_rules.recipe_for(method, recipe)
    compression.keeps_momentum = compression_rules.steps_without_momentum(method, recipe) and not clips_sum
    if not compression.keeps_momentum and (method.nesterov or not method.masking):
        name = "nesterov" if method.nesterov else "masking"
        raise ConfigError(
            f"--compress-{name} requires --optimizer sgd without --low-momentum{' or --clip-norm' * clips_sum}: "
            "otherwise the optimiser keeps the momentum in this mode, not DGC",
            f"compress_{name}",
        )
    return recipe


def adjust_optimizer(
    compression: UpdateCompression | None, recipe: Recipe, optimizer: torch.optim.Optimizer
) -> torch.optim.Optimizer:
    """Take the momentum from a new optimiser if DGC keeps it, and return the optimiser."""
    if compression and compression.keeps_momentum:
        compression_rules.adjust_optimizer(compression.method, recipe, optimizer)
    return optimizer


def summary_with_compression(summary: str, compression: UpdateCompression | None) -> str:
    """Add the compression to a mode's summary."""
    return f"{summary}, updates {compression}" if compression else summary


def compression_settings(compression: UpdateCompression | None) -> dict[str, Any]:
    """Return what must be the same to resume, in the form that the synchronous mode has."""
    settings = compression.settings() if compression else {}
    method = settings.get("method") and {
        "method": settings["method"],
        "exchange": "flat",
        "options": settings["options"],
    }
    return {"compression": method, "wire_dtype": settings.get("wire_dtype")}


def byte_sums(compression: UpdateCompression | None) -> dict[str, float]:
    """Return the bytes and seconds since the last call, for `StepResult.sums`."""
    if compression is None:
        return {}
    sums = {"sent": compression.sent_bytes, "dense": compression.dense_bytes, "compressing_s": compression.seconds}
    compression.sent_bytes = compression.dense_bytes = compression.seconds = 0.0
    return sums


def byte_figures(sums: Mapping[str, float], time: str = "seconds") -> dict[str, float]:
    """Return the compression ratio, and the fraction of the sum named `time` that was spent compressing."""
    if "sent" not in sums:
        return {}
    return {
        "ratio": sums["dense"] / sums["sent"] if sums["sent"] else nan,
        "compressing": sums["compressing_s"] / sums[time] if sums[time] else nan,
    }
