"""Reads the trainer's state in a checkpoint before the run is built, for choices that a resume cannot change later."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from hpcdl.comm.waits import watched
from hpcdl.torch.checkpoint.files import rank_file
from hpcdl.torch.checkpoint.folder import candidates

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig


def query_resumed_state[T](config: TrainConfig, comm: MPI.Intracomm, query: Callable[[dict[str, Any]], T]) -> T | None:
    """Return `query(state)` for the trainer's state that is to be resumed; None without one (a collective call)."""
    if not config.resume or config.checkpoint is None:
        return None
    return query_state(Path(config.checkpoint), comm, query)


def query_state[T](folder: Path, comm: MPI.Intracomm, query: Callable[[dict[str, Any]], T]) -> T | None:
    """Return `query(state)` for a folder's newest checkpoint, or the one that is named; else None (collective)."""
    saved = newest_state(folder) if comm.rank == 0 else None
    answer: T | None = watched(comm).bcast(query(saved) if isinstance(saved, dict) else None)
    return answer


def newest_state(folder: Path) -> Any:
    """Return the trainer's state in the newest readable checkpoint, without loading tensors; None if there is none."""
    # The resume itself reports whatever cannot be read.
    with suppress(OSError):
        for path in candidates(folder):
            with suppress(Exception):
                return torch.load(path / rank_file(0), map_location="cpu", weights_only=True, mmap=True)["sampler"]
    return None
