"""A checkpoint from the creation of its directory to its manifest. Its files may be written by a thread meanwhile.

The thread only writes: all messages between ranks come from the thread that calls the methods.
"""

from __future__ import annotations

import atexit
import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.diagnostics.job_abort import report
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.folder import (
    PARTIAL_MANIFEST,
    checkpoint_path,
    create_directory,
    create_next,
    locked,
    numbers_in,
)
from hpcdl.torch.checkpoint.integrity import is_intact, verify_file
from hpcdl.torch.checkpoint.retention import prune
from hpcdl.torch.checkpoint.snapshot import Snapshot
from hpcdl.utils.exit_status import fail_after_exit
from hpcdl.utils.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI

Entries = dict[str, Any]
"""The manifest's entries for the files that one rank has written."""

EXIT_PATIENCE_S = 30.0
"""How long rank 0 waits at exit for another rank's file, while nothing is written to the checkpoint."""

_warned_folders: set[Path] = set()
"""The folders for which this process has warned that other ranks name other ones."""
_dropped: dict[str, PendingCheckpoint] = {}
"""By their paths on rank 0, the checkpoints that the program has dropped without `wait` or `close`."""
_referenced_checkpoints: WeakSet[PendingCheckpoint] = WeakSet()
"""On rank 0, the checkpoints that were begun in the background, and that the program still refers to."""


class PendingCheckpoint:
    """A checkpoint that `start_checkpoint` has begun. It is complete once all ranks have called `wait`."""

    _is_open = False

    def __init__(self, wire: MPI.Intracomm, folder: Path, keep: int, manifest: dict[str, Any]) -> None:
        """Remove surplus checkpoints, and create and lock the new one's directory (a collective call)."""
        _complete_dropped(wire)
        self._wire = wire
        self._keep = keep
        self.manifest = manifest
        self.written: Entries = {}
        self._writer: Future[Entries] | None = None
        self._lock = ExitStack()
        self._files_of_others: list[str] = []
        """On rank 0, the names of the files that the other ranks' threads write."""
        self._error = ""
        self._is_complete = False
        self._is_root = is_root = wire.rank == 0
        self._owns_directory = is_root
        """True on one rank of each disk: the one that creates the directory there, and removes it after an error."""
        with raise_on_all_ranks(wire, CheckpointError):
            self._existing_numbers = numbers_in(folder)
        number = 1 + max(wire.allgather(max(self._existing_numbers, default=0)))
        prune(wire, folder, keep, self._existing_numbers)
        with raise_on_all_ranks(wire, CheckpointError):
            if is_root:
                number = create_next(folder, number)
                self._lock.enter_context(locked(checkpoint_path(folder, number)))
                (checkpoint_path(folder, number) / PARTIAL_MANIFEST).touch()
        self._number, self._name = wire.bcast((number, str(checkpoint_path(folder.absolute(), number))))
        self.path = checkpoint_path(folder, self._number)
        """The checkpoint's directory."""
        self._is_open = True

    def __del__(self) -> None:
        """Keep an open checkpoint for the next save, since completing it takes all ranks."""
        if self._is_open:
            _dropped[self._name] = self

    def is_written(self) -> bool:
        """Return whether all ranks have written their files, so that `wait` takes little time (a collective call)."""
        return all(self._wire.allgather(self._writer is None or self._writer.done()))

    def wait(self) -> Path:
        """Complete the checkpoint, remove surplus older ones, and return its path (a collective call).

        Raise CheckpointError on all ranks if it could not be written. The earlier checkpoints are then unchanged.
        """
        if self._error:
            raise CheckpointError(self._error)
        if not self._is_complete:
            with self.removed_on_error():
                self._complete()
            self._is_complete = True
            self.close()
            prune(
                self._wire,
                self.path.parent,
                self._keep,
                self._existing_numbers,
                self._number,
                in_background=bool(self._writer),
            )
        return self.path

    def close(self) -> None:
        """Wait for this rank's writer and release the checkpoint, without communicating with other ranks.

        If it is incomplete, the next save removes it.
        """
        self._is_open = False
        if self._writer:
            self._writer.exception()  # waits
        self._lock.close()

    # ---- for saving.py -------------------------------------------------------------------------------------------

    def create_on_other_disks(self, *, needs_one_disk: bool) -> None:
        """Create the directory on the ranks that do not share rank 0's file system (a collective call)."""
        with raise_on_all_ranks(self._wire, CheckpointError):
            if self._wire.rank and not self.path.exists():
                if needs_one_disk:
                    raise CheckpointError(f"{self.path} is not seen by all ranks, as a sharded model needs it")
                self._owns_directory = create_directory(self.path)

    def write_in_background(self, write: Callable[[], Entries], snapshot: Snapshot) -> None:
        """Start a thread that writes this rank's files, and then releases the snapshot of their data."""
        pool = ThreadPoolExecutor(1, "hpcdl-checkpoint")
        self._writer = pool.submit(_write_and_verify, write, snapshot, self.path)
        pool.shutdown(wait=False)

    def complete_at_exit(self, names: list[str]) -> None:
        """Tell rank 0 what it needs to complete the checkpoint alone, as other ranks may end first (a collective call).

        `names` are the files that this rank's thread writes.
        """
        for written, unwritten in (self._wire.gather((self.written, names)) or [])[1:]:
            self.written |= written
            self._files_of_others += unwritten
        if self._is_root:
            _referenced_checkpoints.add(self)
            _watch_exit()

    @contextmanager
    def removed_on_error(self) -> Iterator[None]:
        """Return a context that removes the directory from all disks if the ranks raise a CheckpointError in it."""
        try:
            yield
        except BaseException as error:
            self._error = str(error) or type(error).__name__
            self.close()
            if isinstance(error, CheckpointError):
                if self._owns_directory:
                    shutil.rmtree(self.path, ignore_errors=True)
                self._wire.Barrier()
            raise

    def _complete(self) -> None:
        """Wait for all ranks' files, and write the manifest on rank 0 (a collective call)."""
        wire = self._wire
        path = self.path
        with raise_on_all_ranks(wire, CheckpointError):
            self.written |= self._writer.result() if self._writer else {}
        reports = wire.gather((path.parent.absolute(), self.written)) or []
        entries = {name: entry for _, written in reports for name, entry in written.items()}
        with raise_on_all_ranks(wire, CheckpointError):
            if wire.rank == 0:
                files.write_manifest(path, {**self.manifest, "files": entries})
                _warn_of_other_folders(path, reports)
        # Verify it now: by the next save it would be the only checkpoint.
        if self._keep == 1 and not is_intact(wire, path):
            raise CheckpointError(f"{wire.bcast(path)} does not read back as it was written: check the disk")

    def _complete_alone(self) -> None:
        """On rank 0, wait for all ranks' files and write the manifest, without communicating."""
        path = Path(self._name)
        entries = self.written | (self._writer.result() if self._writer else {})
        for name in self._files_of_others:
            _wait_for_file(path / name)
            entries[name] = files.entry_of(path / name)
        files.write_manifest(path, {**self.manifest, "files": entries})


def _complete_dropped(wire: MPI.Intracomm) -> None:
    """Complete this communicator's checkpoints that all ranks have dropped (a collective call)."""
    names = [name for name, pending in _dropped.copy().items() if pending._wire is wire]
    names_by_rank = wire.allgather(names)
    for name in sorted(set(names).intersection(*names_by_rank)):
        pending = _dropped.pop(name)
        if all(wire.allgather(pending.path.exists())):
            pending.wait()
        else:  # the program has removed it
            pending.close()


def _warn_of_other_folders(path: Path, reports: list[tuple[Path, Entries]]) -> None:
    """Warn once if a rank has written files into a folder of another name, given each rank's folder and files.

    It is no error, as the nodes' own disks may have different names.
    """
    root_folder = reports[0][0]
    for rank, (folder, written) in enumerate(reports):
        if folder == root_folder or root_folder in _warned_folders:
            continue
        if not all((path / name).exists() for name in written):
            _warned_folders.add(root_folder)
            warn(
                f"rank {rank} saves its part of the checkpoint in {folder}, but rank 0 in {root_folder}: it can be "
                "resumed only if each rank names the same folder as now. Pass one folder on all ranks; if its name "
                "has the time or a random part, choose it on rank 0 and broadcast it"
            )


def _write_and_verify(write: Callable[[], Entries], snapshot: Snapshot, path: Path) -> Entries:
    """Write the files and verify them, so that the next save need not. Return their manifest entries."""
    written = write()
    snapshot.release()
    for name, entry in written.items():
        verify_file(path / name, entry, reread=True)
    return written


def _wait_for_file(file: Path) -> None:
    """Wait until another rank has renamed its finished file to this. Raise CheckpointError if the writing stalls."""
    sizes: list[int] = []
    deadline = 0.0
    while not file.exists():
        previous_sizes = sizes
        with suppress(FileNotFoundError):  # a file was renamed meanwhile
            sizes = sorted(each.stat().st_size for each in file.parent.iterdir())
        if sizes != previous_sizes or not deadline:
            deadline = time.monotonic() + EXIT_PATIENCE_S
        elif time.monotonic() > deadline:
            raise CheckpointError(f"another rank has not written {file.name}, or has a disk of its own")
        time.sleep(0.05)


@cache
def _watch_exit() -> None:
    atexit.register(_complete_open, os.getpid())


def _complete_open(pid: int) -> None:
    """On rank 0, complete the checkpoints that the program leaves open and has not removed, or fail the program."""
    if os.getpid() != pid:  # a forked child
        return
    for pending in {*_referenced_checkpoints, *_dropped.values()}:
        if pending._is_open and pending._is_root and Path(pending._name).exists():
            try:
                pending._complete_alone()
            except Exception as error:
                report(
                    f"hpcdl: {pending._name} was still open at exit, and could not be completed: {error}. On all "
                    "ranks, call wait() of what start_checkpoint returns, or finish_saving() of the run\n"
                )
                fail_after_exit()
