"""The writer of the rounds that add. Its two subclasses differ in how they use scratch: windowed.py and rounds.py.

Nothing is copied in advance. The first addition to an element reads the source, and the last one divides, rounds and
writes the result. For that the writer cuts the vector into intervals at the ends of all messages, and notes for each
the storage of its newest value and how many more messages will use it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from hpcdl.arrays.vector import segments, widens
from hpcdl.collectives import Round, Span, Step, overlap
from hpcdl.kernel.instructions import Operand
from hpcdl.runtime.compile.script import Region, Script

"""How a subclass names what holds a value: the input, partial sums or the result."""
type CutRound = Sequence[tuple[Step, list[Span]]]
"""The steps of a round, each with the pieces in which it travels."""


class Stripe(NamedTuple):
    """One of several interleaved sets of blocks of the vector. Reducing one stripe at a time bounds the scratch."""

    number: int
    stripes: int
    block: int
    longest: int
    """The most elements of a message."""

    def cut(self, span: Span) -> list[Span]:
        """Return the part of a span that lies in this stripe, in pieces of at most `longest` elements."""
        if self.stripes == 1:
            return [span] if 0 < span.size <= self.longest else [*segments(span, self.longest)]
        period = self.block * self.stripes
        starts = range(span.lo // period * period + self.number * self.block, span.hi, period)
        return [piece for lo in starts for piece in segments(overlap(span, Span(lo, lo + self.block)), self.longest)]


class ReductionWriter[Storage](ABC):
    """Appends a rank's reducing rounds to a script. Its terms are at `source`, and its finished sums go to `final`."""

    def __init__(self, script: Script, source: Storage, final: Region, rank: int, divisor: int) -> None:
        self._script = script
        self._source_storage = source
        self._final = final
        self._rank = rank
        self._divisor = divisor
        self._adds_in_float32 = widens(script.dtype, script.op)

    def write_stripe(self, reducing: Iterable[Round], finished: Span, stripe: Stripe) -> None:
        """Append the rounds that reduce one stripe of the vector, and leave its part of `finished` in the result."""
        rounds = [[(step, stripe.cut(step.span)) for step in steps] for steps in reducing]
        pieces = [piece for steps in rounds for _, pieces in steps for piece in pieces]
        results = stripe.cut(finished)
        self._edges = sorted({edge for piece in (*pieces, *results) for edge in piece})
        self._edge_index = {edge: number for number, edge in enumerate(self._edges)}
        self._storage: list[Storage | None] = [self._source_storage] * len(self._edges)
        """Where each interval's newest value is; None once it is final, or is not needed any more."""
        # Count the sends and receives that touch each interval; writing the rounds counts them down.
        self._uses_left = [0] * len(self._edges)
        for piece in pieces:
            for interval in self._interval_indices(piece):
                self._uses_left[interval] += 1
        self._is_result = [finished.lo <= edge < finished.hi for edge in self._edges]
        for steps in rounds:
            self._write_round(steps)
        for piece in results:
            for run, storage, _ in self._uniform_runs(piece):
                if storage is not None:
                    self._script.move(
                        self._final.operand(run.lo), (self._operand(storage, run.lo),), run.size, self._divisor
                    )

    @abstractmethod
    def _write_round(self, steps: CutRound) -> None:
        """Append one round's sends, receives and additions. Wait for all its messages, and `_record_use` of each."""

    @abstractmethod
    def _operand(self, storage: Storage, element: int) -> Operand:
        """Return where the vector's element with this index lies in a storage."""

    def _interval_indices(self, piece: Span) -> range:
        """Return the indices of the intervals that make up a piece of the vector."""
        return range(self._edge_index[piece.lo], self._edge_index[piece.hi])

    def _uniform_runs(self, piece: Span, uses: int = -1) -> list[tuple[Span, Storage | None, bool]]:
        """Split a piece into runs of intervals in the same state, and return (span, storage, is_last) for each.

        A caller that is about to add k messages passes `uses=k`. Then is_last says that no other message touches the
        run afterwards and that it is part of this rank's result, so the sum can go straight to the output.
        """
        first = self._edge_index[piece.lo]
        end = self._edge_index[piece.hi]
        edges = self._edges
        storage = self._storage
        uses_left = self._uses_left
        is_result = self._is_result
        if end == first + 1:  # the usual case
            return [(piece, storage[first], uses_left[first] == uses and is_result[first])]
        states = groupby(
            range(first, end), lambda interval: (storage[interval], uses_left[interval] == uses and is_result[interval])
        )
        runs = [([*intervals], state) for state, intervals in states]
        return [(Span(edges[intervals[0]], edges[intervals[-1] + 1]), *state) for intervals, state in runs]

    def _record_use(self, piece: Span, storage: Storage | None, uses: int = 1) -> None:
        """Record that `uses` messages have sent or added to a piece, and which storage has its newest value.

        The storage is forgotten for intervals that neither a later message nor the result needs.
        """
        for interval in self._interval_indices(piece):
            self._uses_left[interval] -= uses
            self._storage[interval] = storage if self._uses_left[interval] or self._is_result[interval] else None
