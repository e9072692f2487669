"""The options under the flat names that they have on the command line and in a configuration file."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcdl.train.config.combinations import check_combinations
from hpcdl.train.config.compression import COMPRESSIONS, PREFIX
from hpcdl.train.config.fields import SWITCH, ConfigError, Option, Rule, flag, listed, one_of, options_of
from hpcdl.train.config.modes import ALIASES, MODE_VARIANTS, MODES, VARIANTS, CustomConfig, ModeConfig, SameResultConfig
from hpcdl.train.config.recipe import Recipe
from hpcdl.train.config.run import PaceConfig, TrainConfig


def _as_help(kind: type) -> str:
    text = (kind.__doc__ or "").partition("\n")[0].removesuffix(".")
    return text[:1].lower() + text[1:]


MODE = Rule(
    listed([*MODES, *ALIASES, "my.py:Class"]),
    lambda value: value in MODES or value in ALIASES or value.rpartition(":")[0].endswith(".py"),
    "MODE",
)
METHOD = one_of(*COMPRESSIONS)._replace(metavar="METHOD")
SELECTORS = (
    Option("mode", (str,), "sync", MODE, f"the training mode: {MODE.words}", ""),
    *(Option(name, (bool,), False, SWITCH, _as_help(kind), "") for name, kind in VARIANTS.items()),
    Option("compress", (str, type(None)), None, METHOD, f"compress the gradients: {METHOD.words}", ""),
)
"""The options that choose a dataclass."""


def _owners() -> dict[str, dict[str, Option]]:
    kinds: list[tuple[str, type, str]] = [(f"--mode {name}", kind, "") for name, kind in MODES.items()]
    kinds += [(flag(name), kind, "") for name, kind in VARIANTS.items()]
    kinds += [(f"--compress {name}", kind, PREFIX) for name, kind in COMPRESSIONS.items()]
    found: dict[str, dict[str, Option]] = {}
    for owner, kind, prefix in kinds:
        for each in options_of(kind):
            found.setdefault(prefix + each.name, {})[owner] = each._replace(name=prefix + each.name)
    return found


OWNERS = _owners()
"""The options of modes and compression methods: each by the flags that select those that have it."""
OPTIONS: dict[str, Option] = {
    each.name: each for group in (*map(options_of, (Recipe, TrainConfig, PaceConfig)), SELECTORS) for each in group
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
    left = dict(options)
    mode = left["mode"] = ALIASES.get(chosen := left.get("mode", "sync"), chosen)
    # The table comes first, as its errors give a reason.
    check_combinations({name: value for name, value in left.items() if value != OPTIONS[name].default})
    del left["mode"]
    variants = [name for name in VARIANTS if left.pop(name, False)]
    source = None if mode in MODES else mode
    if source and "survive" not in variants:  # a strategy of the user's takes the options of synchronous training
        mode = "sync"
    if variants and (mode, variants[-1]) not in MODE_VARIANTS:
        raise ConfigError(f"{flag(variants[0])} cannot be combined with --mode {mode}", variants[0], "mode")
    kind = MODE_VARIANTS[mode, variants[-1]] if variants else MODES[mode]
    own = _take(left, kind)
    if method := left.pop("compress", None):
        if "compress" not in kind.__dataclass_fields__:
            raise ConfigError(f"--compress cannot be combined with --mode {mode}", "compress", "mode")
        own["compress"] = COMPRESSIONS[method](**_take(left, COMPRESSIONS[method], PREFIX))
    recipe, pace, common = (_take(left, each) for each in (Recipe, PaceConfig, TrainConfig))
    for name, value in left.items():
        if not _asks_for_nothing(name, value, kind):
            raise ConfigError(f"{flag(name)} requires {requirement(name)}", name)
    made: Any = kind(**own)
    if source:
        made = CustomConfig(source, sync=None if made == MODES["sync"]() else made)
    return TrainConfig(recipe=Recipe(**recipe), mode=made, pace=PaceConfig(**pace), **common)


def requirement(name: str) -> str:
    """Return what selects the modes or methods that have an option, such as "--mode elastic, gossip or local"."""
    owners = [*OWNERS[name]]
    same_flag = [at > 0 and owners[at - 1].split()[0] == each.split()[0] for at, each in enumerate(owners)]
    return listed([each.split()[-1] if same else each for each, same in zip(owners, same_flag, strict=True)])


def _take(left: dict[str, Any], kind: type, prefix: str = "") -> dict[str, Any]:
    return {each.name: left.pop(prefix + each.name) for each in options_of(kind) if prefix + each.name in left}


def _asks_for_nothing(name: str, value: Any, kind: type[ModeConfig]) -> bool:
    """Whether the mode does anyway what an option of other modes says."""
    if name == "overlap":
        return bool(value == "auto" or (value in ("off", False) and issubclass(kind, SameResultConfig)))
    return value is None or (value is False and OPTIONS[name].default is False)
