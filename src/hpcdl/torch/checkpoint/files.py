"""A checkpoint's files: their names, durable writes, checksums and the manifest."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import torch

from hpcdl.errors import HpcdlError
from hpcdl.torch.checkpoint.mapping import check_loadable

FORMAT = "hpcdl checkpoint"
MANIFEST, MODEL_FILE, RANKS_FILE, DTENSOR_FOLDER = "manifest.json", "model.pt", "ranks.pt", "sharded"
FROZEN = "frozen.pt"
"""The model's frozen weights, if they are saved separately. A folder's checkpoints share this file by hard links."""
COMMON_FILES = (MODEL_FILE, FROZEN)
"""The files that rank 0 reads for all."""
KEEP = "keep"
"""An empty file that exempts its checkpoint from removal."""
NEWEST_VERSION = 3
"""Version 3 adds DTensors, frozen.pt and several optimizers to version 2, and is written only with one of them."""
LISTED_FILE = re.compile(r"model\.pt|frozen\.pt|ranks\.pt|rank-\d+\.pt|shard-\d+\.bin|sharded/[^/]+")
"""The files that a manifest may list."""
CHUNK_BYTES = 4 << 20
"""How much of a file or a tensor is in memory at once."""


class CheckpointError(HpcdlError):
    """A checkpoint could not be written, is corrupt, or does not match the model. Raised on all ranks."""


def rank_file(rank: int) -> str:
    """Return the name of the file for a rank's own state."""
    return f"rank-{rank}.pt"


def shard_file(rank: int) -> str:
    """Return the name of the file for a rank's shards."""
    return f"shard-{rank}.bin"


class _HashingFile:
    """A file to write to, which counts and hashes what is written."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.bytes = 0
        self.sha256 = hashlib.sha256()
        self.error: OSError | None = None

    def write(self, data: bytes) -> int:
        try:
            self.file.write(data)
        except OSError as error:
            self.error = error
            raise
        self.bytes += len(data)
        self.sha256.update(data)
        return len(data)

    def flush(self) -> None:
        self.file.flush()


@contextmanager
def os_errors_with_path(path: Path) -> Iterator[None]:
    """Turn an OSError into a CheckpointError that names the path, which errors of writing and closing lack."""
    try:
        yield
    except OSError as error:
        raise CheckpointError(f"{path}: {error.strerror or error}") from error


def write(path: Path, fill: Callable[[Any], object]) -> dict[str, Any]:
    """Write and sync a file under a temporary name, then rename it. Return its entry in the manifest."""
    temporary = path.with_name(f"{path.name}.partial")
    with os_errors_with_path(path), open(temporary, "wb") as file:
        hashing = _HashingFile(file)
        try:
            fill(hashing)
            file.flush()
            os.fsync(file.fileno())
        except Exception as error:
            # torch.save replaces the error of a full disk with an obscure one.
            reason = hashing.error or error
            raise CheckpointError(f"{path}: {getattr(reason, 'strerror', None) or reason}") from error
    os.replace(temporary, path)
    return {"bytes": hashing.bytes, "sha256": hashing.sha256.hexdigest()}


def write_tensors(path: Path, content: dict[Any, Any]) -> dict[str, Any]:
    """Write a file with `torch.save`, and check that it loads. Return its entry in the manifest."""
    entry = write(path, lambda file: torch.save(content, file))
    try:
        check_loadable(path, content)
    except Exception as error:
        reason = str(error).partition("\n")[0]
        raise CheckpointError(f"{path} could not be loaded again by torch {torch.__version__}: {reason}") from error
    return entry


def write_manifest(path: Path, manifest: dict[str, Any]) -> None:
    """Durably write the manifest, which completes the checkpoint in this directory."""
    sync_directory(path)  # the other files' names must be durable first
    write(path / MANIFEST, lambda file: file.write(_manifest_text(manifest).encode()))
    sync_directory(path)
    sync_directory(path.parent)


def _manifest_text(manifest: dict[str, Any]) -> str:
    """Return the manifest as JSON, with its checksum added."""
    checksum = hashlib.sha256(json.dumps(manifest).encode()).hexdigest()
    return json.dumps({**manifest, "sha256": checksum}, indent=1) + "\n"


def read_manifest(path: Path) -> dict[str, Any]:
    """Return the manifest of the checkpoint in this directory. Raise CheckpointError if it is corrupt."""
    path /= MANIFEST
    try:
        text = path.read_text("utf-8")
        manifest: dict[str, Any] = json.loads(text)
        if is_newer(manifest):
            return manifest  # to be refused by its version: its checksum may be of another kind
        del manifest["sha256"]
        is_intact = _manifest_text(manifest) == text
    except ValueError, KeyError, TypeError:
        is_intact = False
    if not is_intact:
        raise CheckpointError(f"{path} is corrupt: it is not the text that was written")
    if manifest["format"] != FORMAT:
        raise CheckpointError(f"{path} has the format {manifest['format']!r}, not {FORMAT!r}")
    if not _is_well_formed(manifest):
        raise CheckpointError(f"{path} is corrupt: it does not list the step, the ranks and the files of a checkpoint")
    return manifest


def is_newer(manifest: dict[str, Any]) -> bool:
    """Return whether a later release of hpcdl has written this manifest."""
    return bool(manifest["format"] == FORMAT and manifest["version"] > NEWEST_VERSION)


def _is_well_formed(manifest: dict[str, Any]) -> bool:
    """Return whether the manifest has a step, a rank count, and a size for each file, with valid file names only."""
    files = manifest.get("files")
    if not isinstance(files, dict) or MODEL_FILE not in files or not {"step", "ranks"} <= manifest.keys():
        return False
    return all(
        LISTED_FILE.fullmatch(name) and isinstance(entry, dict) and "bytes" in entry for name, entry in files.items()
    )


def entry_of(path: Path) -> dict[str, Any]:
    """Read a file and return its entry in the manifest."""
    with open(path, "rb", buffering=0) as file:
        digest = hashlib.file_digest(file, "sha256")
        return {"bytes": file.tell(), "sha256": digest.hexdigest()}


def verify(path: Path, entry: dict[str, Any]) -> None:
    """Raise CheckpointError unless the file matches its entry. Version 1 has no checksums of shards."""
    try:
        size = path.stat().st_size
        if not path.is_file():  # reading a pipe or a device may never end
            raise CheckpointError(f"{path} is corrupt: it is not a regular file")
        if size != entry["bytes"]:
            raise CheckpointError(f"{path} is corrupt: it has {size} bytes, {entry['bytes']} were written")
        if "sha256" in entry and entry_of(path) != entry:
            raise CheckpointError(f"{path} is corrupt: its sha256 is not the one in the manifest")
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error


def sync_directory(folder: Path) -> None:
    """Flush a directory's entries to the disk, where permissions and the file system allow it."""
    try:
        descriptor = os.open(folder, os.O_RDONLY)
    except PermissionError:
        return  # a directory can be writable but not readable
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some file systems can sync only files
            raise OSError(error.errno, error.strerror, str(folder)) from error
    finally:
        os.close(descriptor)
