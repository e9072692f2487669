"""The rows of the calls with counts. Those of the v calls change at every call, and MPI is given them for free."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import accumulate, cycle
from math import prod
from typing import Any

import numpy as np
from mpi4py import MPI

import hpcdl
from benchmarks.speed.collectives.timing import Contender

comm = MPI.COMM_WORLD
TABLES = 1024
"""How many tables of counts take turns: more than a cache of plans would hold."""
PERIOD = 16381


def contenders(row: str, nbytes: int, stack: ExitStack) -> tuple[Contender, Contender]:
    """Return hpcdl's call and its baseline. The stack frees datatypes."""
    if "/" in row:
        row, nbytes = row.partition("/")[0], nbytes * comm.size
        return ragged(row, nbytes, ours=True), ragged(row, nbytes, ours=True, equal=True)
    if row.startswith("alltoallw"):
        axis = 2 if row == "alltoallw_pencils" else 1
        return transposed(nbytes, axis, stack, ours=True), transposed(nbytes, axis, stack, ours=False)
    return ragged(row, nbytes, ours=True), ragged(row, nbytes, ours=False)


def numbers(rank: int, start: int, count: int) -> Any:
    """Return a part of a rank's input."""
    return (np.arange(start, start + count) % PERIOD + rank * PERIOD + 1).astype("f4")


def ragged(row: str, nbytes: int, *, ours: bool, equal: bool = False) -> Contender:
    """Describe a v call whose pieces are from half to one and a half times an even share of `nbytes`.

    With `equal` it is hpcdl's call without counts, on even shares.
    """
    me, size, share = comm.rank, comm.size, max(2, nbytes // 4 // comm.size)
    tables = np.random.default_rng(0).integers(share - share // 2, share + share // 2 + 1, (TABLES, size, size))
    if equal:
        tables[:] = share
    if row == "gatherv":  # tables[number, sender, receiver]
        tables[:, :, 1:] = 0
    elif row == "scatterv":
        tables[:, 1:] = 0
    elif row.startswith("allgatherv"):
        tables[:] = tables[:, :, :1]
    gathers, spaced = "gatherv" in row, [2 * share * rank for rank in range(size)]
    x, y = numbers(me, 0, 2 * share * size), np.empty(2 * share * size, "f4")
    cases = [
        (x[: sent[0] if gathers else sum(sent)], sent, y[: sum(received)], received)
        for sent, received in zip(tables[:, me].tolist(), tables[:, :, me].tolist(), strict=True)
    ]
    calls: dict[str, tuple[Callable[..., object], Callable[..., object]]] = {
        "gatherv": (
            lambda x, _, out, __: hpcdl.gatherv(x, out=out),
            lambda x, _, out, received: comm.Gatherv(x, [out, received]),
        ),
        "scatterv": (
            lambda x, sent, out, _: hpcdl.scatterv(x, sent, out=out),
            lambda x, sent, out, _: comm.Scatterv([x, sent], out),
        ),
        "allgatherv": (
            lambda x, _, out, __: hpcdl.allgatherv(x, out=out),
            lambda x, _, out, received: comm.Allgatherv(x, [out, received]),
        ),
        "allgatherv_displs": (
            lambda x, _, __, received: hpcdl.allgatherv(x, counts=received, displs=spaced, out=y),
            lambda x, _, __, received: comm.Allgatherv(x, [y, (received, spaced)]),
        ),
        "alltoallv": (
            lambda x, sent, out, _: hpcdl.alltoallv(x, sent, out=out),
            lambda x, sent, out, received: comm.Alltoallv([x, sent], [out, received]),
        ),
        "ialltoallv": (
            lambda x, sent, out, _: hpcdl.ialltoallv(x, sent, out=out).wait(),
            lambda x, sent, out, received: comm.Ialltoallv([x, sent], [out, received]).Wait(),
        ),
    }
    without_counts: dict[str, Callable[..., object]] = {
        "gatherv": lambda x, _, out, __: hpcdl.gather(x, out=out),
        "scatterv": lambda x, _, out, __: hpcdl.scatter(x, out=out),
        "allgatherv": lambda x, _, out, __: hpcdl.allgather(x, out=out),
        "alltoallv": lambda x, _, out, __: hpcdl.alltoall(x, out=out),
        "ialltoallv": lambda x, _, out, __: hpcdl.ialltoall(x, out=out).wait(),
    }
    call, turns = without_counts[row] if equal else calls[row][not ours], cycle(cases)

    def correct(_: int) -> bool:
        following = next(turns)
        table = tables[next(number for number, case in enumerate(cases) if case is following) - 1]
        starts = spaced if row == "allgatherv_displs" else [*accumulate(table[:, me], initial=0)]
        return all(
            np.array_equal(y[starts[rank] :][:count], numbers(rank, 0 if gathers else table[rank, :me].sum(), count))
            for rank, count in enumerate(table[:, me])
        )

    return Contender(lambda: call(*next(turns)), lambda: y.fill(-1), correct)


def transposed(nbytes: int, axis: int, stack: ExitStack, *, ours: bool) -> Contender:
    """Describe the transpose of a distributed 3-D FFT: complex128 that is whole along `axis` becomes so along the one
    before. MPI's subarray types are made once, and hpcdl's views at each call."""
    me, size, block = comm.rank, comm.size, [1, 1, 1]
    while 2 * 16 * size * prod(block) <= nbytes:
        block[block.index(min(block))] *= 2

    def whole_along(along: int) -> tuple[list[int], list[tuple[slice, ...]]]:
        shape = [length * (size if each == along else 1) for each, length in enumerate(block)]
        return shape, [(*[slice(None)] * along, slice(r * block[along], (r + 1) * block[along])) for r in range(size)]

    def spec(array: Any, along: int) -> Sequence[Any]:
        starts = [[rank * block[along] * (each == along) for each in range(3)] for rank in range(size)]
        types = [MPI.DOUBLE_COMPLEX.Create_subarray(array.shape, block, start).Commit() for start in starts]
        for each in types:
            stack.callback(each.Free)
        return [array, ([1] * size, [0] * size), types]

    def input_of(rank: int) -> Any:
        return (numbers(rank, 0, prod(shape)) * (1 + 2j)).astype("c16").reshape(shape)

    (shape, leaving), (out_shape, coming) = whole_along(axis), whole_along(axis - 1)
    x, y = input_of(me), np.empty(out_shape, "c16")
    sent, received = spec(x, axis), spec(y, axis - 1)
    return Contender(
        (lambda: hpcdl.alltoallw([x[each] for each in leaving], [y[each] for each in coming]))
        if ours
        else lambda: comm.Alltoallw(sent, received),
        lambda: y.fill(-1),
        lambda _: all(np.array_equal(y[coming[rank]], input_of(rank)[leaving[me]]) for rank in range(size)),
    )
