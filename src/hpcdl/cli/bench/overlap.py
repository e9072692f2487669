"""hpcdl bench --overlap: how much of a non-blocking all-reduce hides behind computation."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import methodcaller
from statistics import median
from typing import TYPE_CHECKING, Any

import numpy as np

import hpcdl
from hpcdl.cli.arguments import named
from hpcdl.cli.bench.compete import NATIVE, BenchOptions, Name, Row, new_array, rounded
from hpcdl.cli.bench.measure import Competitor, Contents, timed

if TYPE_CHECKING:
    from mpi4py import MPI

CACHED = np.ones(512)
RESULT = np.empty_like(CACHED)


def compute(units: int, poll: Callable[[], object] = lambda: None) -> None:
    """Compute in one thread and out of the core's own cache, asking some 50 times."""
    for number in range(units):
        np.sqrt(CACHED, out=RESULT)
        if number % max(1, units // 50) == 0:
            poll()


def hidden(communication: float, computation: float, both: float) -> float:
    """How much of the shorter one hides behind the other, in percent, from their times alone and at once."""
    share = (communication + computation - both) / min(communication, computation)
    return 100 * max(0.0, min(1.0, share))


def overlap_at(comm: MPI.Intracomm, options: BenchOptions, nbytes: int) -> list[Row]:
    """Time each all-reduce at one size, a computation that takes about as long, and both at once."""
    contents = Contents(comm, nbytes, options.dtype, options.op)
    names = [NATIVE if each == "native" else Name(each, kind) for each in options.algorithms for kind in options.kinds]
    return [_overlap(comm, options, contents, name) for name in dict.fromkeys(names)]


def _overlap(comm: MPI.Intracomm, options: BenchOptions, contents: Contents, name: Name) -> Row:
    from mpi4py import MPI

    x = new_array(comm, contents, name.buffers)
    start: Callable[[], Any] = partial(hpcdl.iallreduce, x, comm, op=options.op, algorithm=named(name.algorithm))
    poll, wait = methodcaller("is_completed"), methodcaller("wait")
    if name.algorithm == "native":
        start = partial(comm.Iallreduce, MPI.IN_PLACE, x, getattr(MPI, options.op.upper()))
        poll, wait = methodcaller("Test"), methodcaller("Wait")

    def both(polling: bool) -> None:
        work = start()
        compute(units, *([partial(poll, work)] if polling else []))
        wait(work)

    alone = contents.competitor(lambda: wait(start()), x)
    calibration = {"alone": alone, "hundred": Competitor(partial(compute, 100))}
    times = timed(comm, calibration, options.seconds, contents.exact_calls(), rounds=options.iterations)
    units = max(1, round(100 * median(times["alone"].seconds) / median(times["hundred"].seconds)))
    competitors = {
        "communication": alone,
        "computation": Competitor(partial(compute, units)),
        "unasked": contents.competitor(partial(both, False), x),
        "asked": contents.competitor(partial(both, True), x),
    }
    times = timed(comm, competitors, options.seconds, contents.exact_calls(), rounds=options.iterations)
    median_us = {key: rounded(1e6 * median(timing.seconds)) for key, timing in times.items()}
    percentages = {
        f"{key}_overlap": round(hidden(median_us["communication"], median_us["computation"], median_us[key]), 1)
        for key in ("unasked", "asked")
    }
    row = {"size": contents.count * contents.dtype.itemsize, **name._asdict()}
    row |= {f"{key}_us": time for key, time in median_us.items()}
    return row | percentages | {"wrong": max(timing.wrong for timing in times.values())}
