"""The cases of hpcdl selftest: which calls are made, on which arrays, and what their results must be."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import product
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

import numpy as np

import hpcdl
from hpcdl import collectives
from hpcdl.arrays.host import ITEMSIZES, TYPES
from hpcdl.arrays.torch_version import why_too_old
from hpcdl.cli.bench.measure import PERIOD, NumPyArray, combined, drawn
from hpcdl.cli.collective_errors import in_a_line
from hpcdl.collectives import Span
from hpcdl.collectives.catalogue import FLAT
from hpcdl.comm.waits import watched
from hpcdl.errors import UnsupportedArrayError
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI


OPS = ("sum", "mean", "min", "max", "prod")
FORMS = ("plain", "i", "plan")
OTHER_COLLECTIVES = ("reduce_scatter", "allgather", "broadcast", "reduce")

# The kinds of test array. Besides memory layouts, "empty" is shared memory from hpcdl.empty, "out" has a separate
# output array, and "random" has random values of varying magnitude.
NUMPY = ("contiguous", "strided", "fortran", "reversed", "empty", "out", "random")
TORCH = ("torch", "torch_fortran", "torch_empty")
DEVICES = ("cuda", "cupy")
SHARED = ("empty", "torch_empty")

LONG_BYTES = 1 << 20
GUARD, EDGE = 77, 3
"""The value that surrounds a test array, to detect stray writes, and the number of such elements on each side."""

LATE_S = 0.05
"""How long one rank delays its entry in the barrier test."""


class Case(NamedTuple):
    """One call of a collective to be tested. `form` is "plain" (blocking), "i" (non-blocking) or "plan"."""

    collective: str
    algorithm: str = ""
    dtype: str = ""
    op: str = ""
    layout: str = ""
    length: int = 0
    form: str = "plain"

    def words(self) -> str:
        """Return the value of --only that selects this case.

        That is its non-empty fields, joined by commas. A barrier has no algorithm, and only needs its form: "plain"
        (blocking), "i" (non-blocking) or "plan" (persistent).
        """
        return ",".join(str(word) for word in self if word != "") if self.algorithm else f"barrier,{self.form}"

    def __str__(self) -> str:
        """Describe the case for messages, such as "iallreduce sum of 5 float32, strided, by ring"."""
        form = {"plain": "", "i": "i", "plan": "plan_"}[self.form]
        if not self.algorithm:
            return f"{form}{self.collective}"
        op = f"{self.op} " if self.op else ""
        return f"{form}{self.collective} {op}of {self.length} {self.dtype}, {self.layout}, by {self.algorithm}"


class JobProperties(NamedTuple):
    """The properties of the job that determine the cases. They are the same on all ranks."""

    ranks: int
    nodes: int
    layouts: Sequence[str]

    @property
    def algorithms(self) -> tuple[str, ...]:
        """All algorithm names. On several nodes this includes by_node with each other algorithm between the nodes.

        by_node is the hierarchical all-reduce. Plain "by_node" already uses the ring between the nodes.
        """
        flat = [name for name in FLAT if name != "ring"] if self.nodes > 1 else []
        return (*hpcdl.algorithms(), *(f"by_node:{name}" for name in flat))


def lengths(ranks: int, dtype: str) -> list[int]:
    """Return the array lengths to test, ascending: 0, 1, around the number of ranks, uneven, and over 1 MiB."""
    long = LONG_BYTES // ITEMSIZES[dtype] + 7
    return sorted({0, 1, ranks - 1, ranks, ranks + 1, 17 * ranks + 3, long})


class Finding(NamedTuple):
    """The outcome of one case on one rank."""

    refused: str = ""
    """The error message, if the library rejected the call."""
    bits: int = 0
    """A checksum of the result if that must be bitwise equal on all ranks, and otherwise 0."""
    problem: str = ""
    broken: bool = False
    """Whether the collective was abandoned midway, so that the communicator can no longer be used."""


# ---- selecting cases -------------------------------------------------------------------------------------------------


def cases(job: JobProperties, words: Sequence[str]) -> list[Case]:
    """Return the cases that match all `words` of --only, where a number sets the array length.

    Each combination of collective, algorithm, type, operation and layout gets one pseudo-random length and form. The
    list is shuffled identically on all ranks, so that a run that is cut short still covers a bit of everything. The
    form is blocking, non-blocking or persistent. Matching barrier cases come first.
    """
    length = next((int(word) for word in words if word.isdecimal()), None)
    forms = [word for word in words if word in FORMS] or FORMS
    required = {word for word in words if not word.isdecimal() and word not in FORMS}
    selected = []
    for row in product(("allreduce", *OTHER_COLLECTIVES), job.algorithms, TYPES, (*OPS, ""), job.layouts):
        collective, _, dtype, op, layout = row
        if ("reduce" in collective) != (op != "") or not required <= {*row} or not makes_sense(job, dtype, op, layout):
            continue
        seed = crc32(" ".join(row).encode())  # independent of --only, so that a case can be repeated
        if collective != "allreduce" and seed % 8 and not words:
            continue  # the other collectives reuse the all-reduce's phases, so an eighth of them is enough
        *short, long = lengths(job.ranks, dtype)
        choices = [*short, *short, long]  # the long array is slow, so choose it less often
        case_length = choices[seed % len(choices)] if length is None else length
        selected.append(Case(*row, case_length, forms[seed // len(choices) % len(forms)]))
    Random(0).shuffle(selected)  # the same on all ranks
    return [*(Case("barrier", form=form) for form in forms if required <= {"barrier"} and length is None), *selected]


def makes_sense(job: JobProperties, dtype: str, op: str, layout: str) -> bool:
    """Return whether the self-test can build and check a case with this type, operation and kind of input array.

    `layout` names the kind of input: its library, device or memory order, or random values. `job.ranks` is the job's
    size. Combinations that the library rejects are included, since the rejection is tested too.
    """
    # "random" stands for random values, which test that all ranks round their sums identically.
    if layout == "random":
        return op in ("sum", "mean") and dtype.startswith(("float", "complex"))
    # Only torch has bfloat16. The layout "cuda" is a torch tensor on a GPU.
    if dtype == "bfloat16" and layout not in (*TORCH, "cuda"):
        return False
    # A GPU divides complex numbers differently from NumPy, which computes the expected result. So a complex mean can be
    # compared exactly only on the host, or if the divisor, the number of ranks, is a power of two.
    exact = not job.ranks & (job.ranks - 1) or layout not in DEVICES
    return exact or op != "mean" or not dtype.startswith("complex")


# ---- inputs and expected results -------------------------------------------------------------------------------------


def input_period(case: Case, rank: int, size: int) -> NumPyArray:
    """Return the short pattern that is repeated to fill a rank's input array.

    Its values reduce exactly in any order. For the layout "random" they are instead random and of varying magnitude, so
    that the rounding depends on the order of the additions.
    """
    if case.layout != "random":
        return drawn(case.dtype, case.op or "sum", rank, size)
    numbers = np.random.default_rng(rank).standard_normal(PERIOD) * np.exp2(np.arange(PERIOD) % 9)
    return numbers.astype(case.dtype)


@lru_cache(maxsize=256)
def reduced(dtype: str, op: str, size: int) -> NumPyArray:
    """Return the exact result of reducing the test data of `size` ranks with `op`.

    Each rank's input repeats a short pattern, from `drawn`. The result repeats too, so only one period is returned.
    """
    return combined([drawn(dtype, op, rank, size) for rank in range(size)], dtype, op)


def tile(period: NumPyArray, lo: int, hi: int) -> NumPyArray:
    """Return the elements `lo` to `hi` of `period` repeated endlessly."""
    return np.resize(np.roll(period, -lo), hi - lo)


class Expectation(NamedTuple):
    """A rank's input, and the result that it must get. That is None on the non-root ranks of a reduce."""

    input: NumPyArray
    result: NumPyArray | None


def expectation(case: Case, rank: int, size: int) -> Expectation:
    """Compute the input and the expected result of a case for `rank`, out of `size` ranks."""
    n = case.length
    shares = collectives.cut(Span(0, n), size)  # each rank's index range in an allgather or reduce-scatter
    # A rank's input is a short pattern, repeated to the full length.
    given = tile(input_period(case, rank, size), 0, n)
    if case.collective == "broadcast":
        return Expectation(given, tile(input_period(case, root(case, size), size), 0, n))
    if case.collective == "allgather":
        parts = [tile(input_period(case, other, size), *share) for other, share in enumerate(shares)]
        # Out of place, a rank passes only its block. In place, it passes the whole array.
        return Expectation(parts[rank] if case.layout == "out" else given, np.concatenate(parts))
    if case.collective == "reduce" and rank != root(case, size):
        return Expectation(given, None)
    lo, hi = shares[rank] if case.collective == "reduce_scatter" else (0, n)
    return Expectation(given, tile(reduced(case.dtype, case.op, size), lo, hi))


def root(case: Case, size: int) -> int:
    """Return the root rank of a reduce or broadcast. It depends on the length, so that different roots are tested."""
    return (case.length + 1) % size


# ---- memory layouts --------------------------------------------------------------------------------------------------


class Arranged(NamedTuple):
    """A test array `x` inside a buffer `base`, whose other elements are guards that the collective must not change."""

    base: Any
    x: Any
    guard_mask: NumPyArray
    """Marks the guards in `base`. They hold a known value, so that a write outside of `x` is detected."""

    def write(self, values: NumPyArray | None) -> None:
        """Fill the whole buffer with the guard value, and then write `values`, if given, into the array in C order."""
        self.base[...] = GUARD
        if values is not None:
            put(self.x, values.reshape(tuple(self.x.shape)))

    def untouched(self) -> bool:
        """Return whether all guard elements around the array still have their value."""
        guards = read(self.base)[self.guard_mask]
        return bool((guards == np.asarray(GUARD).astype(guards.dtype)).all())


class Shelf:
    """Allocates the test arrays for a communicator.

    Shared memory is cached, since allocating it is a collective call.
    """

    def __init__(self, comm: MPI.Intracomm, ranks: int) -> None:
        """Prepare to allocate test arrays for `comm`, which has `ranks` ranks.

        Buffers in shared memory are cached by layout and type, since allocating one is a collective call.
        """
        self.comm = comm
        self.ranks = ranks
        self._shared = dict[tuple[str, str], Any]()

    def arrange(self, layout: str, dtype: str, n: int) -> Arranged:
        """Return an uninitialised array of `n` elements in the given layout, with guard elements around it.

        The guards are EDGE spare elements on each side, and the gaps of a strided array. They reveal stray writes.
        """
        kind, _, order = layout.partition("_")
        base = self._base(layout, dtype, 2 * n if layout == "strided" else n)
        size = int(base.shape[0])
        at = {"strided": slice(EDGE, EDGE + 2 * n, 2), "reversed": slice(EDGE + n - 1, EDGE - 1, -1)}.get(
            layout, slice(EDGE, EDGE + n)
        )
        around = np.ones(size, bool)
        around[at] = False
        x = base[at]
        if "fortran" in (kind, order) and n:
            # A transposed two-dimensional view is in Fortran order.
            width = next(width for width in (3, 2, 7, 1) if n % width == 0)
            x = x.reshape((width, n // width))
            x = x.t() if kind == "torch" else x.T
        return Arranged(base, x, around)

    def _base(self, layout: str, dtype: str, n: int) -> Any:
        """Return a flat buffer for `n` elements plus the guards, from the library and memory that `layout` selects."""
        size = n + 2 * EDGE
        # Allocating the node's shared memory is a collective call, so reuse one buffer that fits the longest case.
        if layout in SHARED:
            key = (layout, dtype)
            longest = max(size, lengths(self.ranks, dtype)[-1] + 2 * EDGE)
            if key not in self._shared or self._shared[key].shape[0] < size:
                self._shared[key] = empty(layout, dtype, longest, self.comm)
            return self._shared[key][:size]
        if layout in (*TORCH, "cuda"):
            import torch

            return torch.empty(size, dtype=getattr(torch, dtype), device="cuda" if layout == "cuda" else "cpu")
        if layout == "cupy":
            import cupy

            return cupy.empty(size, dtype)
        return np.empty(size, dtype)


def empty(layout: str, dtype: str, size: int, comm: MPI.Intracomm) -> Any:
    """Allocate `size` elements in the node's shared memory: a NumPy array for the layout "empty", or else a tensor."""
    if layout == "empty":
        return hpcdl.empty(size, dtype, comm)
    import torch

    from hpcdl.torch import empty as torch_empty

    return torch_empty(size, getattr(torch, dtype), comm)


def put(x: Any, values: NumPyArray) -> None:
    """Copy a NumPy array's values into a NumPy, torch or CuPy array."""
    if isinstance(x, np.ndarray):
        x[...] = values
    elif hasattr(x, "copy_"):
        import torch

        x.copy_(torch.from_numpy(np.ascontiguousarray(values)).to(x.dtype))
    else:
        import cupy

        x[...] = cupy.asarray(values)


def read(x: Any) -> NumPyArray:
    """Return the elements of a NumPy, torch or CuPy array as a flat NumPy array in C order.

    bfloat16 becomes float32.
    """
    if hasattr(x, "cpu"):
        x = (x.float() if "bfloat16" in str(x.dtype) else x).cpu().numpy()
    elif hasattr(x, "get"):
        x = x.get()
    return np.asarray(x).reshape(-1)


# ---- running a case --------------------------------------------------------------------------------------------------


def check(case: Case, shelf: Shelf) -> Finding:
    """Run a case on this rank, and return its outcome (a collective call). An exception is returned as a problem."""
    try:
        return _check(case, shelf) if case.algorithm else _check_barrier(case.form, shelf.comm)
    except Exception as error:
        return Finding(problem=f"raised {in_a_line(error)}", broken=True)


def _check(case: Case, shelf: Shelf) -> Finding:
    """Set up a case's arrays, call its collective, and compare each result with the expected one.

    If the library rejects the call, that counts as a refusal, provided that the input is unchanged. `shelf` allocates
    the arrays, and has the communicator. Guard elements around each array reveal stray writes.
    """
    comm = shelf.comm
    expected = expectation(case, comm.rank, comm.size)
    x = shelf.arrange(case.layout, case.dtype, expected.input.size)
    length = case.length if expected.result is None else expected.result.size
    out = shelf.arrange("out", case.dtype, length) if case.layout == "out" else None
    options: dict[str, Any] = {"algorithm": case.algorithm, "out": out and out.x}
    if case.collective == "allgather" and not out:
        options["out"] = x.x
    if case.op:
        options["op"] = case.op
    if case.collective in ("reduce", "broadcast"):
        options["root"] = root(case, comm.size)

    def write() -> None:
        """Reset the input, the output array if there is one, and their guard elements."""
        x.write(expected.input)
        if out:
            out.write(None)

    write()
    finding = Finding()
    try:
        for result in _results(case, x.x, comm, write, options):
            finding = judge_result(case, expected, x, out, result)
            if finding.problem:
                break
    except (ValueError, UnsupportedArrayError) as error:
        if not ((read(x.x) == expected.input).all() and x.untouched()):
            return Finding(problem=f"was refused, but the array has changed ({in_a_line(error)})")
        return Finding(refused=in_a_line(error))
    return finding


def _results(
    case: Case, x: Any, comm: MPI.Intracomm, write: Callable[[], object], options: dict[str, Any]
) -> Iterator[Any]:
    """Call the case's collective on `x` in the case's form, and yield the result.

    The form is "plain" (blocking), "i" (non-blocking) or "plan" (persistent). A plan yields two results,
    from a blocking call and from `start()`. `write` restores the input between them.
    """
    if case.form == "plan":
        with getattr(hpcdl, f"plan_{case.collective}")(x, comm, **options) as plan:
            yield plan()
            write()
            yield plan.start().result()
    elif case.form == "i":
        yield getattr(hpcdl, f"i{case.collective}")(x, comm, **options).result()
    else:
        yield getattr(hpcdl, case.collective)(x, comm, **options)


def judge_result(case: Case, expected: Expectation, x: Arranged, out: Arranged | None, result: Any) -> Finding:
    """Check the `result` of a collective on `x` (into `out`, if given), and return the first problem found.

    The guards and a read-only input must be unchanged, the right array must be returned, and its values must be exact.
    Without a problem, the Finding has a checksum for comparing the ranks' results.
    """
    if not x.untouched() or (out and not out.untouched()):
        return Finding(problem="something was written outside of the array")
    if (out or expected.result is None) and (read(x.x) != expected.input).any():
        return Finding(problem="x has changed, and should not: the result is another array's, or another rank's")
    if expected.result is None:
        return Finding(problem="" if result is None else "should return None on this rank")
    returned = x if out is None else out
    if case.collective != "reduce_scatter" and result is not returned.x:
        return Finding(problem="should return the array that holds the result")
    values = read(result)
    if values.size != expected.result.size:
        return Finding(problem=f"has {values.size} elements, not {expected.result.size}")
    mismatches = values != expected.result
    if case.layout != "random" and mismatches.any():  # random data is only compared between the ranks
        index = int(np.flatnonzero(mismatches)[0])
        summary = f"{np.count_nonzero(mismatches)} of {mismatches.size} are wrong"
        return Finding(problem=f"element {index} is {values[index]}, not {expected.result[index]} ({summary})")
    # In a reduce or reduce-scatter the ranks' results differ, and MPI_Allreduce does not guarantee equal bits.
    must_match = case.collective not in ("reduce", "reduce_scatter") and case.algorithm != "native"
    return Finding(bits=crc32(values.tobytes()) if must_match else 0)


def _check_barrier(form: str, comm: MPI.Intracomm) -> Finding:
    """Check that hpcdl's barrier, in the given form, does not return before a delayed rank has entered it.

    Each rank starts an MPI_Ibarrier just before. If hpcdl's barrier is correct, that completes very soon after it.
    """
    late = comm.size - 1
    watched(comm).Barrier()
    time.sleep(LATE_S if comm.rank == late else 0)
    mpi_barrier = comm.Ibarrier()
    if form == "plan":
        with hpcdl.plan_barrier(comm) as plan:
            plan()
    elif form == "i":
        hpcdl.ibarrier(comm).wait()
    else:
        hpcdl.barrier(comm)
    left_at = time.monotonic()
    early = False
    while not mpi_barrier.Test():
        early = early or time.monotonic() - left_at > LATE_S / 2
        time.sleep(0)
    return Finding(problem=f"returned before rank {late} had entered it" if early else "")


def available_layouts(words: Sequence[str]) -> list[str]:
    """Return the array layouts that this process can create: NumPy's, and those of CuPy and torch if they work.

    torch is not imported if `words`, the values of --only, already select another layout or the barrier.
    """
    layouts = [*NUMPY]
    try:
        import cupy

        layouts += ["cupy"] if cupy.cuda.runtime.getDeviceCount() else []
    except Exception:  # CuPy is missing, or raises a CUDA error without a driver
        pass
    if not {*layouts, "barrier"} & {*words}:  # importing torch takes seconds
        with suppress(ImportError):
            import torch

            layouts += [*TORCH, *(["cuda"] if torch.cuda.is_available() else [])]
            if problem := why_too_old(torch.__version__):
                layouts.remove("torch_empty")
                logger.info(f"the arrays of hpcdl.torch.empty are left out: {problem}")
    return layouts


def use_device(layouts: Sequence[str], local_rank: int) -> None:
    """Select this rank's GPU by local rank, in torch and in CuPy, if `layouts` includes their GPU arrays."""
    if "cuda" in layouts:
        import torch

        torch.cuda.set_device(local_rank % torch.cuda.device_count())
    if "cupy" in layouts:
        import cupy

        cupy.cuda.Device(local_rank % cupy.cuda.runtime.getDeviceCount()).use()


def known_words(job: JobProperties) -> dict[str, Sequence[str]]:
    """Return the words that --only accepts besides lengths, by category."""
    return {
        "collectives": ("allreduce", *OTHER_COLLECTIVES, "barrier"),
        "algorithms": job.algorithms,
        "types": TYPES,
        "operations": OPS,
        "layouts": job.layouts,
        "forms": FORMS,
    }
