"""Read the file of --config: TOML whose keys are the command's flags."""

from __future__ import annotations

import tomllib
from typing import Any

from hpcdl.train.config.fields import ConfigError
from hpcdl.utils.textfiles import read_text

MOST_BYTES = 16 << 20
TASK = "task."
"""The prefix that sends an option to the task, even if hpcdl has one of the same name."""


def read_config(file: str) -> dict[str, Any]:
    """Read a TOML file of options into a flat dictionary, with underscores for the dashes in its keys.

    Keys of the table [task] get the prefix "task.". Raise ConfigError if the file cannot be read, is not TOML, or sets
    an option twice.
    """
    try:
        document = tomllib.loads(read_text(file, MOST_BYTES))
    except OSError as error:
        raise ConfigError(f"--config {file}: {error.strerror}", "config") from error
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise ConfigError(f"--config {file} is not valid TOML: {error}", "config") from error
    except ValueError as error:
        raise ConfigError(f"--config {error}", "config") from error
    pairs = [*document.items()]
    if isinstance(document.get("task"), dict):
        pairs = [each for each in pairs if each[0] != "task"]
        pairs += [(TASK + key, value) for key, value in document["task"].items()]
    values: dict[str, Any] = {}
    for key, value in pairs:
        if (name := key.replace("-", "_")) in values:
            raise ConfigError(f"{file} sets {name} twice, with dashes and with underscores", "config")
        values[name] = value
    if "config" in values:
        raise ConfigError(f"{file} cannot include another file: put the task's own config into [task]", "config")
    if not isinstance(values.get("task", ""), str):
        raise ConfigError(f"{file}: task must be a file name or a table, got {values['task']!r}", "config")
    return values
