"""gatherv and scatterv. As in MPI only the root's counts are read, so the ranks first compare what each knows."""

from __future__ import annotations

from math import prod
from typing import Any
from zlib import crc32

import numpy as np

from hpcdl.arrays.host import Array
from hpcdl.arrays.vector import new_like, shape_of
from hpcdl.comm.channel import Channel
from hpcdl.errors import MismatchError, format_by_rank, in_step
from hpcdl.runtime.arguments import Bound, bind, checked_counts, checked_root
from hpcdl.runtime.compile.signature import check_root
from hpcdl.runtime.counts.parts import displaced_parts
from hpcdl.runtime.counts.two_step import Arguments, Pieces
from hpcdl.runtime.counts.uneven import checked_displs

UNKNOWN = np.iinfo(np.int64).min
ROW_SIZE, ROW_SHAPE = -2, -1
"""The last columns of a rank's report, after the rows of each rank: a row's elements, and a checksum of its shape."""


class Rooted(Pieces):
    """The arguments of `hpcdl.gatherv` or `hpcdl.scatterv`, and the lengths that this rank knows."""

    def __init__(self, channel: Channel, form: str, arguments: Arguments) -> None:
        """Validate the arguments of gatherv or scatterv, and record the lengths that this rank knows."""
        collective, x, out = arguments.collective, arguments.x, arguments.out
        super().__init__(channel, form, collective, x, arguments.algorithm)
        self._out = out
        self.root = check_root(checked_root(arguments.root), channel.size)
        self.refuse_shared(collective)
        gathers, is_root = collective == "gatherv", channel.rank == self.root
        counts, displs = (
            (arguments.out_counts, arguments.out_displs) if gathers else (arguments.counts, arguments.displs)
        )
        if not gathers and is_root and (x is None or counts is None):
            raise ValueError("scatterv needs x and counts on the root")
        if not gathers and x is None and out is None:
            raise ValueError("scatterv needs out, or an x of the root's type and shape of rows, on every rank")
        self._has_result = is_root or not gathers
        reads_x = gathers or is_root or out is None
        rows, *self._row = (shape_of(x) or (1,)) if reads_x else (0,)
        self._rows = checked_counts(counts, channel.size) if is_root and counts is not None else None
        self._displs = (
            checked_displs("displs", displs, counts, out if gathers else x, channel.size) if is_root else None
        )

        # Each value and its negative: one all-reduce by max then gives the highest and the lowest over the ranks.
        self._known_lengths = np.full((2, channel.size + 2), UNKNOWN)
        if gathers:
            self._record_length(channel.rank, rows)
        if self._rows is not None:
            self._check_counts(self._rows, rows)
            self._record_length(slice(channel.size), self._rows)
        if reads_x:
            self._record_length(ROW_SIZE, prod(self._row))
            self._record_length(ROW_SHAPE, crc32(repr(self._row).encode()))
        self._name = self.exchange_description(collective, x if reads_x else out, tuple(self._row))

    def _record_length(self, column: int | slice, value: Any) -> None:
        """Enter a known length and its negative into the table whose all-reduce gives its maximum and minimum."""
        self._known_lengths[0, column], self._known_lengths[1, column] = value, np.negative(value)

    def _check_counts(self, counts: tuple[int, ...], rows: int) -> None:
        """Raise ValueError if the root's counts do not match the `rows` of its x."""
        rank = self.channel.rank
        hint = "; to count elements, pass x.reshape(-1)" if self._row else ""
        if self.collective == "gatherv" and counts[rank] != rows:
            raise ValueError(f"counts[{rank}] must be the {rows} rows of this rank's x, got {counts[rank]}{hint}")
        if self.collective == "scatterv" and sum(counts) != rows and self._displs is None:
            raise ValueError(f"counts must add up to the {rows} rows of the root's x, got {list(counts)}{hint}")

    def bind_length_exchange(self) -> Bound:
        """Bind the all-reduce by which the ranks learn all lengths and detect conflicting ones."""
        return bind(self.channel, "allreduce", self._known_lengths, "max", "auto", None, 0, self._name)

    def agreed_counts(self) -> tuple[int, ...]:
        """Return how many elements each rank sends to or gets from the root.

        Raise MismatchError if two ranks gave different values for the same length or for the shape of a row.
        """
        highest = self._known_lengths[0].tolist()
        lowest = (-self._known_lengths[1]).tolist()
        if highest != lowest:
            ranges = zip(lowest[:ROW_SIZE], highest[:ROW_SIZE], strict=True)
            table = [f"{high} rows" if low == high else f"{low} rows or {high}" for low, high in ranges]
            subject = "counts and arrays" if highest[ROW_SHAPE] == lowest[ROW_SHAPE] else "shapes of a row of x"
            raise in_step(
                MismatchError(f"the ranks' {subject} disagree in {self._name}:\n{format_by_rank(table)}", table)
            )
        self._rows = tuple(highest[:ROW_SIZE])
        return tuple(rows * highest[ROW_SIZE] for rows in self._rows)

    def knows_arrays(self) -> bool:
        """Return whether the result's shape is known before the lengths are exchanged, or this rank has no result."""
        return not self._has_result or self._out is not None or self._rows is not None

    def arrays(self) -> tuple[Array, Array]:
        """Return x and out, allocating out if needed. With displacements, the root's array is split into its pieces."""
        x = self.x
        out = self._out
        gathers = self.collective == "gatherv"
        if self._rows is None:
            return x, out
        if out is None and self._has_result:
            out = new_like(x, (sum(self._rows) if gathers else self._rows[self.channel.rank], *self._row))
        if self._displs is None:
            return x, out
        if gathers:
            return x, displaced_parts("out", out, self._row, self._rows, self._displs)
        return displaced_parts("x", x, self._row, self._rows, self._displs), out
