"""Time several calls in interleaved rounds, so that noise affects them equally, and check their results."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache, lru_cache, reduce
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.host import HALVES, Array
from hpcdl.comm.waits import waiting, watched

if TYPE_CHECKING:
    from mpi4py import MPI

type NumPyArray = npt.NDArray[Any]

UFUNCS = {"sum": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}

LEAST_ROUNDS, MOST_ROUNDS = 5, 100
# The target duration of a block of calls, and its maximum length. Ranks that share cores leave the preceding barrier up
# to a millisecond apart, which must be small in comparison.
BLOCK_S, MOST_CALLS = 2e-2, 100

# The test data repeats with this period. It is prime, so that blocks or segments at different offsets differ.
PERIOD = 1021
LARGEST = 4
"""The largest random value in the test data."""

EXACT_RANKS = {"float16": 16, "bfloat16": 8}
"""NCCL and gloo round every partial sum to 16 bits. On more ranks, only their first call's sums are exact."""
MOST_ROUNDING_RANKS = {"float16": 2**11 // LARGEST, "bfloat16": 2**8 // LARGEST}
"""On more ranks, not even those are."""


class Competitor(NamedTuple):
    """A call to be timed, with functions that reset its input and check its result."""

    call: Callable[[], object]
    prepare: Callable[[], object] = lambda: None
    """Rewrites the buffers before each block of calls."""
    count_errors: Callable[[int], int] = lambda calls: 0
    """Returns the number of wrong elements in this rank's result, given the number of calls in the block."""
    clock: Callable[[], float] = perf_counter


class Timed(NamedTuple):
    """The measurements of one competitor, which are the same on all ranks."""

    seconds: list[float]
    """For each round, the mean time of a call on the slowest rank."""
    error_count: int = 0
    """The number of wrong elements, summed over the ranks, in the worst round."""


def timed[Key: Hashable](
    comm: MPI.Intracomm,
    competitors: Mapping[Key, Competitor],
    seconds: float,
    most_calls: float = MOST_CALLS,
    hopeless: float = math.inf,
    rounds: tuple[int, int] = (LEAST_ROUNDS, MOST_ROUNDS),
) -> dict[Key, Timed]:
    """Time the competitors for about `seconds` in total, and return their timings (a collective call).

    A competitor is a call to time, such as one all-reduce algorithm; in each round it runs one block of consecutive
    calls. A pilot round determines the calls per block (at most `most_calls`) and the number of rounds (within
    `rounds`). A competitor that is more than `hopeless` times slower than the fastest keeps its pilot timing, and is
    not run again.
    """
    start_time = perf_counter()
    fewest, most_rounds = rounds
    pilot = measure(comm, competitors, rounds=1, repeat=1, warm_up=1)
    # The pilot ran two rounds, counting its warm-up.
    round_s = max(watched(comm).allgather(perf_counter() - start_time)) / 2
    fastest_s = min(timing.seconds[0] for timing in pilot.values())
    contenders = {key: each for key, each in competitors.items() if pilot[key].seconds[0] <= hopeless * fastest_s}
    # Aim for blocks of BLOCK_S seconds, or shorter if the fewest rounds would not fit into `seconds`.
    block_s = min(BLOCK_S, seconds / fewest / len(contenders))
    max_repeat = min(most_calls, MOST_CALLS)
    repeat = {key: int(max(1, min(max_repeat, block_s / max(pilot[key].seconds[0], 1e-9)))) for key in contenders}
    round_s += sum((calls - 1) * pilot[key].seconds[0] for key, calls in repeat.items())
    times = measure(comm, contenders, int(max(fewest, min(most_rounds, seconds / round_s))), repeat, warm_up=1)
    return pilot | {
        key: Timed(timing.seconds, max(timing.error_count, pilot[key].error_count)) for key, timing in times.items()
    }


def measure[Key: Hashable](
    comm: MPI.Intracomm,
    competitors: Mapping[Key, Competitor],
    rounds: int,
    repeat: int | Mapping[Key, int],
    warm_up: int = 2,
) -> dict[Key, Timed]:
    """Time the competitors in interleaved rounds, and check their results (a collective call).

    In each round, each competitor runs a block of `repeat` calls after a barrier. Interleaving exposes all of them to
    the same noise, so their ratios are reliable. The `warm_up` rounds are checked but not timed. A round's time is the
    mean call on the slowest rank.
    """
    from mpi4py import MPI

    from hpcdl.comm import coding

    seconds = np.zeros((len(competitors), warm_up + rounds))
    error_counts = np.zeros_like(seconds, np.int64)
    for number in range(warm_up + rounds):
        for row, (key, competitor) in enumerate(competitors.items()):
            call = competitor.call
            clock = competitor.clock
            calls = repeat if isinstance(repeat, int) else repeat[key]
            competitor.prepare()
            # Register the block with the watchdog, which cannot see MPI's or gloo's calls. Lossless compression of
            # messages is paused, since it would shrink this artificial data unrealistically well.
            with waiting(comm, f"a block of {calls} calls of {key}"), coding.paused():
                comm.Barrier()
                start_time = clock()
                for _ in range(calls):
                    call()
                seconds[row, number] = (clock() - start_time) / calls
            error_counts[row, number] = competitor.count_errors(calls)
    with waiting(comm, "Allreduce"):
        comm.Allreduce(MPI.IN_PLACE, seconds, MPI.MAX)
        comm.Allreduce(MPI.IN_PLACE, error_counts, MPI.SUM)
    return {
        key: Timed(seconds[row, warm_up:].tolist(), int(error_counts[row].max())) for row, key in enumerate(competitors)
    }


# ---- test data with exact results ------------------------------------------------------------------------------------


@lru_cache(maxsize=256)
def drawn(dtype: str, op: str, rank: int, size: int) -> NumPyArray:
    """Return one period of a rank's deterministic test data for an all-reduce with `op` on `size` ranks.

    The values reduce exactly in any order, and the result changes if a rank is omitted or, in a sum, counted twice.
    Numbers are never 0, so that unwritten memory is detected. bfloat16, which NumPy lacks, is returned as float32.
    """
    index = np.arange(PERIOD)
    small = np.random.default_rng(rank).integers(1, LARGEST, PERIOD, endpoint=True)
    values: NumPyArray = small
    if dtype == "bool":  # for nearly every element, a single rank decides the result
        rare = (index + rank) % (size + 1) == 0
        values = ~rare if op in ("min", "prod") else rare
    elif op in ("min", "max"):
        # The ranks take turns in holding the extreme value.
        extreme = 100 + index % 20 if op == "max" else 1 + index % 50
        values = np.where(index % size == rank, extreme, 60 + small)
    elif op == "prod":
        values = np.array([1, 1j, -1, -1j])[small % 4] if dtype.startswith("complex") else 1 - 2 * (small % 2)
    elif dtype.startswith("complex"):
        values = small + 1j * (index % 3)
    return values.astype("float32" if dtype == "bfloat16" else dtype)


def combined(parts: Sequence[NumPyArray], dtype: str, op: str) -> NumPyArray:
    """Return the expected result of reducing the ranks' arrays with `op`.

    As in hpcdl, 16-bit floats are accumulated in float32 and rounded once.
    """
    wide = "float32" if dtype in HALVES else dtype
    total: NumPyArray = reduce(np.add if op == "mean" else UFUNCS[op], (part.astype(wide) for part in parts))
    if op == "mean":
        total = total / np.asarray(len(parts), wide)
    if dtype == "bfloat16":
        import torch

        return torch.from_numpy(total).bfloat16().float().numpy()
    return total.astype(dtype)


class Contents:
    """The test data for one buffer size: each rank's input, and the expected result after repeated all-reduces."""

    def __init__(self, comm: MPI.Intracomm, nbytes: int, dtype: str, op: str) -> None:
        """Describe the test data for all-reduces of `nbytes` with `op`. Nothing is allocated yet.

        `size` is the number of ranks, and `count` that of elements. The data is periodic, so `after(calls)` computes
        and caches only the first elements of the expected result of that many in-place all-reduces; the rest repeats
        them. NumPy has no bfloat16, so its arrays hold those bits as int16.
        """
        self.rank = comm.rank
        self.size = comm.size
        self.type_name = dtype
        self.dtype = np.dtype("int16" if dtype == "bfloat16" else dtype)
        self.op = op
        self.count = nbytes // self.dtype.itemsize
        self.after = cache(self._after)

    def drawn(self, rank: int) -> NumPyArray:
        """Return a pattern of test values, which is repeated to fill the input array of `rank`.

        The module's function `drawn` generates PERIOD values, chosen so that reducing them by `op` over `size` ranks is
        exact. They are tiled up to 64 times here, as longer pieces are faster to write and compare.
        """
        return self._stored(self._values(rank))

    def operand(self, array: NumPyArray) -> Array:
        """Return an array of `dtype` as a collective takes it: itself, or for bfloat16 a tensor on its memory."""
        if self.type_name != "bfloat16":
            return array
        import torch

        return torch.from_numpy(array).view(torch.bfloat16)

    def _values(self, rank: int) -> NumPyArray:
        return np.resize(drawn(self.type_name, self.op, rank, self.size), min(self.count, 64 * PERIOD))

    def _stored(self, values: NumPyArray) -> NumPyArray:
        """Return values as they lie in an array of `dtype`. A bfloat16 is the upper half of its float32."""
        return (values.view(np.int32) >> 16).astype(self.dtype) if self.type_name == "bfloat16" else values

    def _after(self, calls: int) -> NumPyArray:
        """Return the start of the expected result after `calls` in-place all-reduces.

        From the second call on, every rank's input is the previous result.
        """
        parts = [self._values(rank) for rank in range(self.size)]
        for _ in range(calls):
            result = combined(parts, self.type_name, self.op)
            parts = [result] * self.size
        return self._stored(result)

    def exact_calls(self, *, rounds_partial_sums: bool = False) -> float:
        """Return how many in-place all-reduces can run in a row before the result is rounded or overflows.

        Each float sum multiplies the values by the number of ranks, so only those have a limit. Set
        `rounds_partial_sums` if NCCL or gloo is among the competitors.
        """
        is_bfloat16 = self.type_name == "bfloat16"
        if self.op != "sum" or not (is_bfloat16 or self.dtype.kind in "fc") or self.size == 1:
            return math.inf  # integers wrap around exactly; products of 1s, minima and maxima do not grow
        if rounds_partial_sums and self.size > EXACT_RANKS.get(self.type_name, math.inf):
            return 1
        float_type = np.finfo(np.dtype("float32") if is_bfloat16 else self.dtype)
        significant_bits = 8 if is_bfloat16 else float_type.nmant + 1
        is_power_of_two = self.size & (self.size - 1) == 0  # then only the exponent grows
        bits = float_type.maxexp - 1 if is_power_of_two else significant_bits
        return max(1, int((bits - math.log2(LARGEST)) / math.log2(self.size)))

    def competitor(self, call: Callable[[], object], x: NumPyArray, out: NumPyArray | None = None) -> Competitor:
        """Bundle an all-reduce to be timed with a function that resets its input and one that counts wrong elements.

        `call` reduces `x` into `out`, or in place if that is None.
        """
        pattern = self.drawn(self.rank)  # this rank's test values
        result = x if out is None else out

        def prepare() -> None:
            """Fill `x` with this rank's repeating test data, and clear `out`."""
            for lo in range(0, x.size, len(pattern)):
                piece = x[lo : lo + len(pattern)]
                piece[:] = pattern[: len(piece)]
            if out is not None:
                out.fill(0)  # no correct result is 0

        # `after(n)` is the expected result of n all-reduces in place. With `out`, each call has the same input: n is 1.
        return Competitor(call, prepare, lambda calls: count_wrong(result, self.after(calls if out is None else 1)))


def count_wrong(result: NumPyArray, period: NumPyArray) -> int:
    """Count the elements of `result` that differ from `period` repeated to the same length."""
    pieces = (result[lo : lo + len(period)] for lo in range(0, result.size, len(period)))
    return sum(int(np.count_nonzero(piece != period[: len(piece)])) for piece in pieces)
