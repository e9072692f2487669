"""Splits a command line into the task and the words of each flag. Which flags a task has is not known yet."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import hpcdl
from hpcdl.train.config.fields import FILE, SWITCH, Option, listed
from hpcdl.train.config.flat import OPTIONS as RUN_OPTIONS
from hpcdl.train.config.values import BOOLEANS, Words
from hpcdl.train.task.options import USE_LAUNCHER

TASKS = Path(hpcdl.__file__).parent / "tasks"
BUILT_IN = ("digits", "text", "finetune")
OPTIONS = RUN_OPTIONS | {
    "config": Option(
        "config", (str,), None, FILE, "read options from a TOML file, such as lr = 0.1; flags override the file", ""
    ),
    "compare": Option(
        "compare", (bool,), False, SWITCH, "measure at the end how much faster all ranks train than one", ""
    ),
}
"""All options of the command."""
YIELDING = (
    *("config", "max_steps", "warmup_steps", "drop_last", "workers", "prefetch", "eval_every", "eval_batch_size"),
    *("keep_best", "early_stopping", "output", "log_every", "report_to", "shard"),
    *("clip_value", "keep_checkpoints", "background_save", "activation_checkpointing", "compile", "ema"),
    "independent",
    *("fragments", "delay", "outer_lr", "outer_momentum", "mixing"),
    *("compress_value_bits", "compress_chunk", "compress_decay"),
)
"""These flags are the task's alone if it has such an argument. A new flag belongs here, so that it breaks no task."""


@dataclass
class CommandLine:
    """The task, if one is named, and the words after each flag by the flag's name with underscores."""

    task: str | None = None
    flags: dict[str, Words] = field(default_factory=dict)


def split(words: Sequence[str]) -> CommandLine:
    """Return the task and the flags; of a repeated flag the last counts. Raise ValueError for a stray word."""
    positional: list[str] = []
    groups: list[tuple[str, list[str]]] = []
    closed = set[int]()
    for word in words:
        if word.startswith("--") and len(word) > 2:
            name, equals, value = word[2:].partition("=")
            if equals:
                closed.add(len(groups))
            groups.append((name.replace("-", "_"), [value] if equals else []))
        elif groups and len(groups) - 1 not in closed and _accepts_value(*groups[-1], word):
            groups[-1][1].append(word)
        else:
            positional.append(word)
    if not positional:
        positional = _take_task([group for index, group in enumerate(groups) if index not in closed])
    if strays := [word for word in positional if word.startswith("-")] or positional[1:]:
        hint = f"; {USE_LAUNCHER}" if re.fullmatch(r"-(np?|N)\d*", strays[0]) else ""
        raise ValueError(f"unrecognised argument {strays[0]}{hint}")
    line = CommandLine(positional[0] if positional else None)
    for name, values in groups:
        before = line.flags.get(name, ()) if name == "fault" else ()
        line.flags[name] = Words([*before, *values])
    return line


def _accepts_value(name: str, values: list[str], word: str) -> bool:
    """Whether a word can be the next value of a flag."""
    if name not in OPTIONS:
        return True
    if OPTIONS[name].rule is SWITCH and name not in YIELDING:
        return not values and word.lower() in BOOLEANS
    return not values or name in YIELDING or (name == "milestones" and word.isdecimal())


def _take_task(groups: list[tuple[str, list[str]]]) -> list[str]:
    """Remove and return the task where it follows a flag that may be the task's: after its value, or else directly."""
    for min_values in (2, 1):
        for name, values in groups:
            if len(values) >= min_values and (name not in OPTIONS or name in YIELDING):
                may_be_built_in = min_values == 2 or (name in OPTIONS and OPTIONS[name].rule is SWITCH)
                if values[-1].endswith(".py") or (may_be_built_in and values[-1] in BUILT_IN):
                    return [values.pop()]
    return []


def task_path(task: str | None) -> Path:
    """Return the file of a task; digits by default. Raise ValueError if it is neither a Python file nor built in."""
    if task is None or task in BUILT_IN:
        return TASKS / f"{task or BUILT_IN[0]}.py"
    if Path(task).suffix != ".py":
        raise ValueError(f"the task must be a Python file such as task.py, or {listed(BUILT_IN)}, got {task!r}")
    return Path(task)
