"""The options under the flat names that they have on the command line and in a configuration file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcdl.train.config.combinations import check_combinations
from hpcdl.train.config.compression import COMPRESSIONS, PREFIX
from hpcdl.train.config.fields import SWITCH, ConfigError, Option, Rule, flag, format_list, one_of, options_of
from hpcdl.train.config.modes import ALIASES, MODE_VARIANTS, MODES, VARIANTS, CustomConfig, ModeConfig, SameResultConfig
from hpcdl.train.config.recipe import Recipe
from hpcdl.train.config.run import PaceConfig, TrainConfig


def _help_from_docstring(config_class: type) -> str:
    text = (config_class.__doc__ or "").partition("\n")[0].removesuffix(".")
    return text[:1].lower() + text[1:]


MODE = Rule(
    format_list([*MODES, *ALIASES, "my.py:Class"]),
    lambda value: value in MODES or value in ALIASES or value.rpartition(":")[0].endswith(".py"),
    "MODE",
)
METHOD = one_of(*COMPRESSIONS)._replace(metavar="METHOD")
SELECTORS = (
    Option("mode", (str,), "sync", MODE, f"the training mode: {MODE.words}", ""),
    *(Option(name, (bool,), False, SWITCH, _help_from_docstring(kind), "") for name, kind in VARIANTS.items()),
    Option("compress", (str, type(None)), None, METHOD, f"compress the gradients: {METHOD.words}", ""),
)
"""The options that choose a dataclass."""


def _options_by_owner() -> dict[str, dict[str, Option]]:
    owners: list[tuple[str, type, str]] = [(f"--mode {name}", config_class, "") for name, config_class in MODES.items()]
    owners += [(flag(name), config_class, "") for name, config_class in VARIANTS.items()]
    owners += [(f"--compress {name}", config_class, PREFIX) for name, config_class in COMPRESSIONS.items()]
    by_name: dict[str, dict[str, Option]] = {}
    for owner, config_class, prefix in owners:
        for declared in options_of(config_class):
            by_name.setdefault(prefix + declared.name, {})[owner] = declared._replace(name=prefix + declared.name)
    return by_name


OWNERS = _options_by_owner()
"""The options of modes and compression methods, by name and then by the flag that selects their owner."""
OPTIONS: dict[str, Option] = {
    declared.name: declared
    for group in (*map(options_of, (Recipe, TrainConfig, PaceConfig)), SELECTORS)
    for declared in group
} | {name: next(iter(owners.values())) for name, owners in OWNERS.items()}
"""All options by name."""


def from_options(options: Mapping[str, Any]) -> TrainConfig:
    """Return the configuration that flat options describe, as in `{"mode": "local", "every": 4, "lr": 0.1}`.

    It is the inverse of `TrainConfig.options`. Raise ConfigError as its constructor does, and for an unknown name.
    """
    for name, value in options.items():
        if name not in OPTIONS:
            raise ConfigError(f"unrecognised option {flag(name)}", name)
        OPTIONS[name].check(value)
    remaining = dict(options)
    mode_name = remaining.get("mode", "sync")
    mode = remaining["mode"] = ALIASES.get(mode_name, mode_name)
    # The table comes first, as its errors give a reason.
    check_combinations({name: value for name, value in remaining.items() if value != OPTIONS[name].default})
    del remaining["mode"]
    variants = [name for name in VARIANTS if remaining.pop(name, False)]
    source = None if mode in MODES else mode
    if source and "survive" not in variants:  # a strategy of the user's takes the options of synchronous training
        mode = "sync"
    if variants and (mode, variants[-1]) not in MODE_VARIANTS:
        raise ConfigError(f"{flag(variants[0])} cannot be combined with --mode {mode}", variants[0], "mode")
    mode_class = MODE_VARIANTS[mode, variants[-1]] if variants else MODES[mode]
    mode_options = _pop_options(remaining, mode_class)
    if method := remaining.pop("compress", None):
        if "compress" not in mode_class.__dataclass_fields__:
            raise ConfigError(f"--compress cannot be combined with --mode {mode}", "compress", "mode")
        mode_options["compress"] = COMPRESSIONS[method](**_pop_options(remaining, COMPRESSIONS[method], PREFIX))
    recipe, pace, common = (_pop_options(remaining, config_class) for config_class in (Recipe, PaceConfig, TrainConfig))
    for name, value in remaining.items():
        if not _is_no_op(name, value, mode_class):
            raise ConfigError(f"{flag(name)} requires {requirement(name)}", name)
    mode_config: Any = mode_class(**mode_options)
    if source:
        mode_config = CustomConfig(source, sync=None if mode_config == MODES["sync"]() else mode_config)
    return TrainConfig(recipe=Recipe(**recipe), mode=mode_config, pace=PaceConfig(**pace), **common)


def requirement(name: str) -> str:
    """Return what selects the modes or methods that have an option, such as "--mode elastic, gossip or local"."""
    owners = [*OWNERS[name]]
    same_flag = [index > 0 and owners[index - 1].split()[0] == owner.split()[0] for index, owner in enumerate(owners)]
    return format_list(
        [owner.split()[-1] if is_same_flag else owner for owner, is_same_flag in zip(owners, same_flag, strict=True)]
    )


def _pop_options(remaining: dict[str, Any], config_class: type, prefix: str = "") -> dict[str, Any]:
    """Remove a configuration class's options from `remaining`, and return them without the prefix."""
    return {
        declared.name: remaining.pop(prefix + declared.name)
        for declared in options_of(config_class)
        if prefix + declared.name in remaining
    }


def _is_no_op(name: str, value: Any, mode_class: type[ModeConfig]) -> bool:
    """Whether another mode's option has a value that this mode satisfies anyway."""
    if name == "overlap":
        return bool(value == "auto" or (value in ("off", False) and issubclass(mode_class, SameResultConfig)))
    return value is None or (value is False and OPTIONS[name].default is False)
