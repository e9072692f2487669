"""Collectives whose pieces differ in length. The ranks first exchange the lengths, then move the data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Any

import numpy as np

from hpcdl.arrays.host import Array
from hpcdl.arrays.vector import new_like, shape_of
from hpcdl.comm.channel import Channel
from hpcdl.comm.start_and_wait import PRIVATE, Started
from hpcdl.diagnostics.record import ABOUT, Operation
from hpcdl.runtime.arguments import Bound, bind, checked_counts
from hpcdl.runtime.call import rejoin, steps_of
from hpcdl.runtime.compile.signature import AUTO, Counts
from hpcdl.runtime.compiled import compiled_for
from hpcdl.runtime.counts.parts import ArrayList, displaced_parts
from hpcdl.runtime.counts.shortcut import route_of
from hpcdl.runtime.counts.two_step import Arguments, Pieces
from hpcdl.runtime.plan import Steps


class Allgatherv(Pieces):
    """The arguments of `hpcdl.allgatherv`."""

    def __init__(self, channel: Channel, form: str, arguments: Arguments) -> None:
        """Validate the arguments of allgatherv. Without `counts`, the ranks must first exchange their row counts."""
        x, out, counts = arguments.x, arguments.out, arguments.out_counts
        super().__init__(channel, form, "allgatherv", x, arguments.algorithm)
        rows, *self._row = shape_of(x) or (1,)
        self._out = out
        self._send_buffer = np.array([rows], np.int64)
        self._gathered_rows = np.empty(channel.size, np.int64)
        self._rows = self._gathered_rows if counts is None else np.array(checked_counts(counts, channel.size))
        # Ranks that take the shortcut begin with the check of that exchange, whatever they know.
        self.needs_exchange = counts is None or (not form and _others_may_shortcut(channel, arguments))
        self._displs = checked_displs("displs", arguments.out_displs, counts, out, channel.size)
        self.refuse_shared("allgatherv")
        if counts is not None and self._rows[channel.rank] != rows:
            raise ValueError(
                f"counts[{channel.rank}] must be the {rows} rows of this rank's x, got {self._rows[channel.rank]}"
            )

    def bind_length_exchange(self) -> Bound:
        """Bind the all-gather of the ranks' numbers of rows."""
        name = self.exchange_description("allgatherv", self.x, tuple(self._row), self._rows is not self._gathered_rows)
        return bind(self.channel, "allgather", self._send_buffer, None, "auto", self._gathered_rows, 0, name)

    def agreed_counts(self) -> tuple[int, ...]:
        """Return how many rows each rank contributes, from the caller's counts or from the ranks' exchange of them."""
        return tuple(self._rows.tolist())

    def validate(self) -> None:
        """Raise ValueError if out is too long or too short."""
        if self._displs is None:
            _check_out(self._out, (int(self._rows.sum()), *self._row))

    def knows_arrays(self) -> bool:
        """Return whether the caller has passed out, so that nothing is allocated after the exchange."""
        return self._out is not None

    def arrays(self) -> tuple[Array, Array]:
        """Return x, and out or a new array. With displacements, out is split into its pieces for each rank."""
        if self._displs is not None:
            return self.x, displaced_parts("out", self._out, self._row, self.agreed_counts(), self._displs)
        return self.x, new_like(self.x, (int(self._rows.sum()), *self._row)) if self._out is None else self._out


def _others_may_shortcut(channel: Channel, arguments: Arguments) -> bool:
    """Return whether a rank with plain arrays would take the shortcut for this all-gather."""
    return route_of(channel) is not None and (channel.board is not None or arguments.algorithm == AUTO)


class Alltoallv(Pieces):
    """The arguments of `hpcdl.alltoallv`."""

    def __init__(self, channel: Channel, form: str, arguments: Arguments) -> None:
        """Validate the arrays, counts and displacements of alltoallv, and prepare the exchange of the counts."""
        super().__init__(channel, form, "alltoallv", arguments.x, arguments.algorithm)
        self.refuse_shared("alltoallv")
        size = channel.size
        shape = shape_of(arguments.x)
        self._sent = checked_counts(arguments.counts, size)
        self._row = shape[1:]
        self._out = arguments.out
        self._out_counts = (
            None if arguments.out_counts is None else checked_counts(arguments.out_counts, size, "out_counts")
        )
        self._displs = checked_displs("displs", arguments.displs, arguments.counts, arguments.x, size)
        self._out_displs = checked_displs("out_displs", arguments.out_displs, arguments.out_counts, arguments.out, size)
        if self._displs is None and shape[:1] != (sum(self._sent),):
            raise ValueError(f"counts must add up to the rows of x, which has the shape {shape}, got {[*self._sent]}")
        self._lengths = _LengthExchange(channel, self._sent)

    def bind_length_exchange(self) -> Bound:
        """Bind the all-to-all that tells each rank how many rows it receives from each other."""
        return self._lengths.bind(self.exchange_description("alltoallv", self.x, self._row))

    def agreed_counts(self) -> Counts:
        """Return how many elements this rank sends to and receives from each rank, after the exchange."""
        rows = self._lengths.counts()
        size = prod(self._row)
        self.received = [*rows.received]
        sent, received = (tuple(count * size for count in counts) for counts in (rows.sent, rows.received))
        return Counts(sent, received, rows.longest * size)

    def validate(self) -> None:
        """Raise ValueError if out or out_counts does not match what the other ranks send."""
        assert self.received is not None
        for rank, (expected, rows) in enumerate(zip(self._out_counts or self.received, self.received, strict=True)):
            if expected != rows:
                raise ValueError(f"out_counts[{rank}] is {expected}, but rank {rank} sends {rows} rows")
        if self._out_displs is None:
            _check_out(self._out, (sum(self.received), *self._row))

    def knows_arrays(self) -> bool:
        """Return whether the result's size is known before the exchange, from out or out_counts."""
        return self._out is not None or self._out_counts is not None

    def arrays(self) -> tuple[Array, Array]:
        """Return x, and out or a new array. One with displacements is split into its pieces for each rank."""
        x = self.x
        out = self._out
        rows = self._out_counts or self.received or ()
        if out is None:
            out = new_like(x, (sum(rows), *self._row))
        elif self._out_displs is not None:
            out = displaced_parts("out", out, self._row, rows, self._out_displs)
        if self._displs is not None:
            x = displaced_parts("x", x, self._row, self._sent, self._displs)
        return x, out


class Alltoallw(Pieces):
    """The arguments of `hpcdl.alltoallw`: an alltoallv of bytes."""

    def __init__(self, channel: Channel, form: str, arguments: Arguments) -> None:
        """Validate alltoallw's lists of arrays, and prepare the exchange of their sizes and type checksums."""
        self._sent = ArrayList("x", arguments.x, channel.size)
        self._out = ArrayList("out", arguments.out, channel.size)
        arrays = (array for array in (*self._sent.arrays, *self._out.arrays) if array is not None)
        super().__init__(channel, form, "alltoallv", next(arrays, np.empty(0)), arguments.algorithm)
        self.refuse_shared("alltoallw")
        self._lengths = _LengthExchange(channel, self._sent.lengths, self._sent.nbytes, self._sent.checksums)

    def bind_length_exchange(self) -> Bound:
        """Bind the all-to-all that tells each rank the size and type of each array that it receives."""
        return self._lengths.bind(self.exchange_description("alltoallw", self.x, ()))

    def agreed_counts(self) -> Counts:
        """Return the bytes, padding included, that this rank sends to and receives from each rank."""
        return self._lengths.counts()

    def validate(self) -> None:
        """Raise ValueError if an array of out differs in length or type from the one that is sent for it."""
        out = self._out
        for rank, (checksum, (nbytes, sent)) in enumerate(zip(out.checksums, self._lengths.extras(), strict=True)):
            if nbytes != out.nbytes[rank]:
                raise ValueError(f"out[{rank}] has {out.nbytes[rank]} bytes, but rank {rank} sends {nbytes}")
            if sent != checksum:
                raise ValueError(f"out[{rank}] is of type {out.types[rank]}, and rank {rank} sends another type")

    def knows_arrays(self) -> bool:
        """Return True: the result arrays exist before the lengths are exchanged, as the caller must pass them."""
        return True

    def arrays(self) -> tuple[Array, Array]:
        """Return the lists x and out, each paired with a contiguous byte buffer through which its arrays travel."""
        return self._sent.parts(self.x), self._out.parts(self.x)


def exchange(
    channel: Channel,
    operation: Operation,
    call: str,
    sent: Sequence[Any],
    received: Sequence[Any],
    joined: tuple[Array, Array] | None = None,
    check: Started | None = None,
) -> Steps:
    """Run the steps of an all-to-all of byte buffers: one in `sent` and `received` for each rank, empty ones included.

    All ranks must name the same `call`, and all raise ValueError if a receive buffer is not as long as its message. On
    a device the bytes are in `joined`, one array for each direction, and the buffers only give the lengths.
    `check` is that of the kernel's exchange, if this rank has begun with one that has moved nothing.
    """

    def bind_transfer() -> Bound:
        """Validate the receive buffers' lengths, and bind the all-to-all of the bytes."""
        for rank, (buffer, nbytes) in enumerate(zip(received, counts_in_bytes.received, strict=True)):
            if len(buffer) != nbytes:
                raise ValueError(f"{call}: rank {rank} sends {nbytes} bytes, and the output for it has {len(buffer)}")
        if joined is not None:
            return bind(channel, "alltoallv", joined[0], None, "auto", joined[1], 0, counts_in_bytes)
        listed_counts = counts_in_bytes._replace(listed=True)
        signature = "alltoallv", "uint8", (), None, None, "auto", 0, listed_counts, "private"
        return compiled_for(channel, signature), (b"", b"", None, *sent, *received), PRIVATE, None, None

    lengths = _LengthExchange(channel, tuple(map(len, sent)))
    if check is None:
        yield from steps_of(channel, operation, partial(lengths.bind, call))
    else:
        yield from rejoin(channel, operation, "", lengths.bind(call), check)
    counts_in_bytes = lengths.counts()
    yield from steps_of(channel, operation, bind_transfer)
    operation[ABOUT] = replace(operation[ABOUT], call=call)


class _LengthExchange:
    """The all-to-all in which each rank learns how much it is sent, and each sender's longest piece."""

    def __init__(self, channel: Channel, sent: tuple[int, ...], *extras: Sequence[int]) -> None:
        """Fill the send buffer. Each of `extras` adds one number for each peer, such as a checksum."""
        self._channel, self._sent = channel, sent
        self._send_buffer = np.array([sent, [max(sent)] * len(sent), *extras], np.int64).T.copy()
        self._receive_buffer = np.empty_like(self._send_buffer)

    def bind(self, call: str) -> Bound:
        """Bind the all-to-all. All ranks must give the same name `call`."""
        return bind(self._channel, "alltoall", self._send_buffer, None, "auto", self._receive_buffer, 0, call)

    def counts(self) -> Counts:
        """Return the lengths sent and received, and the longest between any two ranks, after the exchange."""
        received, longest = self._receive_buffer[:, :2].T.tolist()
        return Counts(self._sent, tuple(received), max(longest))

    def extras(self) -> list[list[int]]:
        """Return the extra numbers, such as a byte count and a checksum, that each rank has sent with its length."""
        numbers: list[list[int]] = self._receive_buffer[:, 2:].tolist()
        return numbers


def checked_displs(name: str, displs: Any, counts: Any, array: Array, size: int) -> tuple[int, ...] | None:
    """Return a displacement for each rank, or None. Raise ValueError if invalid, or without counts or an array."""
    if displs is None:
        return None
    if counts is None or array is None:
        raise ValueError(f"{name} needs {name.replace('displs', 'counts')} and out")
    return checked_counts(displs, size, name)


def _check_out(out: Array, shape: tuple[int, ...]) -> None:
    """Raise ValueError if out is given and has another number of elements than `shape`."""
    if out is not None and prod(shape_of(out)) != prod(shape):
        raise ValueError(
            f"out must have the shape {shape} of the rows that this rank receives, or as many elements, got "
            f"{shape_of(out)}"
        )
