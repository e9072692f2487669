"""Horovod's elastic training, which is refused on use: programs may import it for an option that they do not take."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn


def _refuse(name: str) -> NoReturn:
    raise NotImplementedError(
        f"hpcdl has no hvd.elastic.{name}: train on a fixed number of ranks and resume from checkpoints, or see "
        "hpcdl.survive for training that continues without failed ranks"
    )


def run(func: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a function so that calling it raises NotImplementedError."""
    return wraps(func)(lambda *args, **kwargs: _refuse("run"))


class TorchState:
    """Raises NotImplementedError."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        _refuse("TorchState")


class ElasticSampler:
    """Raises NotImplementedError."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        _refuse("ElasticSampler")
