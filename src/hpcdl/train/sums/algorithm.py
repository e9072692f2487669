"""The algorithm of a run's collectives, which a resumed run keeps: the bits depend on its order of additions."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

import hpcdl
from hpcdl.collectives.custom_file import FileFunction, names_file
from hpcdl.errors import HpcdlError
from hpcdl.train.checkpoint.lookahead import query_resumed_state
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig

LEGACY_ALLREDUCE = "binary_blocks"
"""The all-reduce of runs whose checkpoints do not record one."""


def algorithm_of(configured: Any) -> Any:
    """Return the all-reduce algorithm of a new run."""
    return configured or "auto"


def name_of(algorithm: Any) -> str:
    """Return the name of an algorithm that may be given as a function."""
    return str(getattr(algorithm, "__name__", algorithm))


def require_algorithm(algorithm: Any, comm: MPI.Intracomm) -> None:
    """Raise ValueError on all ranks if the algorithm does not support this communicator (a collective call)."""
    if algorithm != "nccl":  # which refuses host arrays: the first plan on the model's device checks it
        hpcdl.allreduce(np.zeros(1), comm, algorithm=algorithm)


def algorithm_state(algorithm: Any) -> dict[str, str]:
    """Return what a checkpoint keeps of the algorithm. Of a function it keeps at most the text FILE.py:NAME."""
    return {"algorithm": str(algorithm) if isinstance(algorithm, str | FileFunction) else "auto"}


def resumed_algorithm(configured: Any, current: Any, saved: str, use: Callable[[str], None], label: str) -> str | None:
    """Switch to the saved algorithm by `use`, unless one was configured. Return it, or None if nothing changed.

    If `use` refuses it, the current one stays, and a note says so; `label` names it there.
    """
    if configured or saved == current:
        return None
    if names_file(saved):
        note = "using the %s %s instead of the run's %s, as a checkpoint never runs a file: pass --algorithm %s"
        logger.info(note, label, current, saved, saved)
        return None
    try:
        use(saved)
    except (ValueError, HpcdlError) as error:  # on all ranks: it cannot serve this number of them
        logger.info("using the %s %s instead of the run's %s: %s", label, current, saved, error)
        return None
    return saved


def resumed_allreduce(configured: Any, current: Any, state: dict[str, Any], comm: MPI.Intracomm) -> Any:
    """Return the all-reduce to resume with: the saved one, unless it fails or one is configured (a collective call)."""
    saved = state.get("algorithm", LEGACY_ALLREDUCE)
    return (
        resumed_algorithm(configured, current, saved, lambda name: require_algorithm(name, comm), "all-reduce")
        or current
    )


def initial_allreduce(config: TrainConfig, comm: MPI.Intracomm) -> Any:
    """Return the all-reduce for sums that cannot change it later, so also that of a resumed run (a collective call)."""
    configured = getattr(config.mode_options, "algorithm", None)
    saved = query_resumed_state(config, comm, lambda state: state.get("common", {}).get("algorithm")) or "auto"
    return resumed_allreduce(configured, algorithm_of(configured), {"algorithm": saved}, comm)
