"""Stop a program that calls a trainer's `train()` as if that trained, and never iterates over the result."""

from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import Callable, Generator
from typing import Any, Self

from hpcdl.diagnostics.job_abort import has_failed, report
from hpcdl.train.progress import Figures
from hpcdl.utils.exit_status import fail_after_exit

NEVER_ITERATED = "train() took no step, as its result was never iterated: call fit(), or loop over train()"


class IterationGuard:
    """Knows whether the program has used the last result of `train()`. If it exits without, it fails."""

    def __init__(self) -> None:
        self._unused: weakref.ref[_Epochs] | None = None

    def watch(self, epochs: Generator[Figures], *, reports: bool) -> Generator[Figures]:
        """Return the generator, to be used. With `reports`, this rank prints the error at exit."""
        self.settle()
        watched = _Epochs(epochs, self.settle)
        self._unused = weakref.ref(watched)
        atexit.register(self._fail, os.getpid(), reports)
        return watched

    def settle(self) -> None:
        """Expect no further use."""
        if self._unused is not None:
            self._unused = None
            atexit.unregister(self._fail)

    def check(self) -> None:
        """Raise RuntimeError, once, if the program has dropped the generator unused."""
        if self._unused is not None and self._unused() is None:
            self.settle()
            raise RuntimeError(NEVER_ITERATED)

    def _fail(self, pid: int, reports: bool) -> None:
        if os.getpid() == pid and not has_failed():
            if reports:
                report(f"hpcdl: {NEVER_ITERATED}\n")
            fail_after_exit()


class _Epochs(Generator[Figures]):
    """A generator that tells of each use. A loop of no epochs is one, and so is `close`."""

    def __init__(self, epochs: Generator[Figures], on_use: Callable[[], None]) -> None:
        self._epochs = epochs
        self._on_use = on_use

    def __iter__(self) -> Self:
        self._on_use()
        return self

    def send(self, value: None) -> Figures:
        self._on_use()
        return self._epochs.send(value)

    def throw(self, error: Any, *_: Any) -> Figures:
        self._on_use()
        return self._epochs.throw(error)
