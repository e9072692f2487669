"""The building blocks of a schedule: spans of a vector, and the steps `Send`, `Reduce` and `Copy`.

A schedule has a list of rounds for each rank, and a round is a tuple of steps. The semantics are:

- Sends read the vector as it was when the round began.
- Received data is applied at the end of the round, in the order of the steps.
- A step with an empty span sends or receives no message.
- Messages between two ranks match in order.
- `Reduce` takes the lower rank's value as the left operand, so two ranks that exchange a span get the same bits.

A place is an index into a group of ranks; `me` is the place of the rank whose rounds are being generated.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple


class Span(NamedTuple):
    """The elements lo, lo + 1, ..., hi - 1 of a flat vector."""

    lo: int
    hi: int

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.hi - self.lo


class Send(NamedTuple):
    """Send this rank's `span` to `peer`. Roughly: `comm.send(vector[lo:hi], peer)`."""

    peer: int
    span: Span


class Reduce(NamedTuple):
    """Receive `span` from `peer` and add it to this rank's. Roughly: `vector[lo:hi] += comm.recv(peer)`."""

    peer: int
    span: Span


class Copy(NamedTuple):
    """Receive `span` from `peer` and overwrite this rank's. Roughly: `vector[lo:hi] = comm.recv(peer)`."""

    peer: int
    span: Span


type Step = Send | Reduce | Copy
type Round = tuple[Step, ...]
type Rounds = Generator[Round, None, Span]
"""A generator that yields one rank's rounds, and returns the span that the rank has fully reduced."""
type ReduceScatter = Callable[[Sequence[int], int, Span], Rounds]
"""The reducing phase of an algorithm, called as `reduce_scatter(group, me, span)`."""
type Function = Callable[[Sequence[int], int, Span], Generator[Step | Iterable[Step], None, Span]]
"""A user-defined algorithm: like `ReduceScatter`, but it may also yield a single step or a list of steps as a round."""
type Owners = Callable[[Sequence[int], Span, Span], Iterable[tuple[int, Span]]]
"""`owners(group, span, part)` gives (place, elements) for each rank that ends up holding elements of `part`."""
type Nodes = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


class ScheduleError(ValueError):
    """A schedule is incorrect. The message names the schedule, the round, the rank and the span."""


class OrderError(ScheduleError):
    """A schedule counts every rank once, but its ranks add in different orders, so their floats may round apart."""


def cut(span: Span, parts: int) -> list[Span]:
    """Split a span into `parts` spans whose sizes differ by at most one element, the longer ones first."""
    base_size, remainder = divmod(span.size, parts)
    edges = [span.lo + part * base_size + min(part, remainder) for part in range(parts + 1)]
    return [Span(lo, hi) for lo, hi in pairwise(edges)]


def block(span: Span, parts: int, number: int) -> Span:
    """Return `cut(span, parts)[number]` in constant time."""
    each, longer = divmod(span.size, parts)
    lo = span.lo + number * each + min(number, longer)
    return Span(lo, lo + each + (number < longer))


def block_owners(group: Sequence[int], span: Span, part: Span) -> Iterator[tuple[int, Span]]:
    """Yield (place, elements) for each owner of elements of `part`, if place r owns block r of `cut`."""
    each, longer = divmod(span.size, len(group))
    lo, hi = part
    if lo >= hi:
        return
    offset = lo - span.lo
    place = offset // (each + 1) if offset < longer * (each + 1) else (offset - longer) // each
    end = block(span, len(group), place).hi
    while lo < hi:
        yield place, Span(lo, min(end, hi))
        place += 1
        lo, end = end, end + each + (place < longer)


def edge_owners(edges: Sequence[int], part: Span) -> Iterator[tuple[int, Span]]:
    """Yield (place, elements) for each owner of elements of `part`, if place r owns `edges[r]` to `edges[r + 1]`."""
    lo, hi = part
    while lo < hi:
        place = bisect_right(edges, lo) - 1
        yield place, Span(lo, min(edges[place + 1], hi))
        lo = edges[place + 1]


def blocks(n: int, parts: int, edges: Sequence[int] | None = None) -> list[Span]:
    """Split `n` elements at `edges`, which begin with 0 and end with `n`, or else evenly into `parts` spans."""
    return cut(Span(0, n), parts) if edges is None else [Span(lo, hi) for lo, hi in pairwise(edges)]


def overlap(one: Span, other: Span) -> Span:
    """Return the intersection of two spans, which may be empty."""
    lo = max(one.lo, other.lo)
    return Span(lo, max(lo, min(one.hi, other.hi)))


def mirror(rounds: Iterable[Round]) -> list[Round]:
    """Return the rounds in reverse order with every message reversed, which turns a reduce-scatter into an all-gather.

    Where two ranks exchanged and added the same span, both already have the sum, so that exchange is omitted.
    """
    opposite: dict[type, type[Send] | type[Copy]] = {Send: Copy, Reduce: Send, Copy: Send}
    mirrored: list[Round] = []
    for steps in reversed(list(rounds)):
        # Steps compare as (peer, span), whatever their type.
        reduced: set[Step] = {step for step in steps if isinstance(step, Reduce)}
        if reduced:
            exchanged = {step for step in steps if isinstance(step, Send) and step in reduced}
            steps = tuple([step for step in steps if step not in exchanged])
        mirrored.append(tuple([opposite[type(step)](*step) for step in steps]))
    return [steps for steps in mirrored if steps]


def as_round(yielded: object) -> Round:
    """Normalise what an algorithm has yielded (a tuple of steps, a list or a single step) to a tuple of steps."""
    if type(yielded) is tuple:
        return yielded
    is_lone = isinstance(yielded, Send | Reduce | Copy) or not isinstance(yielded, Iterable)  # a step is a tuple itself
    return (yielded,) if is_lone else tuple(yielded)  # type: ignore[arg-type, return-value]


def drain(rounds: Rounds) -> tuple[list[Round], Span]:
    """Run a generator of rounds to its end. Return the list of rounds, and the span that it returns."""
    drained: list[Round] = []
    while True:
        try:
            drained.append(as_round(next(rounds)))
        except StopIteration as end:
            return drained, end.value


def deal(group: Sequence[int], me: int, owned: Sequence[Span], wanted: Sequence[Span]) -> Round:
    """Return this rank's round that moves each reduced piece from its owner to the rank that needs it.

    `owned[i]` is the span that index i of the group has, and `wanted[i]` the span it needs. Owned spans must not
    overlap.
    """
    peers = [place for place in range(len(group)) if place != me]
    steps: list[Step] = [Send(group[peer], overlap(owned[me], wanted[peer])) for peer in peers]
    steps += [Copy(group[peer], overlap(owned[peer], wanted[me])) for peer in peers]
    return tuple(step for step in steps if step.span.size)


def power_of_two(size: int) -> int:
    """Return the largest power of two that does not exceed `size`."""
    return 1 << (size.bit_length() - 1)


def bits(size: int) -> list[int]:
    """Return the powers of two below `size`: 1, 2, 4, ..., the distances between partners."""
    return [1 << bit for bit in range((size - 1).bit_length())]
