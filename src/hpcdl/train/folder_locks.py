"""Keep a second job out of the folders to which a run writes its checkpoints and its model.

Each has a hidden file with a lock of its open file description. That reaches other nodes as a POSIX lock does, but does
not end when a callback reads the file and closes it. It does not keep out other runs of the same process.
"""

from __future__ import annotations

import fcntl
import json
import os
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.checkpoint.folder import folder_of, names_checkpoint
from hpcdl.train.export.staging import hidden_path
from hpcdl.utils.logs import host

if TYPE_CHECKING:
    from mpi4py import MPI

LOCK = ".hpcdl-lock"

_held_files: set[BinaryIO] = set()


def _close_held_files() -> None:
    """Let go of the locks in a forked process, such as a loader's worker, so that they end with the rank."""
    while _held_files:
        _held_files.pop().close()


os.register_at_fork(after_in_child=_close_held_files)


@contextmanager
def locked_folders(
    comm: MPI.Intracomm,
    folders: Iterable[str | Path | None],
    error: type[Exception] = ValueError,
    *,
    is_writer: bool = True,
) -> Iterator[None]:
    """Lock the folders on rank 0 if it `is_writer`, or raise `error` on all ranks (a collective call).

    A folder that cannot be locked, as on a file system without locks, is used without one.
    """
    with ExitStack() as locks:
        if paths := [Path(folder) for folder in folders if folder is not None]:
            with raise_on_all_ranks(comm, error):
                for path in paths if is_writer and comm.rank == 0 else ():
                    with suppress(OSError):  # the run's own checks say why a folder is unusable
                        locks.enter_context(_locked(folder_of(path) if names_checkpoint(path) else path))
        yield


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Hold the folder's lock. Raise ValueError if another job has it."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    path = hidden_path(folder, LOCK)
    if any(_is_at(file, path) for file in _held_files):
        yield
        return
    while True:
        with open(path, "a+b", buffering=0) as file:
            try:
                _lock(file)
            except BlockingIOError, PermissionError:
                _require_earlier_attempt(_read_owner(file), folder, path)
                path.unlink()
                continue
            except OSError:
                path.unlink()
                raise
            if not _is_at(file, path):  # its owner has ended meanwhile, and removed it
                continue
            with suppress(OSError):  # the lock also holds on a full disk
                file.truncate(0)
                file.write(json.dumps(_this_process()).encode())
            try:
                _held_files.add(file)
                yield
            finally:
                _held_files.discard(file)
                with suppress(OSError):
                    if not file.closed and _is_at(file, path):
                        path.unlink()
            return


def _lock(file: BinaryIO) -> None:
    """Lock the whole file until all descriptors of this opening are closed. Do not wait."""
    if sys.platform == "linux":  # `flock` need not reach other nodes, nor meet the POSIX locks of earlier releases
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    else:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _require_earlier_attempt(owner: dict[str, str], folder: Path, path: Path) -> None:
    """Raise ValueError unless SLURM has requeued this job since it took the lock, which a lost node may still hold."""
    this = _this_process()
    if this["job"] and owner.get("job") == this["job"] and int(owner["restarts"]) < int(this["restarts"]):
        return
    job = f" of job {owner['job']}" if owner.get("job") else ""
    process = f" (process {owner['process']}{job} on {owner['host']})" if owner else ""
    raise ValueError(
        f"another run is writing to {folder}{process}: name another folder, or wait until that run has ended. "
        f"If its node is lost, remove {path}"
    )


def _this_process() -> dict[str, str]:
    job = os.environ.get("SLURM_JOB_ID", "")
    restarts = os.environ.get("SLURM_RESTART_COUNT") or "0"
    return {"host": host(), "process": str(os.getpid()), "job": job, "restarts": restarts}


def _read_owner(file: BinaryIO) -> dict[str, str]:
    """Return what the lock's owner has written, which is nothing at first."""
    with suppress(OSError, ValueError):
        file.seek(0)
        return dict(json.load(file))
    return {}


def _is_at(file: BinaryIO, path: Path) -> bool:
    return path.exists() and os.path.samestat(os.fstat(file.fileno()), path.stat())
