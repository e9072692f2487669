"""The algorithm of a run's collectives, which a resumed run keeps: the bits depend on its order of additions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcdl.errors import HpcdlError
from hpcdl.logs import logger


def algorithm_of(configured: Any, saved: dict[str, Any] | None = None) -> Any:
    """Return the all-reduce algorithm: the configured one, else that of the resumed run, else auto."""
    # Checkpoints without one are of a release whose default it was.
    return configured or ("auto" if saved is None else saved.get("algorithm", "binary_blocks"))


def algorithm_state(algorithm: Any) -> dict[str, str]:
    """Return what a checkpoint keeps of the algorithm; a function cannot be kept."""
    return {"algorithm": algorithm if isinstance(algorithm, str) else "auto"}


def resumed_algorithm(configured: Any, current: Any, saved: str, use: Callable[[str], None], what: str) -> str | None:
    """Switch to the saved algorithm by `use`, unless one was configured. Return it, or None if nothing has changed.

    If `use` refuses it, the current one stays, and a note says so; `what` names it there.
    """
    if configured or saved == current:
        return None
    try:
        use(saved)
    except (ValueError, HpcdlError) as error:  # on all ranks: it cannot serve this number of them
        logger.info("using the %s %s instead of the run's %s: %s", what, current, saved, error)
        return None
    return saved
