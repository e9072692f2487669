"""Keep the project's clean-up, at the end of a listing job, from removing files that the job has not created.

The starter has run the same set-up, and its tests are yet to come. It removes those files at its own end.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from pathlib import Path
from stat import S_ISDIR
from typing import Any

import pytest

LISTS = "lists"
"""The file that marks the folder of a listing job. It is written just before the job starts."""


class Origin(IntEnum):
    """What a rank knows of a path. If it learns several of these, or the ranks differ, the highest holds."""

    FOUND = 1
    """It existed when the rank was about to create or write it."""
    CREATED = 2
    REPLACED = 3
    """It existed before the job, whose set-up has removed it to create it anew."""


class RemovalGuard:
    """Follows what this process creates and removes. Once `is_active` is set, it can remove only the job's files."""

    def __init__(self, start_ns: int) -> None:
        self.start_ns = start_ns
        self.origins: dict[Path, Origin] = {}
        self.is_active = False
        sys.addaudithook(self._note_creation)
        for name in ("remove", "unlink", "rmdir"):  # shutil and pathlib call these too
            guarded = staticmethod(partial(self._remove, getattr(os, name)))
            os.supports_dir_fd.add(guarded)
            setattr(os, name, guarded)

    def learn(self, origins: Iterable[tuple[Path, Origin]]) -> None:
        """Take note of what this rank or another one has seen."""
        for path, origin in origins:
            self.origins[path] = max(origin, self.origins.get(path, origin))

    def _note_creation(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.mkdir" or (event == "open" and arguments[2] & os.O_CREAT):
            with suppress(OSError, TypeError, ValueError):  # the call itself raises that, or has got a descriptor
                path = _real_path(arguments[0])
                self.learn([(path, Origin.FOUND if os.path.lexists(path) else Origin.CREATED)])

    def _remove(self, remove: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        with suppress(OSError):  # `remove` raises it
            if self._is_older_than_job(real_path := _real_path(path, dir_fd)):
                if self.is_active:
                    return
                self.learn([(real_path, Origin.REPLACED)])
        remove(path, dir_fd=dir_fd)

    def _is_older_than_job(self, path: Path) -> bool:
        status = path.lstat()
        if any(self.origins.get(each) is Origin.CREATED for each in (path, *path.parents)):
            return False
        # Another rank or a compiled library may have created a file. A folder's time changes with its contents.
        return path in self.origins or S_ISDIR(status.st_mode) or status.st_ctime_ns <= self.start_ns


GUARD = pytest.StashKey[RemovalGuard]()


def guard_listing_job(config: pytest.Config, folder: Path) -> None:
    """Install the guard if this is the folder of a listing job."""
    with suppress(FileNotFoundError):
        config.stash[GUARD] = RemovalGuard((folder / LISTS).stat().st_ctime_ns)


def _real_path(name: Any, dir_fd: int | None = None) -> Path:
    """Return the absolute path of a file, or of a symbolic link itself."""
    path = Path("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(name))
    return path.parent.resolve() / path.name
