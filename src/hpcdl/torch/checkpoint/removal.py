"""Removing a checkpoint, at once or with a thread that frees its disk space."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from threading import Thread

from hpcdl.torch.checkpoint.files import MANIFEST, MODEL_FILE
from hpcdl.torch.checkpoint.folder import PARTIAL_MANIFEST

MAX_OPEN_FILES = 64
"""At most this many files of a checkpoint, the largest, are held open."""

_removals: list[Thread] = []


def remove(path: Path) -> None:
    """Remove a checkpoint. If it is a symbolic link, remove only the link."""
    if path.is_symlink():
        path.unlink(missing_ok=True)
    else:
        # In this order, a checkpoint that is half removed looks neither corrupt nor finished.
        with suppress(OSError):  # the disk may be full
            (path / PARTIAL_MANIFEST).touch()
        (path / MANIFEST).unlink(missing_ok=True)
        with suppress(OSError):
            (path / MODEL_FILE).unlink()
        shutil.rmtree(path, ignore_errors=True)


def start_removal(path: Path) -> None:
    """Unlink a checkpoint's files now, but keep them open, so that a thread's `close` does the slow freeing."""
    descriptors: list[int] = []
    with suppress(OSError):
        files = [] if path.is_symlink() else [file for file in path.iterdir() if file.is_file()]
        for file in sorted(files, key=lambda file: -file.stat().st_size)[:MAX_OPEN_FILES]:
            descriptors.append(os.open(file, os.O_RDONLY))
    try:
        remove(path)
    finally:
        _removals.append(Thread(target=_close, args=(descriptors, path), name="hpcdl-checkpoint"))
        _removals[-1].start()


def finish_removals() -> None:
    """Wait until the space of all removed checkpoints is free."""
    while _removals:
        _removals.pop().join()


def _close(descriptors: list[int], path: Path) -> None:
    """Close the files of a removed checkpoint, and remove its directory if it is still there."""
    for descriptor in descriptors:
        with suppress(OSError):
            os.close(descriptor)
    with suppress(OSError):
        path.rmdir()  # NFS keeps an open file under another name
