"""Set up the all-reduces that are compared on host arrays at one size, and turn their timings into result rows."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import median
from time import perf_counter, thread_time
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

import hpcdl
from hpcdl.arrays.host import Array
from hpcdl.cli.arguments import load_algorithm
from hpcdl.cli.bench.floor import add_and_copy, floor, two_barriers
from hpcdl.cli.bench.measure import LEAST_ROUNDS, MOST_ROUNDS, Competitor, Contents, NumPyArray, Timed, timed
from hpcdl.cli.bench.peer import Peer

if TYPE_CHECKING:
    from mpi4py import MPI

type Row = dict[str, Any]
"""The result for one algorithm, kind of buffer and size, by column name."""


class BenchOptions(NamedTuple):
    """What to time, and for how long."""

    algorithms: Sequence[str]
    dtype: str = "float32"
    op: str = "sum"
    buffers: str = "private"
    """"private" for ordinary arrays, "shared" for hpcdl.empty, "both", or a kind of GPU array."""
    form: str = "call"
    """"call" for blocking calls, or "plan" for a persistent plan."""
    seconds: float = 1.0
    """The approximate time to spend on each size."""
    hopeless: float = math.inf
    """An algorithm that is more than this many times slower than the fastest is timed only once."""
    iterations: tuple[int, int] = (LEAST_ROUNDS, MOST_ROUNDS)
    """The minimum and maximum number of rounds."""
    in_place: bool = True

    @property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of buffer to time; "both" means ordinary ("private") and shared-memory arrays."""
        return ("private", "shared") if self.buffers == "both" else (self.buffers,)

    @property
    def arrays(self) -> int:
        """The number of arrays of the measured size that a rank holds at once. MPI's all-reduce adds two."""
        return len(self.kinds) * (1 if self.in_place else 2) + 2 * ("native" in self.algorithms)


class Name(NamedTuple):
    """Identifies a timed all-reduce by its algorithm and its kind of buffer."""

    algorithm: str
    buffers: str = "private"


NATIVE = Name("native")
OUT_OF_PLACE = Name("native, out of place")
"""NATIVE is mpi4py's Allreduce, called directly in place, and this is it out of place. The faster is reported."""
WORK = Name("work")
BARRIERS = Name("barriers")
"""--floor is computed from this measurement and WORK."""


def compete_at(
    comm: MPI.Intracomm, options: BenchOptions, nbytes: int, peer: Peer | None = None, floor_cores: int | None = None
) -> list[Row]:
    """Time all requested algorithms on host arrays of `nbytes`, and return a row for each (a collective call).

    `peer` adds gloo's all-reduce. `floor_cores`, the node's number of cores, adds a row "floor": a lower bound from the
    time of the memory operations and barriers alone.
    """
    contents = Contents(comm, nbytes, options.dtype, options.op)
    with ExitStack() as plans:
        entries = competitors(comm, options, contents, plans)
        if peer or floor_cores:
            x = new_array(comm, contents)
        if peer:
            entries[Name("gloo")] = contents.competitor(peer(contents.operand(x)), x)
        if floor_cores:
            # With more ranks than cores, wall time would include other ranks' work, which `floor` already accounts for.
            clock = perf_counter if comm.size <= floor_cores else thread_time
            out = x if options.in_place else new_array(comm, contents)
            # The bound's two parts are timed separately: one rank's additions and copies, and two barriers.
            work = contents.competitor(partial(add_and_copy, options.op, x, out, comm.size), x)
            entries[WORK] = Competitor(work.call, work.prepare, clock=clock)
            entries[BARRIERS] = Competitor(partial(two_barriers, comm))
        most_calls = contents.exact_calls(rounds_partial_sums=peer is not None)
        times = timed(comm, entries, options.seconds, most_calls, options.hopeless, options.iterations)
    if floor_cores:
        times[Name("floor")] = floor(times.pop(WORK), times.pop(BARRIERS), comm.size, floor_cores)
    return rows(contents, times)


def competitors(
    comm: MPI.Intracomm, options: BenchOptions, contents: Contents, plans: ExitStack
) -> dict[Name, Competitor]:
    """Allocate host arrays, and return an all-reduce to time and check for each algorithm and kind of array.

    The kinds are ordinary and shared memory, and `contents` is the test data. "native" is MPI_Allreduce, which is timed
    both in place and out of place. hpcdl's persistent plans are registered with `plans`, which frees them.
    """
    from mpi4py import MPI

    entries: dict[Name, Competitor] = {}
    for kind in options.kinds:
        x = new_array(comm, contents, kind)
        out = None if options.in_place else new_array(comm, contents, kind)
        operands = contents.operand(x), None if out is None else contents.operand(out)
        for algorithm in options.algorithms:
            if algorithm != "native":
                call = our_call(comm, options, algorithm, *operands, plans)
                entries[Name(algorithm, kind)] = contents.competitor(call, x, out)
    if "native" in options.algorithms:
        x = new_array(comm, contents)
        out = new_array(comm, contents)
        op = getattr(MPI, options.op.upper())
        entries[NATIVE] = contents.competitor(partial(comm.Allreduce, MPI.IN_PLACE, x, op), x)
        entries[OUT_OF_PLACE] = contents.competitor(partial(comm.Allreduce, x, out, op), x, out)
    return entries


def timed_algorithm(name: str) -> Any:
    """Return the `algorithm=` for a name. The test data is exact in any order, so a user's ranks may differ in it."""
    from hpcdl.runtime.compile.selection import in_any_order

    return in_any_order(load_algorithm(name))


def our_call(
    comm: MPI.Intracomm, options: BenchOptions, algorithm: str, x: Array, out: Array, plans: ExitStack
) -> Callable[[], object]:
    """Return a function that runs hpcdl's all-reduce on `x`, in place if `out` is None.

    It is a blocking call or a persistent plan, depending on `options.form`. A plan is freed when `plans` closes.
    """
    keywords = {"op": options.op, "algorithm": timed_algorithm(algorithm)} | ({} if out is None else {"out": out})
    if options.form == "plan":
        return plans.enter_context(hpcdl.plan_allreduce(x, comm, **keywords))
    return partial(hpcdl.allreduce, x, comm, **keywords)


def new_array(comm: MPI.Intracomm, contents: Contents, kind: str = "private") -> NumPyArray:
    """Allocate an uninitialised array for `contents`: ordinary if `kind` is "private", else in shared memory."""
    if kind == "private":
        return np.empty(contents.count, contents.dtype)
    array: NumPyArray = hpcdl.empty(contents.count, contents.dtype.name, comm)
    return array


def rows(contents: Contents, times: Mapping[Name, Timed]) -> list[Row]:
    """Return a result row for each timing.

    MPI's in-place and out-of-place timings are merged into one row with the faster median, which is the baseline of all
    ratios.
    """
    times = dict(times)
    native = None
    if key := next((name for name in times if name.algorithm == NATIVE.algorithm), None):
        timings = times[key], times.pop(OUT_OF_PLACE._replace(buffers=key.buffers))
        best = min(timings, key=lambda timing: median(timing.seconds))
        native = times[key] = Timed(best.seconds, max(timing.error_count for timing in timings))
    return [row(contents, name, timing, native) for name, timing in times.items()]


def row(contents: Contents, name: Name, timing: Timed, native: Timed | None) -> Row:
    """Return the result row of one timing: its percentiles, bandwidths, wrong elements, and ratio to `native`.

    `native` is the timing of MPI_Allreduce, if any. The ratio is the median of the ratios in each round, since the
    timings of one round share the same noise. The bus bandwidth is defined as in nccl-tests; `contents.size` is the
    number of ranks.
    """
    nbytes = contents.count * contents.dtype.itemsize
    median_s, p10, p90 = np.percentile(timing.seconds, (50, 10, 90)).tolist()
    bandwidth = nbytes / median_s / 1e9
    return {
        "size": nbytes,
        "count": contents.count,
        "type": contents.type_name,
        "redop": contents.op,
        **name._asdict(),
        "time_us": rounded(1e6 * median_s),
        "p10_us": rounded(1e6 * p10),
        "p90_us": rounded(1e6 * p90),
        "algbw_gb_s": rounded(bandwidth),
        "busbw_gb_s": rounded(bandwidth * 2 * (contents.size - 1) / contents.size),
        "wrong": timing.error_count,
        "ratio": native and rounded(float(np.median(np.divide(timing.seconds, native.seconds)))),
        "rounds_us": [rounded(1e6 * value) for value in timing.seconds],
    }


def rounded(value: float) -> float:
    """Round to five significant digits. More would only show noise."""
    return float(f"{value:.5g}")
