"""Time competitors fairly and count what they get wrong: they take turns, on buffers rewritten each time."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache, lru_cache, reduce
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.host import HALVES
from hpcdl.comm.waits import waiting, watched

if TYPE_CHECKING:
    from mpi4py import MPI

NumPyArray: TypeAlias = npt.NDArray[Any]
Key = TypeVar("Key", bound=Hashable)

UFUNCS = {"sum": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}

LEAST_ROUNDS, MOST_ROUNDS = 5, 100
# A block of calls takes about this long. Where ranks share cores they leave the barrier ahead of it up to a millisecond
# apart, which must count for little.
BLOCK_S, MOST_CALLS = 2e-2, 100

# What buffers hold repeats with this period. It is prime, so that no two ranks' shares and no two segments look alike.
PERIOD = 1021
LARGEST = 4


class Competitor(NamedTuple):
    """Something to be timed."""

    call: Callable[[], object]
    prepare: Callable[[], object] = lambda: None
    """Rewrite the buffers, ahead of every block of calls."""
    wrong: Callable[[int], int] = lambda calls: 0
    """How many elements of this rank's result are wrong, after a block of so many calls."""
    clock: Callable[[], float] = perf_counter


class Timed(NamedTuple):
    """What was found out about a competitor; the same on all ranks."""

    seconds: list[float]
    """Of one call, in each round: the mean over the round's block of calls on the slowest rank."""
    wrong: int = 0
    """Wrong elements on all ranks together, in the worst round."""


def timed(
    comm: MPI.Intracomm,
    competitors: Mapping[Key, Competitor],
    seconds: float,
    most_calls: float = MOST_CALLS,
    hopeless: float = math.inf,
    rounds: tuple[int, int] = (LEAST_ROUNDS, MOST_ROUNDS),
) -> dict[Key, Timed]:
    """Measure for about so long: many rounds of many calls at small sizes, few of one at large.

    What takes `hopeless` times as long as the quickest is measured once. `rounds` bounds their number.
    """
    began = perf_counter()
    fewest, most_rounds = rounds
    pilot = measure(comm, competitors, rounds=1, repeat=1, warm_up=1)
    round_s = max(watched(comm).allgather(perf_counter() - began)) / 2
    fastest_s = min(timing.seconds[0] for timing in pilot.values())
    contenders = {key: each for key, each in competitors.items() if pilot[key].seconds[0] <= hopeless * fastest_s}
    block_s, max_repeat = min(BLOCK_S, seconds / fewest / len(contenders)), min(most_calls, MOST_CALLS)
    repeat = {key: int(max(1, min(max_repeat, block_s / max(pilot[key].seconds[0], 1e-9)))) for key in contenders}
    round_s += sum((calls - 1) * pilot[key].seconds[0] for key, calls in repeat.items())
    times = measure(comm, contenders, int(max(fewest, min(most_rounds, seconds / round_s))), repeat, warm_up=1)
    return pilot | {key: Timed(timing.seconds, max(timing.wrong, pilot[key].wrong)) for key, timing in times.items()}


def measure(
    comm: MPI.Intracomm,
    competitors: Mapping[Key, Competitor],
    rounds: int,
    repeat: int | Mapping[Key, int],
    warm_up: int = 2,
) -> dict[Key, Timed]:
    """Let the competitors take turns: in each round a block of `repeat` calls each, behind a barrier.

    A noisy machine is noisy for all of them, so their ratios hold. Warm-up rounds are checked, but not timed.
    """
    from mpi4py import MPI

    from hpcdl.comm import coding

    seconds = np.zeros((len(competitors), warm_up + rounds))
    wrong = np.zeros_like(seconds, np.int64)
    for number in range(warm_up + rounds):
        for row, (key, competitor) in enumerate(competitors.items()):
            call = competitor.call
            clock = competitor.clock
            calls = repeat if isinstance(repeat, int) else repeat[key]
            competitor.prepare()
            # MPI's own calls and a peer's are not watched.
            with waiting(comm, f"a block of {calls} calls of {key}"), coding.paused():
                comm.Barrier()
                began = clock()
                for _ in range(calls):
                    call()
                seconds[row, number] = (clock() - began) / calls
            wrong[row, number] = competitor.wrong(calls)
    with waiting(comm, "Allreduce"):
        comm.Allreduce(MPI.IN_PLACE, seconds, MPI.MAX)
        comm.Allreduce(MPI.IN_PLACE, wrong, MPI.SUM)
    return {key: Timed(seconds[row, warm_up:].tolist(), int(wrong[row].max())) for row, key in enumerate(competitors)}


# ---- exact contents --------------------------------------------------------------------------------------------------


@lru_cache(maxsize=256)
def drawn(dtype: str, op: str, rank: int, size: int) -> NumPyArray:
    """One period of what a rank holds: exact in every order of adding, and other numbers if a rank counts twice or not.

    None is 0, which memory holds that nobody has written to. bfloat16 is float32 here, which NumPy has.
    """
    index = np.arange(PERIOD)
    small = np.random.default_rng(rank).integers(1, LARGEST, PERIOD, endpoint=True)
    values: NumPyArray = small
    if dtype == "bool":  # of nearly every element one rank decides
        rare = (index + rank) % (size + 1) == 0
        values = ~rare if op in ("min", "prod") else rare
    elif op in ("min", "max"):
        extreme = 100 + index % 20 if op == "max" else 1 + index % 50
        values = np.where(index % size == rank, extreme, 60 + small)
    elif op == "prod":
        values = np.array([1, 1j, -1, -1j])[small % 4] if dtype.startswith("complex") else 1 - 2 * (small % 2)
    elif dtype.startswith("complex"):
        values = small + 1j * (index % 3)
    return values.astype("float32" if dtype == "bfloat16" else dtype)


def combined(parts: Sequence[NumPyArray], dtype: str, op: str) -> NumPyArray:
    """What must come of the ranks' parts: 16-bit floats are added in float32 and rounded once."""
    wide = "float32" if dtype in HALVES else dtype
    total: NumPyArray = reduce(np.add if op == "mean" else UFUNCS[op], (part.astype(wide) for part in parts))
    if op == "mean":
        total = total / np.asarray(len(parts), wide)
    if dtype == "bfloat16":
        import torch

        return torch.from_numpy(total).bfloat16().float().numpy()
    return total.astype(dtype)


class Contents:
    """What each rank's buffer holds before a call and after several."""

    def __init__(self, comm: MPI.Intracomm, nbytes: int, dtype: str, op: str) -> None:
        self.rank = comm.rank
        self.size = comm.size
        self.dtype = np.dtype(dtype)
        self.op = op
        self.count = nbytes // self.dtype.itemsize
        self.after = cache(self._after)

    def drawn(self, rank: int) -> NumPyArray:
        """The first periods of a rank's buffer: some at a time are quicker to write and to compare."""
        return np.resize(drawn(self.dtype.name, self.op, rank, self.size), min(self.count, 64 * PERIOD))

    def _after(self, calls: int) -> NumPyArray:
        """As much of the result of so many calls in place: from the second on, all ranks put in the same."""
        parts = [self.drawn(rank) for rank in range(self.size)]
        for _ in range(calls):
            result = combined(parts, self.dtype.name, self.op)
            parts = [result] * self.size
        return result

    def exact_calls(self) -> float:
        """How many calls in place, one on the other's result, leave the sum exact."""
        if self.op != "sum" or self.dtype.kind not in "fc" or self.size == 1:
            return math.inf  # integers wrap alike everywhere; 1s, minima and maxima stay as they are
        float_type = np.finfo(self.dtype)
        is_power_of_two = self.size & (self.size - 1) == 0  # then only the exponent grows
        bits = float_type.maxexp - 1 if is_power_of_two else float_type.nmant + 1
        return max(1, int((bits - math.log2(LARGEST)) / math.log2(self.size)))

    def competitor(self, call: Callable[[], object], x: NumPyArray, out: NumPyArray | None = None) -> Competitor:
        """A call on x, in place or with its result in out, whose every result is checked."""
        pattern = self.drawn(self.rank)
        result = x if out is None else out

        def prepare() -> None:
            for lo in range(0, x.size, len(pattern)):
                piece = x[lo : lo + len(pattern)]
                piece[:] = pattern[: len(piece)]
            if out is not None:
                out.fill(0)  # which no result is

        return Competitor(call, prepare, lambda calls: count_wrong(result, self.after(calls if out is None else 1)))


def count_wrong(result: NumPyArray, period: NumPyArray) -> int:
    """How many elements differ from what they must be, the period over and over."""
    pieces = (result[lo : lo + len(period)] for lo in range(0, result.size, len(period)))
    return sum(int(np.count_nonzero(piece != period[: len(piece)])) for piece in pieces)
