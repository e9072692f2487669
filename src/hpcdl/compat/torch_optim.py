"""What earlier releases had in the modules of `hpcdl.torch.optim`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple


class Row(NamedTuple):
    """Steps that were skipped one after the other. A pickled GradScaler of release 8368694 refers to it."""

    skips: int = 0
    first: str = ""


def lightened(make: Callable[[], Any]) -> Any:
    """Return the optimiser that a function makes, unchanged."""
    return make()


def split(batch: int, ranks: int, most: int) -> tuple[int, int]:
    """Return a rank's samples per backward pass, at most `most`, and the fewest passes that cover the global batch."""
    if batch < 1 or ranks < 1 or most < 1:
        raise ValueError(f"batch={batch}, ranks={ranks} and most={most} must each be at least 1")
    passes = -(-batch // (ranks * most))
    return -(-batch // (ranks * passes)), passes
