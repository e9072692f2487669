"""The collectives and messages on arrays, beside mpi4py's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle

import numpy as np
import torch
import torch.distributed as dist
from mpi4py import MPI

import hpcdl
from benchmarks.speed.wide.cases import Case, Contest, comm, from_each_root, partner, rank, size

REDUCTIONS = (
    ("float64", "sum"),
    ("float32", "max"),
    ("float64", "min"),
    ("int64", "max"),
    ("int32", "sum"),
    ("complex128", "sum"),
    ("bool", "lor"),
    ("uint8", "bxor"),
)


def values(n: int, dtype: str = "f4") -> np.ndarray:
    """Return n small integers, which differ between ranks."""
    return ((np.arange(n) + rank) % 5).astype(dtype)


def twice(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return x and a copy in the same order."""
    return x, x.copy(order="K")


def mpi_sum(x: np.ndarray, on: MPI.Comm = comm) -> None:
    """Sum x in place, by mpi4py."""
    on.Allreduce(MPI.IN_PLACE, x)


def _allreduce(dtype: str, op: str, n: int) -> Contest:
    a, b = twice(values(n, dtype))
    mpi_op = getattr(MPI, op.upper())
    return Contest(lambda: hpcdl.allreduce(a, op=op), lambda: comm.Allreduce(MPI.IN_PLACE, b, mpi_op), (a, b))


def _allreduce_out(n: int) -> Contest:
    x = values(n, "f8")
    a, b = twice(values(n, "f8"))
    return Contest(lambda: hpcdl.allreduce(x, out=a), lambda: comm.Allreduce(x, b), (a, b))


def _fortran_matrix(n: int) -> np.ndarray:
    return np.asfortranarray(values(n, "f8").reshape(30 if n < 1000 else 1000, -1))


def _allreduce_fortran(n: int) -> Contest:
    a, b = twice(_fortran_matrix(n))
    return Contest(lambda: hpcdl.allreduce(a), lambda: comm.Allreduce(MPI.IN_PLACE, b), (a, b))


def _broadcast_fortran(n: int) -> Contest:
    a, b = twice(_fortran_matrix(n))
    ours = from_each_root(lambda root: hpcdl.broadcast(a, root=root))
    return Contest(ours, from_each_root(lambda root: comm.Bcast(b, root)), (a, b))


def _allreduce_columns(n: int) -> Contest:
    a, b = (each.reshape(-1, 60)[:, :30] for each in twice(values(2 * n, "f8")))

    def theirs() -> None:
        packed = np.ascontiguousarray(b)
        comm.Allreduce(MPI.IN_PLACE, packed)
        b[...] = packed

    return Contest(lambda: hpcdl.allreduce(a), theirs, (a, b))


def _allreduce_channels_last(n: int) -> Contest:
    a, b = (torch.from_numpy(each).view(-1, 3, 5, 2).permute(0, 3, 1, 2) for each in twice(values(n)))
    return Contest(lambda: hpcdl.allreduce(a), lambda: dist.all_reduce(b), (a, b))


def _lengths_in_turn(count: int, ours: Callable[..., object], theirs: Callable[..., object], n: int) -> Contest:
    a, b = twice(values(n + count))
    lengths = range(n, n + count)
    for length in lengths:  # each has been seen before
        ours(a[:length])
    our_lengths, their_lengths = cycle(lengths), cycle(lengths)
    return Contest(lambda: ours(a[: next(our_lengths)]), lambda: theirs(b[: next(their_lengths)]))


def _ring(x: np.ndarray) -> None:
    hpcdl.allreduce(x, algorithm="ring")


def _broadcast_lengths(n: int) -> Contest:
    ours, theirs, _ = _lengths_in_turn(1000, hpcdl.broadcast, comm.Bcast, n)
    return Contest(ours, lambda: (theirs(), comm.Barrier()))  # or MPI's root would run ahead


def _new_communicator(n: int) -> Contest:
    a, b = twice(values(n))

    def on_duplicate(call: Callable[..., object], x: np.ndarray) -> None:
        duplicate = comm.Dup()
        call(x, duplicate)
        duplicate.Free()

    return Contest(lambda: on_duplicate(hpcdl.allreduce, a), lambda: on_duplicate(mpi_sum, b), (a, b))


def _reduce(n: int) -> Contest:
    x = values(n)
    a, b = twice(values(n))
    ours = from_each_root(lambda root: hpcdl.reduce(x, root=root, out=a))
    return Contest(ours, from_each_root(lambda root: comm.Reduce(x, b, root=root)), (a, b))


def _gather(n: int) -> Contest:
    x = values(n)
    theirs = from_each_root(lambda root: comm.Gather(x, np.empty(n * size, "f4") if root == rank else None, root))
    return Contest(from_each_root(lambda root: hpcdl.gather(x, root=root)), theirs)


def _scatter(n: int) -> Contest:
    x = values(n * size)
    theirs = from_each_root(lambda root: comm.Scatter(x, np.empty(n, "f4"), root))
    return Contest(from_each_root(lambda root: hpcdl.scatter(x, root=root)), theirs)


def _scan(n: int) -> Contest:
    x = values(n, "i8")
    a, b = twice(values(n, "i8"))
    return Contest(lambda: hpcdl.scan(x, out=a), lambda: comm.Scan(x, b), (a, b))


def _reduce_scatter(n: int) -> Contest:
    a, b = twice(values(n * size))
    return Contest(lambda: hpcdl.reduce_scatter(a), lambda: comm.Reduce_scatter_block(MPI.IN_PLACE, b))


def _alltoall(n: int) -> Contest:
    x = values(n * size)
    return Contest(lambda: hpcdl.alltoall(x), lambda: comm.Alltoall(x, np.empty_like(x)))


def _changing_counts(n: int) -> Iterator[np.ndarray]:
    return cycle(np.random.default_rng(rank).integers(n // 2, n, (997, size)))


def _alltoallv(n: int) -> Contest:
    x = values(n * size)
    our_counts, their_counts = _changing_counts(n), _changing_counts(n)

    def ours() -> None:
        counts = next(our_counts)
        hpcdl.alltoallv(x[: counts.sum()], counts)

    def theirs() -> None:
        counts = next(their_counts)
        out_counts = np.empty(size, "i8")
        comm.Alltoall(counts, out_counts)
        comm.Alltoallv([x[: counts.sum()], counts], [np.empty(out_counts.sum(), "f4"), out_counts])

    return Contest(ours, theirs)


def _allgatherv(n: int) -> Contest:
    x = values(n)
    our_counts, their_counts = _changing_counts(n), _changing_counts(n)

    def theirs() -> None:
        count = next(their_counts)[:1]
        counts = np.empty(size, "i8")
        comm.Allgather(count, counts)
        comm.Allgatherv(x[: count[0]], [np.empty(counts.sum(), "f4"), counts])

    return Contest(lambda: hpcdl.allgatherv(x[: next(our_counts)[0]]), theirs)


def _calls_in_flight(count: int) -> Contest:
    a, b = ([values(8 + 3 * each) for each in range(count)] for _ in range(2))
    return Contest(
        lambda: hpcdl.waitall([hpcdl.iallreduce(each) for each in a]),
        lambda: MPI.Request.Waitall([comm.Iallreduce(MPI.IN_PLACE, each) for each in b]),
        (a[-1], b[-1]),
    )


def _round_trip(n: int) -> Contest:
    x = values(n)

    def trip(send: Callable[..., object], recv: Callable[..., object]) -> None:
        for call in (send, recv) if rank < partner else (recv, send):
            call(x, partner)

    return Contest(lambda: trip(hpcdl.send, hpcdl.recv), lambda: trip(comm.Send, comm.Recv))


def _exchange(n: int) -> Contest:
    x = values(n)
    a, b = twice(values(n))
    return Contest(
        lambda: hpcdl.waitall([hpcdl.irecv(a, partner), hpcdl.isend(x, partner)]),
        lambda: MPI.Request.Waitall([comm.Irecv(b, partner), comm.Isend(x, partner)]),
        (a, b),
    )


CASES = [
    *(Case(f"allreduce {dtype} {op}", "mpi4py", partial(_allreduce, dtype, op)) for dtype, op in REDUCTIONS),
    Case("allreduce out=", "mpi4py", _allreduce_out),
    Case("allreduce Fortran order", "mpi4py", _allreduce_fortran),
    Case("broadcast Fortran order", "mpi4py", _broadcast_fortran),
    Case("allreduce x[:, :k]", "mpi4py, 2 copies", _allreduce_columns),
    Case("allreduce channels_last", "gloo", _allreduce_channels_last),
    Case("allreduce, 1,000 lengths", "mpi4py", partial(_lengths_in_turn, 1000, hpcdl.allreduce, mpi_sum)),
    Case("ring, 1,000 lengths", "mpi4py", partial(_lengths_in_turn, 1000, _ring, mpi_sum)),
    Case("broadcast, 1,000 lengths", "mpi4py", _broadcast_lengths),
    Case("allreduce, 100 lengths", "mpi4py", partial(_lengths_in_turn, 100, hpcdl.allreduce, mpi_sum)),
    Case("Dup, allreduce, Free", "mpi4py", _new_communicator),
    Case("reduce", "mpi4py", _reduce),
    Case("gather", "mpi4py", _gather),
    Case("scatter", "mpi4py", _scatter),
    Case("scan", "mpi4py", _scan),
    Case("reduce_scatter in place", "mpi4py", _reduce_scatter),
    Case("alltoall", "mpi4py", _alltoall),
    Case("alltoallv, new counts", "mpi4py", _alltoallv),
    Case("allgatherv, new counts", "mpi4py", _allgatherv),
    Case("iallreduce x N, waitall", "mpi4py", _calls_in_flight, (30, 700)),
    Case("send, recv", "mpi4py", _round_trip),
    Case("isend, irecv, waitall", "mpi4py", _exchange),
]
