"""The nodes that this process's streamed all-reduces have spared, for the trace and the trainer's summary."""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple


class Change(NamedTuple):
    """A node has lost its share, or got it back."""

    time_ns: int
    comm: str
    node: str
    """Such as "rank 3 on gpu-17"."""
    reason: str
    """ "slow" or "late"; empty if it has its share again."""

    def __str__(self) -> str:
        return f"sparing {self.node}: it is {self.reason}" if self.reason else f"no longer sparing {self.node}"


changes: deque[Change] = deque(maxlen=1000)
"""Those that no trace has taken yet."""
calls = Counter[tuple[str, str]]()
"""How many all-reduces have spared a node for a reason."""


def summary(earlier_calls: Counter[tuple[str, str]]) -> list[str]:
    """Return a line for each node that was spared since `calls` had that value."""
    return [
        f"{node} was {reason}, so the other nodes took over its share of {count} all-reduce{'s' * (count != 1)}"
        for (node, reason), count in (calls - earlier_calls).most_common()
    ]
