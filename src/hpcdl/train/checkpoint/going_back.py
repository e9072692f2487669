"""After a requeue, a SLURM job continues from its own newest checkpoint.

It does so without --resume too, and also if it names an earlier checkpoint, to which it goes back only once.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.comm.waits import watched
from hpcdl.torch.checkpoint.folder import candidates, folder_of, names_checkpoint
from hpcdl.train.checkpoint.lookahead import newest_state

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig

KEY = "went_back"
"""The key of the trainer's state that says which command of which job has written it, and in which attempt."""


def after_requeue(config: TrainConfig, comm: MPI.Intracomm) -> tuple[TrainConfig, dict[str, Any] | None]:
    """Return the configuration to run, and what its checkpoints record under KEY, if anything (a collective call)."""
    if config.checkpoint is None:
        return config, None
    named = Path(config.checkpoint)
    attempt = own_newest = None
    with suppress(OSError):  # the resume says why the folder is unusable
        is_jobs_first_rank = comm.rank == 0 and "SLURM_JOB_ID" in os.environ
        if is_jobs_first_rank and config.resume and names_checkpoint(named):
            attempt = _this_attempt(config)
            own_newest = _own_newest(folder_of(named), attempt)
        elif is_jobs_first_rank and not config.resume and not names_checkpoint(named):
            attempt = _this_attempt(config)
            own_newest = named if _is_own_folder(named, attempt) else None
    attempt, own_newest = watched(comm).bcast((attempt, own_newest))
    return replace(config, checkpoint=own_newest, resume=True) if own_newest else config, attempt


def _this_attempt(config: TrainConfig) -> dict[str, Any]:
    """Describe the command by what a resume may change, as one job may go back several times to try other rates."""
    recipe = config.recipe
    settings = config.checkpoint, recipe.lr, recipe.momentum, recipe.weight_decay
    return {
        "command": [os.environ["SLURM_JOB_ID"], *map(str, settings)],
        "restarts": int(os.environ.get("SLURM_RESTART_COUNT") or 0),
    }


def _is_own_folder(folder: Path, this: dict[str, Any]) -> bool:
    """Return whether the job is requeued, and no other run has written the folder's newest checkpoint."""
    if not this["restarts"]:
        return False
    # A lost node may have cut off the first save.
    return not candidates(folder) or _own_newest(folder, this) == folder


def _own_newest(folder: Path, this: dict[str, Any]) -> Path | None:
    """Return the newest checkpoint that this command wrote before the requeue; the folder if none there is newer."""
    checkpoints = candidates(folder) if this["restarts"] else []
    for path in checkpoints:
        state = newest_state(path)
        earlier = state.get(KEY) if isinstance(state, dict) else None
        if earlier and earlier["command"] == this["command"]:
            if earlier["restarts"] >= this["restarts"]:  # the job goes back once more
                return None
            return folder if path == checkpoints[0] else path
    return None
