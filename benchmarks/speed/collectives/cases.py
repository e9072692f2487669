"""The calls of the speed map: for each row hpcdl's and its baseline's, on buffers of their own."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from torch import Tensor

import hpcdl

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives import counts
from benchmarks.speed.collectives.data import fill, matches, max_sums, pattern, summed
from benchmarks.speed.collectives.rows import COUNTS, OVER_EQUAL, WITH_OUT
from benchmarks.speed.collectives.timing import Contender

comm = MPI.COMM_WORLD
Call = Callable[[], object]
Pair = tuple[Contender, Contender]


def available(row: str) -> bool:
    """Return whether this version of hpcdl can run the row on this number of ranks."""
    if row == "fresh_halving":
        return comm.size.bit_count() == 1
    return row not in ("alltoall", "gather", "scatter") or hasattr(hpcdl, row)


def contenders(row: str, nbytes: int, stack: ExitStack) -> Pair:
    """Return hpcdl's call and the baseline; the stack frees plans. The size is cut to a multiple of the ranks."""
    if row in (*COUNTS, *OVER_EQUAL):
        return counts.contenders(row, nbytes, stack)
    n = max(2, nbytes // 4 // comm.size) * comm.size
    if row in ("reduce_scatter", "allgather", "broadcast", "reduce", "alltoall", "gather", "scatter"):
        return collective(row, n, ours=True), collective(row, n, ours=False)
    if row == "rotating_broadcast":
        return rotating(n, hpcdl.broadcast), rotating(n, comm.Bcast)
    if row == "barrier":
        return Contender(hpcdl.barrier, lambda: None, bool), Contender(comm.Barrier, lambda: None, bool)
    if row == "fresh_torch":
        t, u = torch.empty(n), torch.empty(n)
        return cloned(t, hpcdl.allreduce), cloned(u, comm.Allreduce, MPI.IN_PLACE)
    if row in WITH_OUT:
        return with_out(row, n, stack, ours=True), with_out(row, n, stack, ours=False)
    return allreduces(row, n, stack)


def with_out(row: str, n: int, stack: ExitStack, ours: bool) -> Contender:
    """Describe hpcdl's or MPI's sum into another array."""
    x, y, name = np.empty(n, "f4"), np.empty(n, "f4"), row.removesuffix("_out")
    fill(torch.from_numpy(x), pattern(comm.rank))
    algorithm = "auto" if name == "allreduce" else name
    if name == "iallreduce":
        call = (lambda: hpcdl.iallreduce(x, out=y).wait()) if ours else lambda: comm.Iallreduce(x, y).Wait()
    elif name == "planned" and ours:
        call = stack.enter_context(hpcdl.plan_allreduce(x, out=y))
    else:
        call = (lambda: hpcdl.allreduce(x, out=y, algorithm=algorithm)) if ours else lambda: comm.Allreduce(x, y)
    return Contender(call, lambda: y.fill(-1), lambda _: matches(torch.from_numpy(y), summed(comm.size)))


def allreduces(row: str, n: int, stack: ExitStack) -> Pair:
    """Return the pair of a row of in-place sums, of as many bytes as n float32."""
    x: Any = np.empty(n, "f4")
    y: Any = np.empty(n, "f4")
    if row.startswith("float16"):
        x = np.empty(2 * n, "f2")
    elif row.startswith("bfloat16"):
        x = torch.empty(2 * n, dtype=torch.bfloat16)
    if row == "bfloat16/float32":
        y = torch.empty(n)  # a tensor against a tensor
    algorithm = row.removeprefix("fresh_")

    def mpi() -> None:
        comm.Allreduce(MPI.IN_PLACE, y)

    def fresh_mpi() -> None:
        comm.Allreduce(MPI.IN_PLACE, y[:])

    match row:
        case "allreduce" | "float16" | "bfloat16":
            calls = lambda: hpcdl.allreduce(x), mpi
        case "planned":
            calls = stack.enter_context(hpcdl.plan_allreduce(x)), mpi
        case "fresh":
            calls = lambda: hpcdl.allreduce(x[:]), fresh_mpi
        case "iallreduce":
            calls = lambda: hpcdl.iallreduce(x).wait(), lambda: comm.Iallreduce(MPI.IN_PLACE, y).Wait()
        case "ring" | "binary_blocks":
            calls = lambda: hpcdl.allreduce(x, algorithm=algorithm), mpi
        case "fresh_ring" | "fresh_halving" | "fresh_binary_blocks":
            calls = lambda: hpcdl.allreduce(x[:], algorithm=algorithm), fresh_mpi
        case "float16/float32" | "bfloat16/float32":
            calls = lambda: hpcdl.allreduce(x), lambda: hpcdl.allreduce(y)
        case "fresh/kept":
            calls = lambda: hpcdl.allreduce(x[:]), lambda: hpcdl.allreduce(y)
        case _:
            raise ValueError(f"unknown row {row!r}")
    return in_place(torch.as_tensor(x), calls[0]), in_place(torch.as_tensor(y), calls[1])


def in_place(x: Tensor, call: Call) -> Contender:
    """Describe a call that sums x in place."""
    mine = pattern(comm.rank, x.dtype)

    def correct(calls: int) -> bool:
        return matches(x, summed(comm.size, x.dtype, calls))

    return Contender(call, lambda: fill(x, mine), correct, max_sums(comm.size, x.dtype))


def cloned(x: Tensor, allreduce: Callable[..., object], *leading: object) -> Contender:
    """Describe the sum of a new clone of x at each call; the cloning is timed too."""
    fill(x, pattern(comm.rank))
    last = None

    def call() -> None:
        nonlocal last
        last = None  # free it first, as a temporary would be
        last = x.clone()
        allreduce(*leading, last)

    return Contender(call, lambda: None, lambda _: last is not None and matches(last, summed(comm.size)))


def rotating(n: int, broadcast: Callable[..., object]) -> Contender:
    """Describe broadcasts from one root after the other, which pass rank 0's data on."""
    x, roots = np.empty(n, "f4"), cycle(range(comm.size))

    def reset() -> None:
        nonlocal roots
        roots = cycle(range(comm.size))
        fill(torch.from_numpy(x), pattern(comm.rank))

    return Contender(lambda: broadcast(x, root=next(roots)), reset, lambda _: matches(torch.from_numpy(x), pattern(0)))


def collective(row: str, n: int, ours: bool) -> Contender:
    """Describe hpcdl's or MPI's call of a collective that leaves its input unchanged; n is the whole array's length."""
    share, root = n // comm.size, comm.rank == 0
    x = np.empty(share if row in ("allgather", "gather") else n, "f4")
    y = x if row == "broadcast" else np.empty(share if row in ("reduce_scatter", "scatter") else n, "f4")
    inputs, total = [pattern(rank) for rank in range(comm.size)], [summed(comm.size)]
    # `expected` has a pattern for each of the equal pieces of y.
    call, mpi, expected = {
        "reduce_scatter": (lambda: hpcdl.reduce_scatter(x, out=y), lambda: comm.Reduce_scatter_block(x, y), total),
        "allgather": (lambda: hpcdl.allgather(x, out=y), lambda: comm.Allgather(x, y), inputs),
        "broadcast": (lambda: hpcdl.broadcast(x), lambda: comm.Bcast(x), inputs[:1]),
        "reduce": (lambda: hpcdl.reduce(x, out=y), lambda: comm.Reduce(x, y), total if root else []),
        "alltoall": (lambda: hpcdl.alltoall(x, out=y), lambda: comm.Alltoall(x, y), inputs),
        "gather": (lambda: hpcdl.gather(x, out=y), lambda: comm.Gather(x, y), inputs if root else []),
        "scatter": (lambda: hpcdl.scatter(x, out=y), lambda: comm.Scatter(x, y), inputs[:1]),
    }[row]
    offset = comm.rank * share if row in ("reduce_scatter", "alltoall", "scatter") else 0

    def reset() -> None:
        y.fill(-1)
        fill(torch.from_numpy(x), inputs[comm.rank])

    def correct(_: int) -> bool:
        pieces = torch.from_numpy(y).chunk(len(expected)) if expected else ()
        return all(matches(piece, values, offset) for piece, values in zip(pieces, expected, strict=True))

    return Contender(call if ours else mpi, reset, correct)
