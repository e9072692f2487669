"""Refuse an output that would destroy an input. Paths are compared as files, so links and spellings do not matter."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any


def overwrite_problem(
    label: str, outputs: Iterable[str | Path], inputs: Mapping[str, Any], *, by_rename: bool = False
) -> str | None:
    """Return an error message if one of `outputs` is or holds an input, else None.

    `outputs` are the files and folders that the option `label` replaces. `inputs` has the values of options by their
    labels; whatever in them is not an existing path is ignored. Files that are replaced `by_rename` leave their other
    hard links intact.
    """
    identity = _entry if by_rename else _identity
    replaced = {identity(output) for output in outputs} - {None}
    for name, value in inputs.items() if replaced else ():
        for path in paths_in(value):
            if any(identity(place) in replaced for place in (path, *path.resolve().parents)):
                return f"{label} would overwrite {path}, which is {name}: write to another place, or read a copy"
    return None


def paths_in(value: Any) -> Iterator[Path]:
    """Yield the existing paths that an option's value names: itself, its items, or the file of FILE.py:NAME."""
    if isinstance(value, Mapping):
        value = [*value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        for item in value:
            yield from paths_in(item)
    elif isinstance(value, str | os.PathLike):
        text = os.fsdecode(value)
        source = text.rpartition(":")[0]
        words = [text, *text.split(","), *([source] if source.endswith(".py") else [])]
        with suppress(ValueError):  # a text with a null character
            paths = map(os.path.expanduser, dict.fromkeys(words))
            yield from map(Path, filter(os.path.exists, paths))


def _identity(path: str | Path) -> tuple[int, int] | None:
    """Return the device and the inode of a file or folder; None if there is none."""
    with suppress(OSError):
        status = os.stat(os.path.realpath(path))  # new/../file names a file once the folder is made
        return status.st_dev, status.st_ino
    return None


def _entry(path: str | Path) -> object:
    """As `_identity`, but tell a file's hard links apart."""
    real = Path(os.path.realpath(path))
    if os.path.isfile(real):
        return _identity(real), _identity(real.parent), real.name.casefold()  # some file systems ignore case
    return _identity(real)
