"""The command lines of release 8368694's `hpcdl train`.

That release had no task files. So where a command line names one, the old flags are the task's own options, and
otherwise they are translated. `--batch-size` counts the samples of all ranks in either case.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from hpcdl.cli.arguments import number
from hpcdl.cli.train.argv import OPTIONS, CommandLine
from hpcdl.cli.train.resolve import provisional, typed_value
from hpcdl.train.config import MICRO_BATCHES, DGCConfig, PipelineConfig, SameResultConfig
from hpcdl.train.config.fields import NATURAL, POSITIVE_FRACTION, POSITIVE_INT, ConfigError, Option, flag
from hpcdl.train.config.flat import OWNERS
from hpcdl.train.config.values import Words

FLAGS = {
    name: Option(name, (kind,), None, rule, "", "")
    for name, kind, rule in (
        ("accumulate", int, POSITIVE_INT),
        ("block_size", int, POSITIVE_INT),
        ("compress_warmup", int, NATURAL),
        ("density", float, POSITIVE_FRACTION),
        ("max_batch_size", int, POSITIVE_INT),
        ("micro_batches", int, POSITIVE_INT),
    )
}
RENAMED = {"compress_warmup": "compress_warmup_epochs", "density": "compress_density"}
POLICIES = ("exact", "survivors")
"""Both are today's --survive: no rank keeps copies for others, and the survivors compute what a failed rank had."""
SERVER_OPTIONS = ("backups", "staleness_bound", "warm_start", "worker_timeout")
"""Every mode accepted 0 for these."""
OLD_BATCH, IMAGE_EPOCHS, TEXT_EPOCHS = 128, 20, 1
TEXT_RATES = {"adam": 0.003, "sgd": 0.3, "rmsprop": 0.003, "adagrad": 0.03, "lars": 8.0}
SIGN_RATE = 0.001
"""That release's defaults, which hold for its flags."""


def add_old_flags(parser: argparse.ArgumentParser) -> None:
    """Declare the old flags, which --help does not show."""
    for name in FLAGS:
        parser.add_argument(flag(name), default=argparse.SUPPRESS, help=argparse.SUPPRESS)


def _words(value: object) -> Words:
    return Words([str(value)])


def _text(line: CommandLine, name: str, default: str = "") -> str:
    return " ".join(line.flags.get(name, ())) or default


def _is_built_in(line: CommandLine) -> bool:
    return line.task in ("digits", "text") or (line.task is None and "config" not in line.flags)


# ---- parsing ---------------------------------------------------------------------------------------------------------


def without_policies(argv: Sequence[str]) -> list[str]:
    """Return the words of a command line with a bare --survive for `--survive exact` and `--survive survivors`."""
    words: list[str] = []
    for word in argv:
        if word in POLICIES and words[-1:] == ["--survive"]:
            continue
        words.append("--survive" if word in [f"--survive={each}" for each in POLICIES] else word)
    return words


def respell(line: CommandLine) -> None:
    """Replace the old flags and values that do not depend on the number of ranks. Raise ConfigError for wrong ones."""
    _respell_values(line)
    if _is_built_in(line):
        _check(line)
        _imply_text(line)
        line.flags.update({new: line.flags.pop(old) for old, new in RENAMED.items() if old in line.flags})


def _respell_values(line: CommandLine) -> None:
    """Give bare numbers of seconds their unit, and remove zeros that ask for nothing."""
    flags = line.flags
    if "worker_timeout" in flags:
        flags["worker_timeout"] = Words(map(_unit_added, flags["worker_timeout"]))
    if "fault" in flags:
        faults = [each.split(":", 4) for each in flags["fault"]]
        flags["fault"] = Words(":".join([*each[:4], *map(_unit_added, each[4:])]) for each in faults)
    if "config" not in flags and number(_text(line, "compensation", "1")) == 0:  # the method's default strength
        del flags["compensation"]
    for name in SERVER_OPTIONS:
        if name in flags and "config" not in flags and f"--mode {_text(line, 'mode')}" not in OWNERS[name]:
            with suppress(ConfigError):
                if typed_value(OPTIONS[name], flags[name]) == 0:
                    del flags[name]


def _unit_added(text: str) -> str:
    seconds = number(text)
    return f"{seconds:.9f}s" if 0 <= seconds < math.inf else text


def _check(line: CommandLine) -> None:
    """Raise ConfigError if an old flag has a wrong value, or does not go with the others."""
    values = {name: typed_value(option, line.flags[name]) for name, option in FLAGS.items() if name in line.flags}
    if values.get("accumulate") == 1:
        del values["accumulate"], line.flags["accumulate"]
    mode = _text(line, "mode", "sync")
    method = _text(line, "compress")
    needs = {
        "accumulate": (
            "--mode sync, elastic, gossip or local",
            mode in ("sync", "elastic", "easgd", "gossip", "local"),
        ),
        "compress_warmup": ("--compress dgc", method == "dgc"),
        "density": ("--compress dgc, topk or randomk", f"--compress {method}" in OWNERS["compress_density"]),
        "max_batch_size": ("--grow-batch", "grow_batch" in line.flags),
        "micro_batches": ("--mode pipeline", mode == "pipeline"),
    }
    for name, (requirement, fits) in needs.items():
        if name in values and not fits:
            raise ConfigError(f"{flag(name)} requires {requirement}")
        if name in values and (other := RENAMED.get(name, "micro_batch")) in line.flags:
            raise ConfigError(f"{flag(name)} and {flag(other)} set the same thing: give one of them")


def _imply_text(line: CommandLine) -> None:
    """Name the task `text` where --data or --model implies it. A line that only 8368694 took keeps its defaults."""
    flags = line.flags
    source = _text(line, "data")
    is_transformer = _text(line, "model") == "transformer"
    implied = False
    if line.task is None:
        implied = is_transformer or source == "bible" or source.endswith(".txt") or Path(source).is_file()
    if implied:
        line.task = "text"
        if is_transformer:
            del flags["model"]
        if "lr" not in flags and (lr := _text_rate(line)):
            flags["lr"] = _words(lr)
    if _text(line, "compress") == "dgc" and (implied or "density" in flags) and "compress_warmup" not in flags:
        epochs = _text(line, "epochs", str(TEXT_EPOCHS if line.task == "text" else IMAGE_EPOCHS))
        if epochs.isdecimal():  # the command refuses others
            flags.setdefault("compress_warmup_epochs", _words(min(DGCConfig.warmup_epochs, int(epochs) // 5)))


def _text_rate(line: CommandLine) -> float | None:
    """Return the learning rate for text with another optimiser than the task's own."""
    method = _text(line, "compress")
    optimizer = _text(line, "optimizer", "sgd" if method == "dgc" else "")
    if optimizer != "sgd":
        return TEXT_RATES.get(optimizer)
    asynchronous = _text(line, "mode") == "parameter-server" and "momentum" not in line.flags
    return TEXT_RATES["sgd"] * (SIGN_RATE if method == "signsgd" else 2 if asynchronous else 1)


# ---- running ---------------------------------------------------------------------------------------------------------


def translate(line: CommandLine, ranks: Callable[[], int]) -> None:
    """Replace the old flags that cut a batch. `ranks` returns the number of ranks, and may start MPI."""
    names = ("accumulate", "max_batch_size", "micro_batches")
    if not (_is_built_in(line) and line.flags.keys() & names):
        return
    passes, max_micro_batch, pieces = (
        typed_value(FLAGS[name], line.flags.pop(name)) if name in line.flags else 0 for name in names
    )
    try:
        config = provisional(line).config
    except ConfigError:  # the command reports it
        return
    batch = config.batch_size or OLD_BATCH
    mode = config.mode
    if isinstance(mode, PipelineConfig):
        rows = math.ceil(batch / max(1, ranks() // (mode.stages * mode.split)))
        size = math.ceil(rows / pieces)
        # If no size gives exactly that many, take more: 1F1B needs a micro-batch for each stage.
        line.flags["micro_batch"] = _words(size if math.ceil(rows / size) == pieces else max(1, rows // pieces))
        return
    # These results must not depend on the number of ranks, and a rank that joins does not know it.
    each = math.ceil(batch / (MICRO_BATCHES if isinstance(mode, SameResultConfig) else ranks()))
    line.flags["batch_size"] = _words(batch * (passes or 1))
    # Ranks are dealt whole micro-batches, so one must not be larger than a rank's share of the first batch.
    line.flags["micro_batch"] = _words(math.ceil(each / math.ceil(each / max_micro_batch)) if max_micro_batch else each)
