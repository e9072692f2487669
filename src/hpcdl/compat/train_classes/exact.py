"""The class interface of bitwise reproducible training."""

from __future__ import annotations

from typing import Any

from hpcdl.compat.train_classes.trainer import OfStrategy, Trainer
from hpcdl.train.config import SameResultConfig


class SameResult(Trainer):
    """Synchronous training with the same bits on any number of ranks. See `SameResultConfig` and `Trainer`."""

    exact: Any = OfStrategy("exact")

    def __init__(self, *args: Any, audit: float = 0.0, **options: Any) -> None:
        super().__init__(*args, **{"mode": SameResultConfig(audit=audit), **options})
