"""Helpers to change torch's functions, and the environment."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from inspect import signature
from typing import Any


def wrap_with_arguments(original: Any, wrapper: Callable[[Any, dict[str, Any]], Any]) -> Any:
    """Return a function like `original` that calls `wrapper(original, arguments by name)`."""
    return wraps(original)(
        lambda *args, **kwargs: wrapper(original, signature(original).bind(*args, **kwargs).arguments)
    )


def replace(package: str, name: str, new: object) -> None:
    """Replace a package's attribute, also in those of its modules that have imported it."""
    old = getattr(sys.modules[package], name)
    for path, module in [*sys.modules.items()]:
        if path.startswith(package) and getattr(module, "__dict__", {}).get(name) is old:
            setattr(module, name, new)


@contextmanager
def environment_with(variables: Mapping[str, str]) -> Iterator[None]:
    """Give existing environment variables other values during the block."""
    previous = {name: os.environ[name] for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.update(previous)
