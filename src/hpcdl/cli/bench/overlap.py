"""hpcdl bench --overlap: measure how well a non-blocking all-reduce overlaps with computation."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import methodcaller
from statistics import median
from typing import TYPE_CHECKING, Any

import numpy as np

import hpcdl
from hpcdl.cli.bench.host_cases import NATIVE, BenchOptions, Name, Row, new_array, rounded, timed_algorithm
from hpcdl.cli.bench.measure import Competitor, Contents, timed

if TYPE_CHECKING:
    from mpi4py import MPI

CACHED = np.ones(512)
RESULT = np.empty_like(CACHED)


def compute(units: int, poll: Callable[[], object] = lambda: None) -> None:
    """Run `units` steps of single-threaded dummy work that stays in the cache, and call `poll` about 50 times."""
    for number in range(units):
        np.sqrt(CACHED, out=RESULT)
        if number % max(1, units // 50) == 0:
            poll()


def hidden(communication: float, computation: float, combined: float) -> float:
    """Return the percentage of the shorter activity that overlaps with the longer one.

    The arguments are the times of the communication alone, the computation alone, and both running together.
    """
    share = (communication + computation - combined) / min(communication, computation)
    return 100 * max(0.0, min(1.0, share))


def overlap_at(comm: MPI.Intracomm, options: BenchOptions, nbytes: int) -> list[Row]:
    """Measure the overlap with computation of each requested all-reduce at one size, and return a row for each."""
    contents = Contents(comm, nbytes, options.dtype, options.op)
    names = [NATIVE if each == "native" else Name(each, kind) for each in options.algorithms for kind in options.kinds]
    return [_overlap(comm, options, contents, name) for name in dict.fromkeys(names)]


def _overlap(comm: MPI.Intracomm, options: BenchOptions, contents: Contents, name: Name) -> Row:
    """Measure how much of one non-blocking all-reduce overlaps with an equally long computation, and return its row.

    This times each alone and both together, once without polling the request ("unasked") and once with polling
    ("asked").
    """
    from mpi4py import MPI

    x = new_array(comm, contents, name.buffers)
    start: Callable[[], Any] = partial(
        hpcdl.iallreduce, contents.operand(x), comm, op=options.op, algorithm=timed_algorithm(name.algorithm)
    )
    poll = methodcaller("is_completed")
    wait = methodcaller("wait")
    if name.algorithm == "native":
        start = partial(comm.Iallreduce, MPI.IN_PLACE, x, getattr(MPI, options.op.upper()))
        poll = methodcaller("Test")
        wait = methodcaller("Wait")

    def compute_during_allreduce(polling: bool) -> None:
        """Start the all-reduce, compute (and poll its request, if `polling`), and then wait for it."""
        work = start()
        compute(units, *([partial(poll, work)] if polling else []))
        wait(work)

    communication = contents.competitor(lambda: wait(start()), x)
    # Find how many units of computation take as long as the all-reduce.
    calibration = {"alone": communication, "hundred": Competitor(partial(compute, 100))}
    times = timed(comm, calibration, options.seconds, contents.exact_calls(), rounds=options.iterations)
    units = max(1, round(100 * median(times["alone"].seconds) / median(times["hundred"].seconds)))
    competitors = {
        "communication": communication,
        "computation": Competitor(partial(compute, units)),
        "unasked": contents.competitor(partial(compute_during_allreduce, False), x),
        "asked": contents.competitor(partial(compute_during_allreduce, True), x),
    }
    times = timed(comm, competitors, options.seconds, contents.exact_calls(), rounds=options.iterations)
    median_us = {key: rounded(1e6 * median(timing.seconds)) for key, timing in times.items()}
    percentages = {
        f"{key}_overlap": round(hidden(median_us["communication"], median_us["computation"], median_us[key]), 1)
        for key in ("unasked", "asked")
    }
    row = {"size": contents.count * contents.dtype.itemsize, **name._asdict()}
    row |= {f"{key}_us": time for key, time in median_us.items()}
    return row | percentages | {"wrong": max(timing.error_count for timing in times.values())}
