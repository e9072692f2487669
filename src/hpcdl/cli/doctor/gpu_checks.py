"""The checks of the acceptance run, on each route for GPU arrays. A new one is a function and a line in `checks`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import TYPE_CHECKING, NamedTuple

import hpcdl
from hpcdl.cli.bench.gpu import Gpu
from hpcdl.cli.bench.measure import MOST_CALLS, Competitor, Contents, count_wrong, measure, timed
from hpcdl.cli.bench.on_device import Mirrored, competitor, mpi_allreduce, usual_algorithms
from hpcdl.cli.bench.routes import forced, nccl_allreduce, plan_on
from hpcdl.runtime.gpu.route import IPC, NCCL, POINTERS, STAGED

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.arrays.host import Array

ROUTES = STAGED, NCCL, POINTERS, IPC
"""In the order of the run: a crash on one route loses the later ones, so the least likely to crash comes first."""
CORRECT, INCORRECT, FELL_BACK, LEFT_OUT = "right", "WRONG", "fell back", "left out"

SECONDS, ROUNDS = 0.2, (3, 20)
"""The time to spend on one timing, and its fewest and most rounds."""
SLOW_S = 1.0
"""A call that takes longer than this is timed only once."""


class Case(NamedTuple):
    """Where a check runs: on which ranks, with which library's arrays, by which route, and on how many bytes."""

    comm: MPI.Intracomm
    gpu: Gpu
    route: str
    nbytes: int
    is_timed: bool
    """False on emulated GPUs, whose speed means nothing."""


class Result(NamedTuple):
    """The outcome of a check, which is the same on all its ranks."""

    outcome: str
    """CORRECT, INCORRECT, FELL_BACK or LEFT_OUT."""
    reason: str = ""
    seconds: float = 0.0
    """The median time of a call on the slowest rank; 0 if it was not timed."""
    sent_bytes: float = 0.0
    """What each rank must send in a call. Divided by the time, it is the bus bandwidth."""


class Check(NamedTuple):
    """A row of the report's table."""

    name: str
    run: Callable[[Case], Result]
    routes: tuple[str, ...] = ROUTES
    on_pairs: bool = False
    """Whether it also runs on two ranks of one node, and on two of different nodes."""


def algorithms(size: int) -> list[str]:
    """Return the algorithms that are checked on `size` ranks: ring, halving or else folded, binary_blocks and auto."""
    return [name for name in usual_algorithms(size, "float32") if name not in ("native", "nccl")]


def checks(size: int) -> list[Check]:
    """Return the checks for a job of `size` ranks."""
    return [
        *(Check(name, partial(_by_algorithm, name), on_pairs=name == "auto") for name in algorithms(size)),
        Check('algorithm="nccl"', partial(_by_algorithm, "nccl"), (NCCL,), on_pairs=True),
        Check("NCCL alone", _by_nccl_alone, (NCCL,), on_pairs=True),
        Check("MPI alone", _by_mpi_alone, (STAGED, POINTERS)),
        Check("sendrecv", partial(_by_messages, _shift_whole), (STAGED, POINTERS)),
        Check("send, recv, strided", partial(_by_messages, _shift_views), (STAGED, POINTERS)),
    ]


def check_and_time(case: Case, call: Competitor, sent_bytes: float, most_calls: float = 1) -> Result:
    """Check every result of a call, and time it on real GPUs, with at most `most_calls` in a row (collective)."""
    calls = {case.route: call}
    # The warm-up connects the ranks and loads the kernels.
    (timing,) = measure(case.comm, calls, rounds=1, repeat=1, warm_up=int(case.is_timed)).values()
    if case.is_timed and not timing.error_count and timing.seconds[0] < SLOW_S:
        (timing,) = timed(case.comm, calls, SECONDS, most_calls, rounds=ROUNDS).values()
    if timing.error_count:
        return Result(INCORRECT, f"{timing.error_count:,} elements differ")
    return Result(CORRECT, "", median(timing.seconds) if case.is_timed else 0.0, sent_bytes)


def _test_data(case: Case) -> tuple[Contents, Mirrored]:
    """Return the values of a float32 sum with their expected results, and a GPU array for them."""
    contents = Contents(case.comm, case.nbytes, "float32", "sum")
    return contents, Mirrored(case.gpu, contents)


def _check_sum(case: Case, contents: Contents, x: Mirrored, launch: Callable[[], object]) -> Result:
    """Check and time `launch`, which all-reduces `x` in place."""
    sent_bytes = 2 * (contents.size - 1) / contents.size * case.nbytes
    return check_and_time(case, competitor(case.gpu, contents, x, x, launch), sent_bytes, contents.exact_calls())


def _by_algorithm(algorithm: str, case: Case) -> Result:
    """Check a persistent all-reduce of hpcdl's. It must take the case's route."""
    contents, x = _test_data(case)
    plan = plan_on(case.comm, case.gpu, case.route, x.array, algorithm=algorithm)
    if isinstance(plan, str):
        return Result(FELL_BACK, plan)
    with plan:
        return _check_sum(case, contents, x, plan)


def _by_nccl_alone(case: Case) -> Result:
    """Check ncclAllReduce, called directly on hpcdl's NCCL communicator."""
    contents, x = _test_data(case)
    with ExitStack() as stack:
        return _check_sum(case, contents, x, nccl_allreduce(case.comm, case.gpu, contents, x, x, stack))


def _by_mpi_alone(case: Case) -> Result:
    """Check MPI_Allreduce, on device pointers or between a download and an upload."""
    contents, x = _test_data(case)
    launch = mpi_allreduce(case.comm, case.gpu, "sum", x, x, aware=case.route == POINTERS)
    return _check_sum(case, contents, x, launch)


def _by_messages(shift: Callable[[Array, Array, int, int, MPI.Intracomm], object], case: Case) -> Result:
    """Check `shift`, by which each rank sends an array to the next one round a ring."""
    contents, x = _test_data(case)
    out = Mirrored(case.gpu, contents)
    source = (contents.rank - 1) % contents.size
    launch = partial(shift, x.array, out.array, (contents.rank + 1) % contents.size, source, case.comm)

    def count_errors(_: int) -> int:
        out.download()
        case.gpu.device.synchronize()
        return count_wrong(out.host, contents.drawn(source))

    call = competitor(case.gpu, contents, x, out, launch)._replace(count_errors=count_errors)
    with forced(case.comm, case.route):
        return check_and_time(case, call, case.nbytes, MOST_CALLS)


def _shift_whole(x: Array, out: Array, dest: int, source: int, comm: MPI.Intracomm) -> None:
    hpcdl.sendrecv(x, dest, source, comm, out=out)


def _shift_views(x: Array, out: Array, dest: int, source: int, comm: MPI.Intracomm) -> None:
    """Move the even elements by `isend` and `recv`, and then the odd ones by `send` and `irecv`."""
    work = hpcdl.isend(x[::2], dest, comm)
    hpcdl.recv(out[::2], source, comm)
    work.wait()
    work = hpcdl.irecv(out[1::2], source, comm)
    hpcdl.send(x[1::2], dest, comm)
    work.wait()
