"""Which checkpoints of a folder are kept, and the removal of the others.

The same rule applies before a save and after it, so that whatever a killed job has left is gone before room is needed.
A protected checkpoint is never removed, and does not count towards `keep`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.checkpoint.files import (
    COMMON_FILES,
    KEEP,
    MANIFEST,
    CheckpointError,
    is_newer,
    read_manifest,
    sync_directory,
)
from hpcdl.torch.checkpoint.folder import (
    checkpoint_path,
    complete_numbers_in,
    file_mode,
    folder_of,
    is_abandoned,
    numbers_in,
)
from hpcdl.torch.checkpoint.integrity import is_intact, verify_file
from hpcdl.torch.checkpoint.removal import finish_removals, remove, start_removal

if TYPE_CHECKING:
    from mpi4py import MPI

_named_checkpoints: set[tuple[Path, int]] = set()
"""The checkpoints that this process was given by name, each with the time at which its manifest was written."""
_to_protect: dict[Path, set[int]] = {}
"""By folder: the checkpoints that its next save protects. Loading writes nothing."""


def record_named(path: Path, *, saves: bool) -> None:
    """Record, on rank 0, that a checkpoint is loaded by name or, with `saves`, that new ones are saved beside it.

    If there are later ones, the run has gone back: the next save protects them and the named one. `saves` always
    protects the named one.
    """
    folder = folder_of(path).resolve()
    path = path.resolve()
    complete = complete_numbers_in(folder)
    named = {number for number in complete if checkpoint_path(folder, number).resolve() == path}
    later = {number for number in complete if number > max(named, default=-1)}
    identity = path, (path / MANIFEST).stat().st_mtime_ns if (path / MANIFEST).exists() else 0
    if saves and identity in _named_checkpoints:
        later = set()  # this run has saved the later ones itself
    _named_checkpoints.add(identity)
    if later or saves:
        _to_protect.setdefault(folder, set()).update(named, later)


def prune(
    wire: MPI.Intracomm,
    folder: Path,
    keep: int,
    existing: list[int],
    new: int | None = None,
    *,
    in_background: bool = False,
) -> None:
    """Remove unfinished checkpoints, and all but `keep` complete ones (a collective call).

    `existing` are the numbers that this rank saw before the save, and `new` is the checkpoint that it has written.
    `in_background` leaves it to a thread to free the disk space, and the next call waits for that.
    """
    is_root = wire.rank == 0
    with raise_on_all_ranks(wire, CheckpointError):
        finish_removals()
        unprotected = _unprotected(folder) if is_root else []
    surplus = _surplus(wire, folder, wire.bcast(unprotected), keep, new)
    with raise_on_all_ranks(wire, CheckpointError):
        if is_root:
            for number in existing:
                path = checkpoint_path(folder, number)
                if number in surplus or is_abandoned(path):
                    is_older = new is not None and number < new  # no save takes such a number again
                    if in_background and is_older:
                        start_removal(path)
                    else:
                        remove(path)
        # Where rank 0 has seen nothing it may have moved to another node, and the others' files are all that is left.
        remaining = numbers_in(folder) if is_root and (existing or new is not None) else None
    remaining = wire.bcast(remaining)
    with raise_on_all_ranks(wire, CheckpointError):
        if remaining is not None and not is_root:
            for number in set(existing) - set(remaining):
                path = checkpoint_path(folder, number)  # on this node's own disk, if it is still there
                if is_abandoned(path) or (new is not None and (path / MANIFEST).is_file() and not _is_protected(path)):
                    remove(path)


@contextmanager
def verifying_kept(folder: Path, keep: int) -> Iterator[None]:
    """Let a thread of rank 0 read the models that `prune` must verify after the enclosed save, which it then skips."""
    with ThreadPoolExecutor(1, "hpcdl-checkpoint") as pool:
        with suppress(RuntimeError):  # no thread starts while Python exits
            pool.submit(_verify_kept, folder, keep)  # if it fails, `prune` meets the same error
        yield


def _verify_kept(folder: Path, keep: int) -> None:
    unprotected = _unprotected(folder)
    if len(unprotected) < keep:
        return
    for number in unprotected[: keep - 1]:
        path = checkpoint_path(folder, number)
        for name, entry in read_manifest(path)["files"].items():
            if name in COMMON_FILES:
                verify_file(path / name, entry, reread=False)


def _unprotected(folder: Path) -> list[int]:
    """Write the pending `KEEP` files, and return the complete checkpoints that are unprotected, the newest first."""
    complete = sorted(complete_numbers_in(folder), reverse=True)
    for number in _to_protect.get(folder.resolve(), set()).intersection(complete):
        if not _is_protected(path := checkpoint_path(folder, number)):
            (path / KEEP).touch()
            sync_directory(path)
    _to_protect.pop(folder.resolve(), None)
    return [number for number in complete if not _is_protected(checkpoint_path(folder, number))]


def _is_protected(path: Path) -> bool:
    """Return whether the checkpoint has a `KEEP` file, is read-only, or has a newer format."""
    if file_mode(path / KEEP) or not os.access(path, os.W_OK):
        return True
    with suppress(CheckpointError, OSError):
        return is_newer(read_manifest(path))  # which this hpcdl cannot verify
    return False


def _surplus(wire: MPI.Intracomm, folder: Path, unprotected: list[int], keep: int, new: int | None) -> list[int]:
    """Return the numbers to remove: all but the newest `keep` intact ones. Corrupt ones stay if too few are intact."""
    if len(unprotected) <= keep:
        return []
    intact: list[int] = []
    for number in unprotected:
        if len(intact) < keep and (number == new or is_intact(wire, checkpoint_path(folder, number))):
            intact.append(number)
    return (intact + [number for number in unprotected if number not in intact])[keep:]
