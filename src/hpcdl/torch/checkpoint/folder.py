"""The numbered checkpoints of a folder: which exist, which is next, and what a path means."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hpcdl.torch.checkpoint.files import (
    DTENSOR_FOLDER,
    FORMAT,
    LISTED_FILE,
    MANIFEST,
    MODEL_FILE,
    rank_file,
    sync_directory,
)

NAME = re.compile(r"checkpoint-(\d{6,})")
UNFINISHED = re.compile(rf"({LISTED_FILE.pattern})(\.partial)?|{DTENSOR_FOLDER}|manifest\.json\.partial|\.nfs\w+")
"""What the directory of an unfinished checkpoint may hold. NFS renames a removed file that is still open."""
PARTIAL_MANIFEST = f"{MANIFEST}.partial"
"""Marks a checkpoint that is being written or removed. The last step of a save renames it to the manifest."""


def checkpoint_path(folder: Path, number: int) -> Path:
    """Return the path of the checkpoint with this number."""
    return folder / f"checkpoint-{number:06}"


def file_mode(path: Path) -> int:
    """Return the path's type and permissions, or 0 if nothing is there. Raise OSError if that cannot be told.

    `Path.exists` takes a failing disk or a missing permission for absence, and a run would then start from scratch.
    """
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return 0


def numbers_in(folder: Path) -> list[int]:
    """Return the numbers of the checkpoints in a folder, including incomplete ones."""
    names = os.listdir(folder) if file_mode(folder) else []
    return [int(match[1]) for match in map(NAME.fullmatch, names) if match]


def complete_numbers_in(folder: Path) -> list[int]:
    """Return the numbers of the checkpoints that have a manifest."""
    manifests = {number: checkpoint_path(folder, number) / MANIFEST for number in numbers_in(folder)}
    return [number for number, manifest in manifests.items() if stat.S_ISREG(file_mode(manifest))]


def create_directory(path: Path) -> bool:
    """Create a checkpoint's directory. Return False if it exists: of all ranks on one disk, one gets True."""
    if not path.parent.is_dir():
        path.parent.mkdir(parents=True, exist_ok=True)
        sync_directory(path.parent.parent)
    try:
        path.mkdir()
    except FileExistsError:
        return False
    return True


def create_next(folder: Path, number: int) -> int:
    """Create the directory with this number, or with the next that no other job has taken. Return its number."""
    while not create_directory(checkpoint_path(folder, number)):
        number += 1
    return number


@contextmanager
def locked(path: Path) -> Iterator[bool]:
    """Lock a checkpoint's directory against removal by another job, and yield False if another process has the lock.

    The lock ends with its process. On a file system that has no locks, this yields True.
    """
    descriptor = os.open(path, os.O_RDONLY)
    is_free = True
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free
    finally:
        os.close(descriptor)


def may_be_finished(path: Path) -> bool:
    """Return whether the directory has weights and no mark of an unfinished save. It may have lost its manifest."""
    return bool(file_mode(path / MODEL_FILE)) and not (path / PARTIAL_MANIFEST).exists()


def is_abandoned(path: Path) -> bool:
    """Return whether the directory is an unfinished checkpoint that nobody is writing, and holds no other files."""
    try:
        with locked(path) as is_free:
            return is_free and all(map(UNFINISHED.fullmatch, os.listdir(path))) and not may_be_finished(path)
    except OSError:
        return False


# ---- a checkpoint in place of its folder ---------------------------------------------------------------------------


def is_checkpoint(path: Path) -> bool:
    """Return whether the directory is a single checkpoint, whatever its name, rather than a folder of them."""
    if not path.is_dir() or complete_numbers_in(path):
        return False
    if (path / rank_file(0)).exists() and (NAME.fullmatch(path.name) or (path / MANIFEST).exists()):
        return True
    if not (path / MANIFEST).is_file():
        return False
    with open(path / MANIFEST, "rb") as file:
        return FORMAT.encode() in file.read(100)


def names_checkpoint(path: Path) -> bool:
    """Return whether a path to load from means one checkpoint, which may be unfinished or missing."""
    if is_checkpoint(path):
        return True
    if not re.fullmatch(r"checkpoint-\d+", path.name) or numbers_in(path):
        return False
    # checkpoint-4711042 may well be a new folder that is named after its job.
    return path.name.startswith("checkpoint-0") or bool(complete_numbers_in(path.parent))


def folder_of(checkpoint: Path) -> Path:
    """Return the folder that a checkpoint lies in. A link such as `latest` is followed."""
    is_indirect = checkpoint.name in ("", "..") or (checkpoint.is_symlink() and not NAME.fullmatch(checkpoint.name))
    return (checkpoint.resolve() if is_indirect else checkpoint).parent


def candidates(path: Path) -> list[Path]:
    """Return the complete checkpoints that a path stands for, the newest first."""
    if is_checkpoint(path):
        return [path]
    return [checkpoint_path(path, number) for number in sorted(complete_numbers_in(path), reverse=True)]
