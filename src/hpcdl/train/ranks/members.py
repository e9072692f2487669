"""The ranks that survive failures, in the forms that exact sums, evaluation and callbacks use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from hpcdl.errors import HpcdlError, RankFailedError
from hpcdl.survive.survivors import Lost, Survivors
from hpcdl.torch.exact.members import try_gather
from hpcdl.utils.listing import format_ranks


class Change(NamedTuple):
    """Ranks have failed or joined, and the run continues; the same on all members."""

    where: str
    lost: tuple[Lost, ...]
    joined: tuple[int, ...]
    ranks: int

    def __str__(self) -> str:
        lost = [failure.rank for failure in self.lost]
        events = [f"{format_ranks(lost)} {'was' if len(lost) == 1 else 'were'} lost in {self.where}"] if lost else []
        events += [f"{format_ranks(self.joined)} joined before {self.where}"] if self.joined else []
        return "; ".join([*events, f"{self.ranks} ranks continue"])


class Members:
    """`Survivors` as the `Among` of exact sums. A rank keeps its number when others fail."""

    def __init__(self, survivors: Survivors) -> None:
        self.survivors, self.rank = survivors, survivors.rank

    @property
    def members(self) -> Sequence[int]:
        """The ranks that are left."""
        return self.survivors.members

    def reduce(self, x: Tensor, op: str) -> bool:
        """All-reduce in place. Return False on all members if one has failed meanwhile."""
        try:
            self.survivors.allreduce(x, op)
        except RankFailedError:
            if not self.survivors.has_quorum:
                raise
            return False
        return True

    def part(self, error: HpcdlError | None) -> None:
        """Raise the error, so that a rank that computes wrong numbers leaves the group."""
        if error:
            raise error


class MemberGroup:
    """`Survivors` as a `Group`, numbered from 0 without gaps. A gather returns only the survivors' values."""

    def __init__(self, members: Members) -> None:
        self._membership = members

    @property
    def rank(self) -> int:
        """This rank's place among the members."""
        return self._membership.members.index(self._membership.rank)

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self._membership.members)

    def gather(self, value: Any) -> list[Any]:
        """Return all members' values in their order."""
        while (values := try_gather(self._membership, value)) is None:
            pass
        return values


class UnchangedGroup:
    """The members of this moment, for work that is divided among them. `gather` raises `Changed` if one fails."""

    class Changed(Exception):
        """The work must be divided again; raised on all members."""

    def __init__(self, group: MemberGroup) -> None:
        self._group, self.rank, self.size = group, group.rank, group.size

    def gather(self, value: Any) -> list[Any]:
        """Return all members' values in their order."""
        values = self._group.gather(value)
        if len(values) != self.size:
            raise self.Changed
        return values


def handed_over(survivors: Survivors, state: dict[str, Any] | None = None) -> dict[str, Any]:
    """Broadcast the lowest member's state to all members, including those that have joined. Retry after a failure."""
    while True:
        try:
            handed: dict[str, Any] = survivors.broadcast(state)
            return handed
        except RankFailedError:  # some were lost in it
            if not survivors.has_quorum:
                raise
