"""The writer of the rounds that add. Its two subclasses differ in how they use scratch: windowed.py and rounds.py.

Nothing is copied in advance. The first addition to an element reads the source, and the last one divides, rounds and
writes the result. For that the writer cuts the vector into intervals at the ends of all messages, and notes for each
where its newest value is and how many more messages will use it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from hpcdl.arrays.vector import segments, widens
from hpcdl.collectives import Round, Span, Step, overlap
from hpcdl.kernel.instructions import Operand
from hpcdl.runtime.compile.script import Region, Script

Storage = TypeVar("Storage")
"""How a subclass names the place of a value."""
CutRound: TypeAlias = Sequence[tuple[Step, list[Span]]]
"""The steps of a round, each with the pieces in which it travels."""


class Stripe(NamedTuple):
    """One of several interleaved sets of blocks of the vector. Reducing one stripe at a time bounds the scratch."""

    number: int
    stripes: int
    block: int
    longest: int
    """The most elements of a message."""

    def cut(self, span: Span) -> list[Span]:
        """Return the part of a span that lies in this stripe, in pieces of at most `longest` elements.

        The vector's blocks are dealt out in turn to `stripes` stripes, of which this is the one with `number`.
        """
        if self.stripes == 1:
            return [span] if 0 < span.size <= self.longest else [*segments(span, self.longest)]
        period = self.block * self.stripes
        starts = range(span.lo // period * period + self.number * self.block, span.hi, period)
        return [piece for lo in starts for piece in segments(overlap(span, Span(lo, lo + self.block)), self.longest)]


class ReductionWriter(ABC, Generic[Storage]):
    """Appends a rank's reducing rounds to a script. Its terms are at `source`, and its finished sums go to `final`."""

    def __init__(self, script: Script, source: Storage, final: Region, rank: int, divisor: int) -> None:
        """Set up the translation of one rank's reduction schedule into sends, receives and additions in `script`.

        They read the rank's input at `source`, and leave the finished sums, divided by `divisor`, in `final`.
        """
        self._script = script
        self._source_storage = source
        self._final = final
        self._rank = rank
        self._divisor = divisor
        self._adds_in_float32 = widens(script.dtype, script.op)

    def write_stripe(self, reducing: Iterable[Round], finished: Span, stripe: Stripe) -> None:
        """Append the sends, receives and additions that reduce one stripe (every k-th block) of the vector.

        The stripe is cut into intervals at the ends of all messages. For each interval the writer tracks where its
        newest value lies and how many messages still use it, so that the last addition can write straight into the
        result. Whatever of this rank's span `finished` is not there by the end is copied there.
        """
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
                        self._final.at(run.lo), (self._operand(storage, run.lo),), run.size, self._divisor
                    )

    @abstractmethod
    def _write_round(self, steps: CutRound) -> None:
        """Append the sends, receives, waits and additions of one round of a reduction.

        `steps` pairs each transfer with the index ranges of its messages. An implementation must wait for all of them,
        and record with `_note_use` where each range's newest value lies.
        """

    @abstractmethod
    def _operand(self, storage: Storage, element: int) -> Operand:
        """Return the buffer and byte offset of the vector's element with this index, in the storage `where`.

        Each subclass has its own way to name the storage that holds a value: the input, partial sums or the result.
        """

    def _interval_indices(self, piece: Span) -> range:
        """Return the indices of the intervals that make up `piece`, an index range of the vector being reduced.

        The vector is cut into intervals at `_edges`, the ends of all messages, so that each interval's state is
        uniform.
        """
        return range(self._edge_index[piece.lo], self._edge_index[piece.hi])

    def _uniform_runs(self, piece: Span, uses: int = -1) -> list[tuple[Span, Storage | None, bool]]:
        """Split an index range of the vector into stretches whose current values lie in one buffer.

        Return (stretch, buffer, is_last) for each. A caller that is about to add k received messages passes `uses=k`.
        Then is_last says that no other message touches the stretch afterwards and that it is part of this rank's
        result, so the sum can go straight to the output. Other callers leave -1, which matches no count. The state is
        kept per interval: the elements between two consecutive message boundaries (`edges`).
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
        """Record that `uses` messages have sent or added to an index range, and that its newest value is at `where`.

        This is compile-time bookkeeping of a reduction: `_uses` counts the messages still to come for each interval of
        the vector. The location is dropped for elements that no later message needs and that are not part of the
        result.
        """
        for interval in self._interval_indices(piece):
            self._uses_left[interval] -= uses
            self._storage[interval] = storage if self._uses_left[interval] or self._is_result[interval] else None
