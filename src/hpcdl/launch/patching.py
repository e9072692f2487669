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
def environment_with(variables: Mapping[str, str], hiding: tuple[str, ...] = ()) -> Iterator[None]:
    """Set these environment variables during the block, and hide the others that have one of these prefixes."""
    previous = {name: value for name, value in os.environ.items() if name in variables or name.startswith(hiding)}
    for name in previous.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables.keys() - previous.keys():
            os.environ.pop(name, None)
        os.environ.update(previous)
