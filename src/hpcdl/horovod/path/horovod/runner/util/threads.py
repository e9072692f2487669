"""Horovod's helper for threads, which its own tests import."""

from collections.abc import Callable
from contextlib import nullcontext, suppress
from threading import Thread
from typing import Any


def in_thread(
    target: Callable[..., Any],
    args: tuple[Any, ...] = (),
    name: str | None = None,
    daemon: bool = True,
    silent: bool = False,
) -> Thread:
    """Start a thread that calls `target(*args)`, and return it. With `silent` its exceptions are not reported."""
    if not isinstance(args, tuple):
        raise ValueError(f"args must be a tuple, got {type(args).__name__}: pass a single argument as (argument,)")

    def run() -> None:
        with suppress(BaseException) if silent else nullcontext():
            target(*args)

    thread = Thread(target=run, name=name, daemon=daemon)
    thread.start()
    return thread
