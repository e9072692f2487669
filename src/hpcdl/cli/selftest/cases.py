"""The cases of hpcdl selftest: what is called, on which arrays, and what must come out."""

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
from hpcdl.arrays.host import TYPES
from hpcdl.cli.agreed import in_a_line
from hpcdl.cli.bench.measure import PERIOD, NumPyArray, combined, drawn
from hpcdl.collectives import Span
from hpcdl.collectives.catalogue import FLAT
from hpcdl.comm.waits import watched
from hpcdl.errors import UnsupportedArrayError

if TYPE_CHECKING:
    from mpi4py import MPI


OPS = ("sum", "mean", "min", "max", "prod")
FORMS = ("plain", "i", "plan")
OTHERS = ("reduce_scatter", "allgather", "broadcast", "reduce")

# Where the elements lie, or what they are: of hpcdl.empty, the result in an array of its own, numbers of all sizes.
NUMPY = ("contiguous", "strided", "fortran", "reversed", "empty", "out", "random")
TORCH = ("torch", "torch_fortran", "torch_empty")
DEVICES = ("cuda", "cupy")
SHARED = ("empty", "torch_empty")

LONG_BYTES = 1 << 20
GUARD, EDGE = 77, 3
"""What stands around an array in its memory, so many elements of it on each side."""

LATE_S = 0.05
"""How late one rank comes to a barrier."""


class Case(NamedTuple):
    """One call."""

    collective: str
    algorithm: str = ""
    dtype: str = ""
    op: str = ""
    layout: str = ""
    length: int = 0
    form: str = "plain"

    def words(self) -> str:
        """What names it on the command line."""
        return ",".join(str(word) for word in self if word != "") if self.algorithm else f"barrier,{self.form}"

    def __str__(self) -> str:
        form = {"plain": "", "i": "i", "plan": "plan_"}[self.form]
        if not self.algorithm:
            return f"{form}{self.collective}"
        op = f"{self.op} " if self.op else ""
        return f"{form}{self.collective} {op}of {self.length} {self.dtype}, {self.layout}, by {self.algorithm}"


class Here(NamedTuple):
    """What the cases depend on, the same on all ranks."""

    ranks: int
    nodes: int
    layouts: Sequence[str]

    @property
    def algorithms(self) -> tuple[str, ...]:
        """All there are; on several nodes also what else may run between them."""
        flat = [name for name in FLAT if name != "ring"] if self.nodes > 1 else []
        return (*hpcdl.algorithms(), *(f"by_node:{name}" for name in flat))


def lengths(ranks: int, dtype: str) -> list[int]:
    """None, one, fewer than ranks, odd ones, and one above 1 MiB."""
    long = LONG_BYTES // (2 if dtype == "bfloat16" else np.dtype(dtype).itemsize) + 7
    return sorted({0, 1, ranks - 1, ranks, ranks + 1, 17 * ranks + 3, long})


class Finding(NamedTuple):
    """What a rank has found in a case."""

    refused: str = ""
    """Why the library does not serve the case."""
    bits: int = 0
    """A check sum of what all ranks must have alike."""
    problem: str = ""
    broken: bool = False
    """Was the collective left half-way, so that the communicator is of no more use?"""


# ---- which cases there are -------------------------------------------------------------------------------------------


def cases(here: Here, words: Sequence[str]) -> list[Case]:
    """All that hold these words; a number is a length. Every beginning has a bit of everything."""
    length = next((int(word) for word in words if word.isdecimal()), None)
    forms = [word for word in words if word in FORMS] or FORMS
    required = {word for word in words if not word.isdecimal() and word not in FORMS}
    selected = []
    for row in product(("allreduce", *OTHERS), here.algorithms, TYPES, (*OPS, ""), here.layouts):
        collective, _, dtype, op, layout = row
        if ("reduce" in collective) != (op != "") or not required <= {*row} or not makes_sense(here, dtype, op, layout):
            continue
        seed = crc32(" ".join(row).encode())  # so a case is the same one whatever else is asked for
        if collective != "allreduce" and seed % 8 and not words:
            continue  # they are its halves, and some will do
        *short, long = lengths(here.ranks, dtype)
        choices = [*short, *short, long]  # a long one takes long
        chosen = choices[seed % len(choices)] if length is None else length
        selected.append(Case(*row, chosen, forms[seed // len(choices) % len(forms)]))
    Random(0).shuffle(selected)  # the same on all ranks
    return [*(Case("barrier", form=form) for form in forms if required <= {"barrier"} and length is None), *selected]


def makes_sense(here: Here, dtype: str, op: str, layout: str) -> bool:
    """Is there such a case at all? What is refused makes sense, too."""
    if layout == "random":
        return op in ("sum", "mean") and dtype.startswith(("float", "complex"))
    if dtype == "bfloat16" and layout not in (*TORCH, "cuda"):
        return False
    # A device divides complex numbers by another formula than NumPy, so the last bit may differ.
    exact = not here.ranks & (here.ranks - 1) or layout not in DEVICES
    return exact or op != "mean" or not dtype.startswith("complex")


# ---- what the arrays hold --------------------------------------------------------------------------------------------


def input_period(case: Case, rank: int, size: int) -> NumPyArray:
    """One period of what a rank holds."""
    if case.layout != "random":
        return drawn(case.dtype, case.op or "sum", rank, size)
    numbers = np.random.default_rng(rank).standard_normal(PERIOD) * np.exp2(np.arange(PERIOD) % 9)
    return numbers.astype(case.dtype)


@lru_cache(maxsize=256)
def reduced(dtype: str, op: str, size: int) -> NumPyArray:
    """One period of the result."""
    return combined([drawn(dtype, op, rank, size) for rank in range(size)], dtype, op)


def tile(period: NumPyArray, lo: int, hi: int) -> NumPyArray:
    """The elements from lo to hi of the period over and over."""
    return np.resize(np.roll(period, -lo), hi - lo)


class Expectation(NamedTuple):
    """What a rank passes and what it must get: None if nothing."""

    given: NumPyArray
    result: NumPyArray | None


def expectation(case: Case, rank: int, size: int) -> Expectation:
    """Of this rank."""
    n = case.length
    shares = collectives.cut(Span(0, n), size)
    given = tile(input_period(case, rank, size), 0, n)
    if case.collective == "broadcast":
        return Expectation(given, tile(input_period(case, root(case, size), size), 0, n))
    if case.collective == "allgather":
        parts = [tile(input_period(case, other, size), *share) for other, share in enumerate(shares)]
        return Expectation(parts[rank] if case.layout == "out" else given, np.concatenate(parts))
    if case.collective == "reduce" and rank != root(case, size):
        return Expectation(given, None)
    lo, hi = shares[rank] if case.collective == "reduce_scatter" else (0, n)
    return Expectation(given, tile(reduced(case.dtype, case.op, size), lo, hi))


def root(case: Case, size: int) -> int:
    """Who has or gets it, in a reduce or a broadcast."""
    return (case.length + 1) % size


# ---- where they lie --------------------------------------------------------------------------------------------------


class Arranged:
    """An array in some layout, in the middle of memory that nobody may touch."""

    def __init__(self, base: Any, x: Any, around: NumPyArray) -> None:
        self.base = base
        self.x = x
        self._around = around

    def write(self, values: NumPyArray | None) -> None:
        """Rewrite the elements, in C order, and what is around them; with None that is all."""
        self.base[...] = GUARD
        if values is not None:
            put(self.x, values.reshape(tuple(self.x.shape)))

    def untouched(self) -> bool:
        """Is what is around it as it was?"""
        kept = read(self.base)[self._around]
        return bool((kept == np.asarray(GUARD).astype(kept.dtype)).all())


class Shelf:
    """Arrays for the cases; those that all ranks of a node map are made once, as that is a collective call."""

    def __init__(self, comm: MPI.Intracomm, ranks: int) -> None:
        self.comm = comm
        self.ranks = ranks
        self._shared = dict[tuple[str, str], Any]()

    def arrange(self, layout: str, dtype: str, n: int) -> Arranged:
        """An array of so many elements."""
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
            width = next(width for width in (3, 2, 7, 1) if n % width == 0)
            x = x.reshape((width, n // width))
            x = x.t() if kind == "torch" else x.T
        return Arranged(base, x, around)

    def _base(self, layout: str, dtype: str, n: int) -> Any:
        size = n + 2 * EDGE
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
    """Memory that the ranks of a node share: NumPy's, or torch's."""
    if layout == "empty":
        return hpcdl.empty(size, dtype, comm)
    import torch

    from hpcdl.torch import empty as torch_empty

    return torch_empty(size, getattr(torch, dtype), comm)


def put(x: Any, values: NumPyArray) -> None:
    """Write NumPy's elements into anybody's array."""
    if isinstance(x, np.ndarray):
        x[...] = values
    elif hasattr(x, "copy_"):
        import torch

        x.copy_(torch.from_numpy(np.ascontiguousarray(values)).to(x.dtype))
    else:
        import cupy

        x[...] = cupy.asarray(values)


def read(x: Any) -> NumPyArray:
    """The elements as NumPy's, flat and in C order; of bfloat16 as float32."""
    if hasattr(x, "cpu"):
        x = (x.float() if "bfloat16" in str(x.dtype) else x).cpu().numpy()
    elif hasattr(x, "get"):
        x = x.get()
    return np.asarray(x).reshape(-1)


# ---- running one -----------------------------------------------------------------------------------------------------


def check(case: Case, shelf: Shelf) -> Finding:
    """Run a case on this rank; nothing is raised but what nobody foresees: a KeyboardInterrupt, say."""
    try:
        return _check(case, shelf) if case.algorithm else _check_barrier(case.form, shelf.comm)
    except Exception as error:
        return Finding(problem=f"raised {in_a_line(error)}", broken=True)


def _check(case: Case, shelf: Shelf) -> Finding:
    comm = shelf.comm
    expected = expectation(case, comm.rank, comm.size)
    x = shelf.arrange(case.layout, case.dtype, expected.given.size)
    length = case.length if expected.result is None else expected.result.size
    out = shelf.arrange("out", case.dtype, length) if case.layout == "out" else None
    options: dict[str, Any] = {"algorithm": case.algorithm, "out": out and out.x}
    if case.op:
        options["op"] = case.op
    if case.collective in ("reduce", "broadcast"):
        options["root"] = root(case, comm.size)

    def write() -> None:
        x.write(expected.given)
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
        if not ((read(x.x) == expected.given).all() and x.untouched()):
            return Finding(problem=f"was refused, but the array has changed ({in_a_line(error)})")
        return Finding(refused=in_a_line(error))
    return finding


def _results(
    case: Case, x: Any, comm: MPI.Intracomm, write: Callable[[], object], options: dict[str, Any]
) -> Iterator[Any]:
    """What the call returns; of a plan, what it returns twice, called and started."""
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
    """Is it what it must be?"""
    if not x.untouched() or (out and not out.untouched()):
        return Finding(problem="something was written outside of the array")
    if (out or expected.result is None) and (read(x.x) != expected.given).any():
        return Finding(problem="x has changed, and should not: the result is another array's, or another rank's")
    if expected.result is None:
        return Finding(problem="" if result is None else "should return None on this rank")
    returned = x if out is None else out
    if case.collective != "reduce_scatter" and result is not returned.x:
        return Finding(problem="should return the array that holds the result")
    values = read(result)
    if values.size != expected.result.size:
        return Finding(problem=f"has {values.size} elements, not {expected.result.size}")
    wrong = values != expected.result
    if case.layout != "random" and wrong.any():  # of random numbers all ranks have the same bits
        index = int(np.flatnonzero(wrong)[0])
        many = f"{np.count_nonzero(wrong)} of {wrong.size} are wrong"
        return Finding(problem=f"element {index} is {values[index]}, not {expected.result[index]} ({many})")
    # MPI does not promise its own all-reduce to give all ranks the same bits.
    must_match = case.collective not in ("reduce", "reduce_scatter") and case.algorithm != "native"
    return Finding(bits=crc32(values.tobytes()) if must_match else 0)


def _check_barrier(form: str, comm: MPI.Intracomm) -> Finding:
    """Nobody may leave before the last comes: then MPI's own barrier, which all begin first, is soon over too."""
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


def able(words: Sequence[str]) -> list[str]:
    """The layouts that can be tried in this process."""
    layouts = [*NUMPY]
    try:
        import cupy

        layouts += ["cupy"] if cupy.cuda.runtime.getDeviceCount() else []
    except Exception:  # without a driver it is one of CUDA's own
        pass
    if not {*layouts, "barrier"} & {*words}:  # then nobody asks for torch, which takes seconds to import
        with suppress(ImportError):
            import torch

            layouts += [*TORCH, *(["cuda"] if torch.cuda.is_available() else [])]
    return layouts


def use_device(layouts: Sequence[str], local_rank: int) -> None:
    """Make this rank's device the current one."""
    if "cuda" in layouts:
        import torch

        torch.cuda.set_device(local_rank % torch.cuda.device_count())
    if "cupy" in layouts:
        import cupy

        cupy.cuda.Device(local_rank % cupy.cuda.runtime.getDeviceCount()).use()


def known_words(here: Here) -> dict[str, Sequence[str]]:
    """What --only takes, beside lengths."""
    return {
        "collectives": ("allreduce", *OTHERS, "barrier"),
        "algorithms": here.algorithms,
        "types": TYPES,
        "operations": OPS,
        "layouts": here.layouts,
        "forms": FORMS,
    }
