"""A link as it is measured: with costs that depend on a message's length and on how many are under way."""

from __future__ import annotations

from typing import NamedTuple

from .cost import Link


class Wire(NamedTuple):
    """A link model for `Clock` whose cost is piecewise linear, and whose messages may overlap at a port."""

    pieces: tuple[tuple[float, Link], ...]
    """(maximum bytes, costs) pairs in ascending order. The last pair also applies to all longer messages."""
    held: float = 1
    """The fraction of alpha for which a message occupies its ports before the next can start (LogP's overhead)."""
    alone: float = 1
    """The fraction of alpha that a message takes if it is the only one in flight, where ranks share cores."""
    crowd: int = 2
    """The number of messages that were in flight when alpha was measured."""

    def at(self, nbytes: float) -> Link:
        """Return the costs of a message of this length."""
        for max_bytes, link in self.pieces:
            if nbytes <= max_bytes:
                return link
        return self.pieces[-1][1]

    def crowded(self, messages: int) -> float:
        """Return the factor for alpha with `messages` in flight, interpolated between one message and `crowd`."""
        return 1 if self.alone == 1 else self.alone + (1 - self.alone) * (messages - 1) / (self.crowd - 1)


def as_wire(link: Link | Wire) -> Wire:
    """Turn a link into a wire that costs the same for all lengths and holds its ports to the end."""
    return link if isinstance(link, Wire) else Wire(((0, link),))
