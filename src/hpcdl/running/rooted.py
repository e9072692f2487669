"""gatherv and scatterv. As in MPI only the root needs the counts, so the ranks first compare what each knows of them.

The data then moves in a second call. A non-blocking call cannot make one, as its place among the communicator's calls
would depend on timing: its data follows the comparison by messages with that call's tag.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import prod
from typing import Any
from zlib import crc32

import numpy as np
from mpi4py import MPI

from hpcdl.arrays.device import device_of
from hpcdl.arrays.host import Array
from hpcdl.arrays.vector import element_of, family, is_on_device, new_like, shape_of
from hpcdl.errors import MismatchError, in_step, shown
from hpcdl.ranks.agreement import agree, together
from hpcdl.ranks.channel import Channel, channel
from hpcdl.running.arguments import Arrays, Bound, bind, bind_any, checked_root, storage_of
from hpcdl.running.call import plan_bound, start_refusing, steps_of
from hpcdl.running.deferred import when_open
from hpcdl.running.execution import Execution
from hpcdl.running.plan import NAMELESS, Plan, Steps, Work, finish
from hpcdl.running.signature import check_root
from hpcdl.running.turn import Turn
from hpcdl.running.uneven import checked_counts
from hpcdl.watching.record import ABOUT, ENDED, NUMBER, Operation, begin, now

UNKNOWN = np.iinfo(np.int64).min
ROW_SIZE, ROW_SHAPE = -2, -1
"""After each rank's rows, a rank states the elements of a row and a checksum of its shape."""


class Pieces:
    """One rank's arguments, and what the ranks know of the pieces. Raises if this rank cannot take part."""

    def __init__(
        self, own: Channel, form: str, collective: str, x: Array, counts: Any, algorithm: str, out: Array, root: int
    ) -> None:
        self._own, self._form, self.collective, self._x, self._out = own, form, collective, x, out
        self.algorithm, self.root = algorithm, check_root(checked_root(root), own.size)
        if (form, algorithm) == ("i", "shared"):
            raise ValueError(f"i{collective} sends messages, so it cannot use shared; {collective} and its plan can")
        gathers, is_root = collective == "gatherv", own.rank == self.root
        if not gathers and is_root and (x is None or counts is None):
            raise ValueError("scatterv needs x and counts on the root")
        if not gathers and x is None and out is None:
            raise ValueError("scatterv needs out, or an x of the root's type and shape of rows, on every rank")
        self._receives = is_root or not gathers
        reads_x = gathers or is_root or out is None
        rows, *self._row = (shape_of(x) or (1,)) if reads_x else (0,)
        self._rows = None if counts is None else checked_counts(counts, own.size)

        # Each statement and its negative: their maxima over the ranks are the highest and the lowest statement.
        self._stated = np.full((2, own.size + 2), UNKNOWN)
        if gathers:
            self._state(own.rank, rows)
        if self._rows is not None:
            self._check_counts(self._rows, rows)
            self._state(slice(own.size), self._rows)
        if reads_x:
            self._state(ROW_SIZE, prod(self._row))
            self._state(ROW_SHAPE, crc32(repr(self._row).encode()))
        element = element_of(x if reads_x else out)
        self._name = f"{collective} of {element} by {algorithm}, root {self.root}"
        self._name += f", in rows of shape {tuple(self._row)}" if gathers else ""

    def _state(self, where: int | slice, value: Any) -> None:
        self._stated[0, where], self._stated[1, where] = value, np.negative(value)

    def _check_counts(self, counts: tuple[int, ...], rows: int) -> None:
        rank, hint = self._own.rank, "; to count elements, pass x.reshape(-1)" if self._row else ""
        if self.collective == "gatherv" and counts[rank] != rows:
            raise ValueError(f"counts[{rank}] must be the {rows} rows of this rank's x, got {counts[rank]}{hint}")
        if self.collective == "scatterv" and rank == self.root and sum(counts) != rows:
            raise ValueError(f"counts must add up to the {rows} rows of the root's x, got {list(counts)}{hint}")

    def comparison(self) -> Bound:
        """Return the call in which the ranks compare their statements."""
        name = self._name if self._form != "plan_" else f"plan_{self._name}"
        return bind(self._own, "allreduce", self._stated, "max", "auto", None, 0, name)

    def agreed(self) -> tuple[int, ...]:
        """Return each rank's elements, after the comparison. Raise MismatchError if the statements differ."""
        highest, lowest = self._stated[0].tolist(), (-self._stated[1]).tolist()
        if highest != lowest:
            ranges = zip(lowest[:ROW_SIZE], highest[:ROW_SIZE], strict=True)
            table = [f"{high} rows" if low == high else f"{low} rows or {high}" for low, high in ranges]
            what = "counts and arrays" if highest[ROW_SHAPE] == lowest[ROW_SHAPE] else "shapes of a row of x"
            raise in_step(MismatchError(f"the ranks' {what} disagree in {self._name}:\n{shown(table)}", table))
        self._rows = tuple(highest[:ROW_SIZE])
        return tuple(rows * highest[ROW_SIZE] for rows in self._rows)

    def bind(self, binder: Callable[..., Bound], counts: tuple[int, ...]) -> Bound:
        """Return the call that moves the data."""
        return binder(self._own, self.collective, self._x, None, self.algorithm, self._result(), self.root, counts)

    def take_arrays(self) -> Callable[[], Arrays]:
        """Take the arrays now, on the caller's stream, and return what gives them after the comparison."""
        if not self._receives or self._out is not None or self._rows is not None:
            arrays = self._arrays(self._result())
            return lambda: arrays
        self._x = storage_of(self._x)
        if not is_on_device(self._x):
            return lambda: self._arrays(self._result())
        return partial(self._device_arrays, Turn(device_of(family(self._x)[1])))

    def _arrays(self, result: Array) -> Arrays:
        return Arrays(self._own, self.collective, self._x, result, self.root)

    def _device_arrays(self, turn: Turn) -> Arrays:
        """Allocate the result late, and so on the communication stream: the caller's has gone on."""
        turn.begin()
        with turn.device.on(turn.device.communication_stream()):
            arrays = self._arrays(self._result())
        arrays.turn = turn
        turn.device.protect(arrays.target.flat, turn.caller)
        return arrays

    def _result(self) -> Array:
        if self._out is not None or not self._receives:
            return self._out
        assert self._rows is not None
        rows = sum(self._rows) if self.collective == "gatherv" else self._rows[self._own.rank]
        return new_like(self._x, (rows, *self._row))


def _compared(own: Channel, operation: Operation, form: str, arguments: tuple[Any, ...]) -> Steps:
    """The steps of a blocking comparison, which return the `Pieces` and each rank's elements."""
    try:
        pieces = Pieces(own, form, *arguments)
    except Exception as error:
        yield from agree(own, "", error, operation)
        raise
    yield from steps_of(own, operation, pieces.comparison)
    return pieces, pieces.agreed()


def steps(own: Channel, operation: Operation, *arguments: Any) -> Steps:
    """The steps of a blocking call. The arguments are those of `Pieces`, from the collective on."""
    pieces, counts = yield from _compared(own, operation, "", arguments)
    return (yield from steps_of(own, operation, partial(pieces.bind, bind, counts)))


def plan(comm: MPI.Comm | None, *arguments: Any) -> Plan:
    """Make a persistent plan."""
    own = channel(comm)
    operation = begin(NAMELESS, 0, 0, 2)
    try:
        pieces, counts = finish(_compared(own, operation, "plan_", arguments))
    finally:
        operation[ENDED] = now()
    return plan_bound(own, partial(pieces.bind, bind_any, counts))


def start(comm: MPI.Comm | None, *arguments: Any) -> Work:
    """Start a non-blocking call."""
    own = channel(comm, False)
    try:
        pieces = Pieces(own, "i", *arguments)
        arrays = pieces.take_arrays()
    except Exception as error:
        return start_refusing(own, error)

    def begun() -> Work:
        operation = begin(NAMELESS, 0, 0, None)
        return Work(_started(own, operation, pieces, arrays), operation, ground=own)

    return when_open(own, begun)


def _started(own: Channel, operation: Operation, pieces: Pieces, taken: Callable[[], Arrays]) -> Steps:
    yield from steps_of(own, operation, pieces.comparison, form="i")
    counts, number = pieces.agreed(), operation[NUMBER]

    def prepare() -> tuple[Arrays, Execution]:
        arrays = taken()
        compiled = arrays.compile(own, pieces.collective, None, pieces.algorithm, pieces.root, counts, "mixed")
        operation[ABOUT], _ = compiled.started
        return arrays, Execution(own, "i", compiled, (arrays.x.host, arrays.target.host), arrays)

    execution = None
    try:
        arrays, execution = yield from together(own, number, prepare)
        yield from execution.run(own.tag(number))
        return arrays.result()
    except BaseException as error:
        own.interrupt(error, taken, execution)
        raise
