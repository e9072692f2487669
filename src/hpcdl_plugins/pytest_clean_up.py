"""Keep the project's clean-up, at the end of a listing job, from removing files that are older than the job.

The starter has run the same set-up, and its tests are yet to come. It removes those files at its own end.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import update_wrapper
from pathlib import Path
from typing import Any

import pytest

LISTS = "lists"
"""The file that marks the folder of a listing job. It is written just before the job starts."""
AT_FDCWD, AT_SYMLINK_NOFOLLOW, STATX_BTIME = -100, 0x100, 0x800
STATX = struct.Struct("I76xqI164x")
"""Linux's `struct statx`: the mask of its valid fields, and the seconds and nanoseconds of the birth time."""
LIBC = ctypes.CDLL(None)


class RemovalGuard:
    """A plugin that wraps the functions of `os` by which `shutil` and `pathlib` remove files too."""

    def __init__(self, start_ns: int) -> None:
        self.start_ns = start_ns
        self.older: set[Path] = set()
        """What a rank has found older than the job when it was about to change, replace or remove it."""
        self.passed_over: set[Path] = set()
        self.is_active = False
        sys.addaudithook(self._note_change)
        for name in ("remove", "unlink", "rmdir"):
            _wrap(name, self._remove)
        _wrap("mkdir", self._make_folder)

    def activate(self) -> None:
        """Begin to pass over removals. Until then they belong to a set-up, which creates the files anew."""
        self.is_active = True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self) -> None:
        """The job runs no test, so only the clean-up is left. The project's hooks for it may come before ours."""
        self.activate()

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self) -> None:
        """The clean-up begins here if the collection has failed."""
        self.activate()

    @pytest.hookimpl(tryfirst=True)
    def pytest_unconfigure(self) -> None:
        """The clean-up begins here if the session has failed to start."""
        self.activate()

    def _note_change(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.chmod", "os.link", "os.utime") or (event == "open" and arguments[2] & os.O_CREAT):
            self._note(arguments[0])
        elif event == "os.rename":
            self._note(arguments[1])

    def _note(self, name: Any, dir_fd: int | None = None) -> Path | None:
        """Note whether a path and its folder are older than the job. Return the real path, unless it is no name."""
        with suppress(OSError, TypeError, ValueError):
            path = Path("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(name))
            path = path.parent.resolve() / path.name
            for each in {path, path.parent} - self.older:
                if os.path.lexists(each) and self._is_older(each):
                    self.older.add(each)
            return path
        return None

    def _is_older(self, path: Path) -> bool:
        """A hard link has the birth time of its file, so it is only as old as its folder."""
        is_hard_link = path.is_file(follow_symlinks=False) and path.lstat().st_nlink > 1
        return birth_ns(path) <= self.start_ns and (not is_hard_link or self._is_older(path.parent))

    def _remove(self, remove: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        real_path = self._note(path, dir_fd)
        if self.is_active and real_path and real_path in self.older:
            self.passed_over.add(real_path)
        else:
            remove(path, dir_fd=dir_fd)

    def _make_folder(self, mkdir: Callable[..., None], path: Any, *arguments: Any, **keywords: Any) -> None:
        """A clean-up may remove a folder and make it again, to empty it."""
        if self._note(path) not in self.passed_over:
            mkdir(path, *arguments, **keywords)


GUARD = pytest.StashKey[RemovalGuard]()


def guard_listing_job(config: pytest.Config, folder: Path) -> None:
    """Install the guard if this is the folder of a listing job."""
    if (folder / LISTS).exists():
        guard = config.stash[GUARD] = RemovalGuard(birth_ns(folder / LISTS))
        config.pluginmanager.register(guard, "hpcdl-clean-up")
        config.add_cleanup(guard.activate)  # for exit handlers, if a conftest.py fails to load


def birth_ns(path: Path) -> int:
    """Return when a file was created, or last changed if its file system keeps no birth time, as NFS often does not."""
    status = ctypes.create_string_buffer(STATX.size)
    if hasattr(LIBC, "statx"):
        LIBC.statx(AT_FDCWD, bytes(path), AT_SYMLINK_NOFOLLOW, STATX_BTIME, status)
    mask, seconds, nanoseconds = STATX.unpack(status)
    return int(seconds * 10**9 + nanoseconds) if mask & STATX_BTIME else path.lstat().st_ctime_ns


class _Replacement:
    """Has the name and the text of a built-in function, and likewise does not become a method in a class."""

    def __init__(self, original: Callable[..., None], wrapper: Callable[..., None]) -> None:
        self._original = original
        self._wrapper = wrapper
        update_wrapper(self, original)

    def __call__(self, *arguments: Any, **keywords: Any) -> None:
        self._wrapper(self._original, *arguments, **keywords)

    def __repr__(self) -> str:
        return repr(self._original)


def _wrap(name: str, wrapper: Callable[..., None]) -> None:
    """Replace a function of `os`."""
    function = _Replacement(getattr(os, name), wrapper)
    os.supports_dir_fd.add(function)
    setattr(os, name, function)
