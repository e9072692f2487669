"""Values for ranges of bytes in numbered buffers."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import pairwise


class Ranges[Value]:
    """Maps each byte of each buffer to a value, which is None at first."""

    def __init__(self) -> None:
        self._starts = defaultdict[int, list[int]](lambda: [0])
        self._values = defaultdict[int, list[Value | None]](lambda: [None])

    def get(self, buffer: int, offset: int) -> Value | None:
        """Return the value of one byte."""
        return self._values[buffer][bisect_right(self._starts[buffer], offset) - 1]

    def parts(self, buffer: int, lo: int, hi: int) -> list[tuple[int, int, Value | None]]:
        """Return the bytes `lo` to `hi` as the longest ranges of one value each: (lo, hi, value)."""
        starts = self._starts[buffer]
        first = bisect_right(starts, lo)
        end = bisect_left(starts, hi)
        spans = pairwise([lo, *starts[first:end], hi])
        return [(*span, value) for span, value in zip(spans, self._values[buffer][first - 1 : end], strict=True)]

    def set(self, buffer: int, lo: int, hi: int, value: Value | None) -> None:
        """Give the bytes `lo` to `hi`, of which there must be some, this value."""
        starts, values = self._starts[buffer], self._values[buffer]
        first = bisect_left(starts, lo)
        end = bisect_right(starts, hi)
        following = values[end - 1]
        changes = [] if first and values[first - 1] == value else [(lo, value)]
        if following != value:
            changes.append((hi, following))
        starts[first:end] = [start for start, _ in changes]
        values[first:end] = [changed for _, changed in changes]
