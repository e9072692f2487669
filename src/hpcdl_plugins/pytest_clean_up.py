"""Make a listing job wait before the project's clean-up, which may remove what the starter's ordinary tests need."""

from __future__ import annotations

import atexit
import inspect
import os
import re
import socket
import sys
import sysconfig
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

HOLD = "hold"
"""The file in a listing job's folder whose removal lets the job end. It has the starter's host and process id."""
HANDLERS = pytest.StashKey[set[str]]()
"""The source files that have registered a function to be called at the end."""
POLL_S = 0.05


def record_handlers(config: pytest.Config) -> None:
    """From now on, note who registers a function to be called when pytest or Python ends."""
    files = config.stash[HANDLERS] = set()

    def recording(register: Callable[..., object]) -> Callable[..., object]:
        @wraps(register)
        def record(*args: object, **kwargs: object) -> object:
            files.add(sys._getframe(1).f_code.co_filename)
            return register(*args, **kwargs)

        return record

    for owner, name in (atexit, "register"), (config, "add_cleanup"), (weakref.finalize, "__init__"):
        setattr(owner, name, recording(getattr(owner, name)))


def files_with_clean_up(config: pytest.Config) -> set[str]:
    """Return the project's files that have registered such a function, or define a hook for the end."""
    hooks: list[Any] = [config.hook.pytest_sessionfinish, config.hook.pytest_unconfigure]
    functions = [inspect.unwrap(each.function) for hook in hooks for each in hook.get_hookimpls()]
    files = {function.__code__.co_filename for function in functions if hasattr(function, "__code__")}
    return {file for file in files | config.stash.get(HANDLERS, set()) if not _is_library(file)}


def _is_library(file: str) -> bool:
    if re.search(r"^<frozen |/(site|dist)-packages/", file):
        return True
    return any(map(Path(file).is_relative_to, [sysconfig.get_path("stdlib"), Path(__file__).parents[1]]))


def hold(folder: Path) -> None:
    """In the starter, keep the job of this folder from ending."""
    (folder / HOLD).write_text(f"{socket.gethostname()} {os.getpid()}")


def release(folder: Path) -> None:
    """Let the job of this folder end."""
    (folder / HOLD).unlink(missing_ok=True)


def await_release(folder: Path) -> None:
    """In a rank, sleep until the starter releases the job, or has been killed."""
    with suppress(OSError):
        while True:
            host, pid = (folder / HOLD).read_text().split()
            if host == socket.gethostname():
                os.kill(int(pid), 0)
            time.sleep(POLL_S)
    release(folder)  # for the ranks on other hosts
