"""The members that `Plan` had in release 8368694."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


class OldPlanMembers:
    """A base class of `Plan`. hpcdl itself uses none of these."""

    __call__: Callable[[], Any]
    check: Any = None
    arrays: Sequence[Any] = ()
    ahead: Sequence[Any] = ()

    def run(self) -> None:
        """Run the collective once, as calling the plan does, without returning the result."""
        self()
