"""Collectives whose pieces differ in length. The ranks first tell each other the lengths, then move the data."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from functools import partial
from math import prod
from operator import index
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl.arrays.host import Array
from hpcdl.arrays.vector import new_like, shape_of
from hpcdl.ranks.channel import Channel, channel
from hpcdl.ranks.meeting import PRIVATE
from hpcdl.running.arguments import Bound, bind, bind_any, bind_later, storage_of
from hpcdl.running.call import plan_bound, start_bound, steps_of
from hpcdl.running.compiled import compiled_for
from hpcdl.running.plan import NAMELESS, Plan, Steps, Work, finish
from hpcdl.running.signature import Counts
from hpcdl.watching.record import ABOUT, ENDED, Operation, begin, now


def run(comm: MPI.Comm | None, collective: Callable[..., Steps], *arguments: Any) -> Any:
    """Make a blocking call of one of the collectives below."""
    own = channel(comm)
    operation = begin(NAMELESS, 0, 0, 2)
    try:
        return finish(collective(own, operation, *arguments))
    finally:
        operation[ENDED] = now()


def allgatherv(own: Channel, operation: Operation, x: Array, counts: Any, algorithm: str, out: Array) -> Steps:
    """The steps of `hpcdl.allgatherv`."""

    def lengths() -> Bound:
        mine = np.array(shape_of(x)[:1] or (1,), np.int64)
        return bind(own, "allgather", mine, None, "auto", np.empty(own.size, np.int64), 0, "allgatherv")

    def data() -> Bound:
        every, (rows, *row) = checked_counts(counts, own.size), shape_of(x) or (1,)
        if every[own.rank] != rows:
            raise ValueError(f"counts[{own.rank}] must be the {rows} rows of this rank's x, got {every[own.rank]}")
        return bind(own, "allgatherv", x, None, algorithm, _result(x, out, (sum(every), *row)), 0, every)

    if counts is None:
        counts = (yield from steps_of(own, operation, lengths)).tolist()
    return (yield from steps_of(own, operation, data))


def alltoallv(own: Channel, operation: Operation, x: Array, counts: Any, algorithm: str, out: Array) -> Steps:
    """The steps of `hpcdl.alltoallv`."""

    def rows() -> tuple[str, tuple[int, ...]]:
        sent, shape = checked_counts(counts, own.size), shape_of(x)
        if shape[:1] != (sum(sent),):
            raise ValueError(f"counts must add up to the rows of x, which has the shape {shape}, got {list(sent)}")
        return f"alltoallv of rows of shape {shape[1:]}", sent

    def data() -> Bound:
        row = shape_of(x)[1:]
        sent, received = (tuple(count * prod(row) for count in each) for each in (told.sent, told.received))
        elements = Counts(sent, received, told.longest * prod(row))
        return bind(own, "alltoallv", x, None, algorithm, _result(x, out, (sum(told.received), *row)), 0, elements)

    told = yield from _told(own, operation, rows)
    return (yield from steps_of(own, operation, data)), list(told.received)


def reduce_scatter(own: Channel, operation: Operation, *arguments: Any) -> Steps:
    """The steps of `hpcdl.reduce_scatter` with counts. All ranks have those, so there is nothing to exchange."""
    return steps_of(own, operation, partial(_with_counts, bind, own, *arguments))


def start_reduce_scatter(comm: MPI.Comm | None, x: Array, counts: Any, op: Any, algorithm: Any, out: Array) -> Work:
    """The non-blocking form."""
    own, held = channel(comm, False), (storage_of(x), storage_of(out))
    return start_bound(own, partial(_with_counts, bind_later, own, x, counts, op, algorithm, out), held)


def plan_reduce_scatter(comm: MPI.Comm | None, *arguments: Any) -> Plan:
    """The persistent form."""
    own = channel(comm)
    return plan_bound(own, partial(_with_counts, bind_any, own, *arguments))


def _with_counts(
    binder: Callable[..., Any], own: Channel, x: Array, counts: Any, op: Any, algorithm: Any, out: Array
) -> Any:
    return binder(own, "reduce_scatter", x, op, algorithm, out, 0, checked_counts(counts, own.size))


def exchange(
    own: Channel,
    operation: Operation,
    call: str,
    sent: Sequence[Any],
    received: Sequence[Any],
    joined: tuple[Array, Array] | None = None,
) -> Steps:
    """The steps of an all-to-all of host buffers of bytes, one for each rank on either side, empty ones included.

    All ranks must name the same `call`. If any buffer is not as long as what comes for it, all raise ValueError. For a
    device the bytes are in `joined`, one array for either side, and the buffers only tell the lengths.
    """

    def data() -> Bound:
        for rank, (buffer, nbytes) in enumerate(zip(received, told.received, strict=True)):
            if len(buffer) != nbytes:
                raise ValueError(f"{call}: rank {rank} sends {nbytes} bytes, and the output for it has {len(buffer)}")
        if joined is not None:
            return bind(own, "alltoallv", joined[0], None, "auto", joined[1], 0, told)
        signature = "alltoallv", "uint8", (), None, None, "auto", 0, told._replace(listed=True), "private"
        return compiled_for(own, signature), (b"", b"", None, *sent, *received), PRIVATE, None, None

    told = yield from _told(own, operation, lambda: (call, tuple(map(len, sent))))
    yield from steps_of(own, operation, data)
    operation[ABOUT] = replace(operation[ABOUT], call=call)


def _told(
    own: Channel, operation: Operation, describe: Callable[[], tuple[str, tuple[int, ...]]]
) -> Generator[Any, None, Counts]:
    """Tell each rank how much it is sent. `describe` returns the call and this rank's counts, or raises for all."""
    mine, theirs = np.empty((2, own.size, 2), np.int64)

    def lengths() -> Bound:
        call, sent = describe()
        mine[:, 0], mine[:, 1] = sent, max(sent)
        return bind(own, "alltoall", mine, None, "auto", theirs, 0, call)

    yield from steps_of(own, operation, lengths)
    received, longest = theirs.T.tolist()
    return Counts(tuple(mine[:, 0].tolist()), tuple(received), max(longest))


def checked_counts(given: Any, size: int) -> tuple[int, ...]:
    """Return a count for each rank, or raise ValueError."""
    try:
        counts = tuple(map(index, given.tolist() if hasattr(given, "tolist") else given))
    except TypeError:
        counts = ()
    if len(counts) != size or min(counts) < 0:
        raise ValueError(f"counts must be {size} non-negative integers, one for each rank, got {given!r}")
    return counts


def _result(x: Array, out: Array, shape: tuple[int, ...]) -> Array:
    if out is None:
        return new_like(x, shape)
    if prod(shape_of(out)) != prod(shape):
        raise ValueError(
            f"out must have the shape {shape} of the rows that this rank receives, or as many elements, got "
            f"{shape_of(out)}"
        )
    return out
