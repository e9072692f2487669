"""What the commands read, so that none of them writes over it. For training, see `hpcdl.train.inputs`."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hpcdl.utils.overwrites import overwrite_problem

OUTPUTS = {
    "bench": ("output", "plot"),
    "doctor": ("report",),
    "draw": ("svg", "html"),
    "simulate": ("csv", "plot"),
}
"""The options that name a file to replace. That of tune names a table to update, and is refused if it is none."""


def command_problem(command: str, arguments: argparse.Namespace) -> str | None:
    """Return an error message if one of a command's OUTPUTS is a file that it reads, else None."""
    values = vars(arguments)
    algorithms = [values.get("algorithm"), *(values.get("algorithms") or ())]
    inputs = {
        "one of the files to join": values.get("join"),
        "the file of --model": values.get("model"),
        "an algorithm's file": [str(algorithm) for algorithm in algorithms if ":" in str(algorithm)],
        "the tuning table": os.environ.get("HPCDL_TUNING"),
    }
    for name in OUTPUTS.get(command, ()):
        if values[name] and (problem := overwrite_problem(f"--{name}", [values[name]], inputs)):
            return problem
    return None


@contextmanager
def reads_of(file: str | None) -> Iterator[list[str]]:
    """Yield a list of the paths by which Python opens this existing file inside, as a task may without any option."""
    paths: list[str] = []
    is_active = True

    def record(event: str, arguments: tuple[Any, ...]) -> None:
        if is_active and event == "open" and isinstance(arguments[0], str | os.PathLike):
            path = os.fsdecode(arguments[0])
            if os.path.exists(path) and os.path.samestat(os.stat(path), status):
                paths.append(path)

    if file and os.path.exists(file):
        status = os.stat(file)
        sys.addaudithook(record)  # which cannot be removed
    try:
        yield paths
    finally:
        is_active = False
