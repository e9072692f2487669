"""A test's required ranks and time limit, and the ranks' stack dumps. Both the starter and the ranks use these."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from hpcdl.testing.launch import mpiexec
from hpcdl_plugins import pytest_private as private

PYTESTS: tuple[str, ...] = ("/pluggy/", "/_pytest/", "/pytest/__main__.py", "<frozen runpy>")
PYTESTS += tuple(f"/hpcdl/testing/{name}.py" for name in ("rank", "rank_main", "sender", "watch", "leftovers"))
PYTESTS += ("/hpcdl_plugins/pytest_private.py",)
"""Thirty frames under every test."""
HPCDL = str(Path(__file__).parents[1]) + os.sep
STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
DEFAULT_LIMIT_S = 60
NO_LIMIT_S = 30 * 24 * 3600.0


def counts(config: pytest.Config, mark: pytest.Mark | None) -> tuple[int, ...]:
    """The numbers of ranks that a mark names, or the project's own where there is none."""
    arguments: tuple[Any, ...] = (
        mark.args if mark else tuple(private.setting_text(config, "ranks").replace(",", " ").split())
    )
    try:
        numbers = tuple(map(int, arguments))
    except TypeError, ValueError:
        numbers = ()
    if not numbers or min(numbers) < 1:
        raise pytest.UsageError(f"ranks takes numbers of ranks, as in ranks(2, 3), got {arguments or 'nothing'}")
    return numbers


def timeout_setting_s(config: pytest.Config) -> float | None:
    """Return the setting `ranks_timeout`, if the project has it. Raise UsageError if it is invalid."""
    if not (text := private.setting_text(config, "ranks_timeout")):
        return None
    with suppress(ValueError):
        if float(text) >= 0:
            return min(float(text), NO_LIMIT_S)
    raise pytest.UsageError(f"ranks_timeout must be a number of seconds, or 0 for no limit, got {text!r}")


def time_limit_s(item: pytest.Item) -> float:
    """Return how long a test may take. The most specific setting holds; as in pytest-timeout, 0 means no limit."""
    config = item.config
    mark = item.get_closest_marker("timeout")
    limits = [mark and (mark.args[0] if mark.args else mark.kwargs.get("timeout")), timeout_setting_s(config)]
    # pytest-timeout's limit beats ranks_timeout only if it is given for this run, and not by the project.
    limits.insert(1 if config.option.has_timeout_argument else 2, private.default_timeout_s(config))
    return float(next((each for each in limits if each not in (None, "")), DEFAULT_LIMIT_S)) or NO_LIMIT_S


def limits_only_the_call(item: pytest.Item) -> bool:
    """Return pytest-timeout's `func_only`: whether the test's fixtures may take any time."""
    mark = item.get_closest_marker("timeout")
    default = private.default_timeout_func_only(item.config)
    return bool(mark.kwargs.get("func_only", default) if mark else default)


def require_launcher() -> None:
    """Raise UsageError if there is no mpiexec."""
    try:
        mpiexec()
    except FileNotFoundError as error:
        raise pytest.UsageError(str(error)) from None


def refuse_debugger(config: pytest.Config, item: pytest.Item) -> None:
    """Raise UsageError if an option would open a debugger in this test on ranks."""
    for name, flag in ("usepdb", "--pdb"), ("trace", "--trace"):
        if getattr(config.option, name, False):
            raise pytest.UsageError(
                f"{flag} cannot debug {item.nodeid}, whose ranks have no terminal: deselect the tests on ranks, "
                f"or run `mpiexec -n 1 python -m pytest {flag}` on one that is marked for 1 rank"
            )


def all_stacks(folder: Path) -> str:
    """The stacks that ranks have left in their folder, each with its rank ahead."""
    text = ""
    for file in sorted(folder.glob("stacks-*"), key=lambda file: int(file.name.partition("-")[2])):
        if stacks := own_frames(file.read_text()):
            text += f"Rank {file.name.partition('-')[2]} was here:\n{stacks}\n"
    return text


def own_frames(stacks: str) -> str:
    """Stacks without pytest's own frames, and without the side threads that run none of the user's code."""
    threads: list[str] = []
    for thread in stacks.split("\n\n"):
        lines = [line for line in thread.splitlines() if not any(part in line for part in PYTESTS)]
        files = re.findall(r'(?m)^  File "(.*)", line', "\n".join(lines))
        is_main = "<frozen runpy>" in thread
        if any(map(is_users, files)) or (is_main and files):
            threads.insert(0 if is_main else len(threads), "\n".join(lines).strip("\n") + "\n")
    return "\n".join(threads)


def is_users(file: str) -> bool:
    """Return whether a file belongs neither to hpcdl nor to the standard library, below which packages may lie."""
    return not file.startswith(HPCDL) and (not file.startswith(STANDARD_LIBRARY) or "-packages" in file)
