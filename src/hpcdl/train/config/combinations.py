"""Which options cannot be combined, from what the parts declare. The errors and the reference page come from it.

An option may stand with one of its values, as in "precision fp16".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import product
from typing import Any

from hpcdl.train.config import refusals
from hpcdl.train.config.compression import COMPRESSIONS, NO_16_BITS, CompressionConfig
from hpcdl.train.config.fields import ConfigError
from hpcdl.train.config.modes import MODES, VARIANTS

ADAPTIVE = ("adam", "rmsprop", "adagrad")
STARTS_LOW = "the schedule starts at its lowest learning rate"


def _refused_methods(reason_of: Callable[[type[CompressionConfig]], str]) -> dict[str, str]:
    """Return the table's entries for the compression methods for which `reason_of` gives a reason."""
    return {
        f"compress {name}": reason_of(config_class)
        for name, config_class in COMPRESSIONS.items()
        if reason_of(config_class)
    }


_MODE_REFUSALS = {f"mode {name}": dict(kind.refuses) for name, kind in MODES.items() if kind.refuses}
_VARIANT_REFUSALS = {name.replace("_", "-"): dict(kind.refuses) for name, kind in VARIANTS.items()}
_ADAPTIVE_OPTIMIZERS = [f"optimizer {name}" for name in ADAPTIVE]
REFUSED: dict[str, dict[str, str]] = {
    **_MODE_REFUSALS,
    "split": refusals.SPLIT_LAYERS,
    **_VARIANT_REFUSALS,
    "shard model": _refused_methods(lambda kind: kind.why_not_by_shard) | refusals.SHARDED_MODEL,
    "algorithm native": _refused_methods(lambda kind: kind.why_not_by_mpi) | {"wire-dtype": NO_16_BITS},
    "compress fp16": {"wire-dtype bfloat16": "both set the dtype of all that is sent"},
    "compress bf16": {"wire-dtype float16": "both set the dtype of all that is sent"},
    "compress signsgd": {"clip-norm": "all majority votes have the same norm: add --compress-feedback"},
    "compress-nesterov": dict.fromkeys(_ADAPTIVE_OPTIMIZERS, "only SGD and LARS have Nesterov momentum"),
    "compress-masking": dict.fromkeys(_ADAPTIVE_OPTIMIZERS, "DGC keeps no momentum for it, so none is masked"),
    "schedule cyclic": {"warmup-epochs": STARTS_LOW, "warmup-steps": STARTS_LOW},
    "schedule onecycle": {"warmup-epochs": STARTS_LOW, "warmup-steps": STARTS_LOW},
    "warmup-steps": {"warmup-epochs": "both set the length of the warm-up"},
}
EXCEPTIONS = {
    ("compress signsgd", "clip-norm"): ("compress-feedback", *(f"mode {name}" for name in MODES if name != "sync")),
    **dict.fromkeys(product(("same-result", "survive"), ("compress", "wire-dtype")), ("mode federated",)),
}
"""The options that give a refused pair a meaning."""


def check_combinations(options: Mapping[str, Any]) -> None:
    """Raise ConfigError for the first pair of options that cannot be combined. Pass only non-default options."""
    for option, conflicts in REFUSED.items():
        if first := _as_flag(options, option):
            for other, reason in conflicts.items():
                is_allowed = any(_as_flag(options, exception) for exception in EXCEPTIONS.get((option, other), ()))
                if (second := _as_flag(options, other)) and not is_allowed:
                    raise ConfigError(
                        f"{first} cannot be combined with {second}: {reason}", _option_name(other), _option_name(option)
                    )


def _option_name(entry: str) -> str:
    return entry.partition(" ")[0].replace("-", "_")


def _as_flag(options: Mapping[str, Any], entry: str) -> str | None:
    """Return an entry of the table as it is typed on a command line, if it is among the options."""
    name, _, wanted = entry.partition(" ")
    value = options.get(_option_name(entry))
    if value is None or wanted not in ("", value):
        return None
    return f"--{name}" if value is True else f"--{name} {value}"
