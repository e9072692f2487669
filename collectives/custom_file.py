"""A user's algorithm as a command line or HPCDL_ALGORITHM names it: FILE.py:NAME.

Only what reads those calls `load`. Everywhere else such a text is refused, so no stored name can run a file.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from runpy import run_path
from typing import Any

from .schedule import Function, Span


class FileFunction:
    """A function from a file. Its text is FILE.py:NAME, which is the same on all ranks, unlike a function's own."""

    def __init__(self, text: str, function: Function) -> None:
        self._text = text
        self._function = function
        self.__name__ = text.rpartition(":")[2]

    def __call__(self, group: Sequence[int], me: int, span: Span) -> Any:
        """Return the function's rounds."""
        return self._function(group, me, span)

    def __repr__(self) -> str:
        return self._text

    def __reduce__(self) -> tuple[Callable[[str], FileFunction | str], tuple[str]]:
        return _already_loaded, (self._text,)


_LOADED: dict[str, FileFunction] = {}


def _already_loaded(text: str) -> FileFunction | str:
    """Unpickle a function that this process has loaded. Any other stays a text, which every collective refuses."""
    return _LOADED.get(text, text)


def names_file(text: str) -> bool:
    """Return whether the text has the form FILE.py:NAME."""
    return text.rpartition(":")[0].endswith(".py")


def load(text: str) -> FileFunction | str:
    """For FILE.py:NAME, run the file once and return its function NAME. Return any other text as it is.

    Raise ValueError if the file cannot be run, or has no such function.
    """
    if names_file(text) and text not in _LOADED:
        _LOADED[text] = FileFunction(text, _function_of(*text.rsplit(":", 1)))
    return _already_loaded(text)


def _function_of(file: str, name: str) -> Function:
    folder = str(Path(file).resolve().parent)
    if folder not in sys.path:
        sys.path.append(folder)  # it stays, since the function may import the files beside it when it runs
    try:
        namespace = run_path(file)
    except (Exception, SystemExit) as error:
        reason = _not_source(Path(file)) or f"{type(error).__name__}: {error}"
        raise ValueError(f"{file} cannot be run: {reason}") from error
    if not callable(namespace.get(name)):
        raise ValueError(f"{file} has no function {name}")
    function: Function = namespace[name]
    return function


def _not_source(file: Path) -> str | None:
    """Return why a path is not Python source (a folder, or binary data), or None. Python's error is unclear there."""
    if file.is_dir():
        return "it is a folder"
    if os.access(file, os.R_OK) and b"\0" in file.read_bytes():
        return "it is UTF-16, compressed or binary; save it as plain UTF-8"
    return None
