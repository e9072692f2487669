"""The members that `Plan` had in release 8368694."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class OldPlanMembers:
    """A base class of `Plan`. hpcdl itself uses none of these."""

    check: Any = None
    arrays: Sequence[Any] = ()
    ahead: Sequence[Any] = ()

    def run(self: Any) -> None:
        """Run the collective once, as calling the plan does, without returning the result."""
        self()
