"""Verifying a checkpoint against its manifest, with the files divided among the ranks."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.checkpoint.files import (
    COMMON_FILES,
    FROZEN,
    RANKS_FILE,
    CheckpointError,
    rank_file,
    read_manifest,
    verify,
)

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_REMEMBERED = 4096
_verified: dict[object, tuple[Any, ...]] = {}
"""The files that this process has read and found intact, each with its status at that time."""


class CorruptCheckpointError(CheckpointError):
    """This checkpoint is corrupt; an older one may be intact."""


def manifest_of(wire: MPI.Intracomm, path: Path) -> dict[str, Any]:
    """Return the manifest, which rank 0 reads (a collective call). Raise CorruptCheckpointError if it is corrupt."""
    with raise_on_all_ranks(wire, CorruptCheckpointError):
        manifest = read_manifest(path) if wire.rank == 0 else None
    received: dict[str, Any] = wire.bcast(manifest)
    return received


def verify_files(wire: MPI.Intracomm, path: Path, files: dict[str, Any], *, reread: bool) -> None:
    """Raise CorruptCheckpointError on all ranks unless these files match their entries in the manifest."""
    with raise_on_all_ranks(wire, CorruptCheckpointError):
        for name in _files_of_rank(wire, files):
            verify_file(path / name, files[name], reread=reread)


def verify_file(file: Path, entry: dict[str, Any], *, reread: bool) -> None:
    """Raise CheckpointError unless a file matches its manifest entry.

    A file that this process has verified, and that has not changed since, is read only with `reread`.
    """
    key, status = _identity_and_status(file, entry)
    previous = _verified.pop(key, None)
    if reread or status is None or status != previous:
        verify(file, entry)
    if len(_verified) >= MAX_REMEMBERED:
        for oldest in [*_verified][:1]:  # a background save may add one meanwhile
            _verified.pop(oldest, None)
    _verified[key] = status or ()


def is_intact(wire: MPI.Intracomm, path: Path) -> bool:
    """Return whether all files of a checkpoint match its manifest (a collective call)."""
    try:
        verify_files(wire, path, manifest_of(wire, path)["files"], reread=False)
    except CorruptCheckpointError:
        return False
    return True


def replicated_files(files: dict[str, Any]) -> dict[str, Any]:
    """Return the entries that are needed to load everything but the other ranks' own states."""
    return {name: entry for name, entry in files.items() if name == rank_file(0) or not name.startswith("rank-")}


def _files_of_rank(wire: MPI.Intracomm, files: dict[str, Any]) -> list[str]:
    """Return the files that this rank verifies. Where possible it wrote them, since the disk may be node-local."""
    names = [name for name in (*COMMON_FILES, RANKS_FILE) if name in files] if wire.rank == 0 else []
    by_rank = [name for name in files if name.startswith(("rank-", "shard-"))]
    names += [name for name in by_rank if int(Path(name).stem.partition("-")[2]) % wire.size == wire.rank]
    return names + [name for name in files if "/" in name][wire.rank :: wire.size]


def _identity_and_status(file: Path, entry: dict[str, Any]) -> tuple[object, tuple[Any, ...] | None]:
    """Return a file's key in `_verified`, and values that change with its content (None if it is missing)."""
    try:
        status = file.stat()
    except OSError:
        return file, None
    if file.name == FROZEN:  # each link changes its ctime; a save reads it again before it adds one
        return (status.st_dev, status.st_ino), (status.st_size, status.st_mtime_ns, entry)
    return file, (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, entry)
