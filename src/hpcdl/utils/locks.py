"""A lock that Ctrl-C cannot leave held."""

from __future__ import annotations

from _thread import RLock
from collections.abc import Callable
from typing import Any


class TryLock(RLock):  # type: ignore[misc]
    """A reentrant lock for work that any thread may do, and that the others skip meanwhile. `with` blocks as usual.

    A signal handler can raise between `acquire()` and a `try` that follows it, so use `attempt` instead.
    """

    __slots__ = ()

    is_mine: Callable[[], bool] = RLock._is_owned  # type: ignore[attr-defined]
    """Return whether this thread holds it."""

    def attempt[Result](self, action: Callable[..., Result], *arguments: Any) -> Result | None:
        """Return `action(*arguments)`, called under the lock; or None if any thread holds it, even this one."""
        if self.is_mine():
            return None
        try:
            return action(*arguments) if self.acquire(False) else None
        finally:
            try:  # noqa: SIM105  # a handler could raise inside `suppress`, before the release
                self.release()
            except RuntimeError:  # another thread holds it
                pass
