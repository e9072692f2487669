"""Calls to try: every two circumstances that can meet do so in one of them, and hpcdl's own selftest judges it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from importlib.util import find_spec
from itertools import combinations, islice
from random import Random
from typing import TYPE_CHECKING, Any

import hpcdl
from hpcdl.arrays.host import HALVES, INTEGERS, TYPES
from hpcdl.cli.selftest.cases import (
    DEVICES,
    FORMS,
    NUMPY,
    OPS,
    OTHER_COLLECTIVES,
    TORCH,
    Case,
    JobProperties,
    Shelf,
    check,
    lengths,
    makes_sense,
)

if TYPE_CHECKING:
    from mpi4py import MPI

COLLECTIVES = ("allreduce", *OTHER_COLLECTIVES)
BY_NODE = ("by_node", "by_node:binary_blocks", "by_node:doubling", "by_node:tree")
SHAPES = {3: ("2+1", "1+1+1"), 4: ("4", "3+1", "2+2", "2+1+1", "1+1+1+1", "0,1,0,1"), 5: ("3+2", "2+2+1")}
"""By number of ranks: the nodes that they may seem to be on."""
LONG = -1
"""Stands for the length of more than 1 MiB, which depends on the type."""


def here_on(comm: MPI.Intracomm) -> JobProperties:
    """What can be tried on these ranks."""
    from hpcdl.comm.channel import channel

    torch = find_spec("torch") is not None
    return JobProperties(comm.size, len(channel(comm).nodes), [*NUMPY, *(TORCH if torch else ())])


def every_two(comm: MPI.Intracomm, **chosen: Sequence[Any]) -> list[Case]:
    """Cases in which every two of these meet that the library serves; the same on all ranks."""

    here = here_on(comm)
    axes = {
        "collective": COLLECTIVES,
        "algorithm": here.algorithms,
        "dtype": TYPES,
        "op": (*OPS, ""),  # which a broadcast has
        "layout": here.layouts,
        "length": [*lengths(comm.size, "float32")[:-1], LONG],
        "form": FORMS,
    }

    def case(*row: Any) -> Case:
        found = Case(*row)
        return found if found.length != LONG else found._replace(length=lengths(comm.size, found.dtype)[-1])

    def possible(*row: Any) -> bool:
        _, _, dtype, op, layout, _, _ = row
        reduces = "reduce" in row[0]
        return (op != "") == reduces and makes_sense(here, dtype, op, layout) and not refusals(case(*row), here)

    return [case(*row) for row in pairwise(list((axes | chosen).values()), possible)]


def check_all(comm: MPI.Intracomm, cases: Iterable[Case], shelf: Shelf | None = None) -> None:
    """Each has the exact result, the same bits on all ranks, and changes nothing else; or is refused, if it must be."""

    here, shelf = here_on(comm), shelf or Shelf(comm, comm.size)
    found = []
    for case in cases:
        finding = check(case, shelf)
        assert not finding.problem, f"{case}: {finding.problem}"
        reasons = refusals(case, here) if case.algorithm else []
        right = any(finding.refused.startswith(kind) and text in finding.refused for kind, text in reasons)
        assert right if reasons else not finding.refused, f"{case}: {finding.refused or 'not refused'}, not {reasons}"
        found.append((str(case), bool(finding.refused), finding.bits))
    for rank, theirs in enumerate(comm.allgather(found)):
        assert theirs == found, f"rank {rank} has other bits"


def refusals(case: Case, here: JobProperties) -> list[tuple[str, str]]:
    """Why the library must refuse a case: the error, and words of its message. It gives one reason of several."""
    name = case.algorithm
    _, colon, between = name.partition(":")
    parties = here.nodes if colon else here.ranks
    device = case.layout in DEVICES
    whole = name == "native" or "doubling" in (name, between)
    reasons = (
        (case.op == "mean" and case.dtype in (*INTEGERS, "bool"), "UnsupportedArrayError", "would have to be rounded"),
        (case.op in ("min", "max") and "complex" in case.dtype, "UnsupportedArrayError", "have no order"),
        ("halving" in (name, between) and parties & (parties - 1) != 0, "ValueError", "needs 2**k"),
        (whole and case.collective != "allreduce", "ValueError", "supports allreduce only"),
        (name == "native" and case.dtype in HALVES, "UnsupportedArrayError", "native cannot add it"),
        (name == "shared" and device, "UnsupportedArrayError", "in host memory"),
        (name == "shared" and here.nodes > 1, "ValueError", "all ranks on one node"),
        (case.layout == "cuda" and case.dtype in ("uint16", "uint32", "uint64"), "UnsupportedArrayError", case.dtype),
    )
    return [(kind, text) for applies, kind, text in reasons if applies]


class DeviceShelf(Shelf):
    """Every array that a case asks for lies on a device, as "cupy" or torch's "cuda"."""

    def __init__(self, comm: MPI.Intracomm, library: str) -> None:
        super().__init__(comm, comm.size)
        self.library = library

    def _base(self, layout: str, dtype: str, n: int) -> Any:
        return super()._base(self.library, dtype, n)


def pairwise(axes: Sequence[Sequence[Any]], possible: Callable[..., bool]) -> list[tuple[Any, ...]]:
    """Rows in which every two values of two axes meet that can; the same on all ranks.

    Each row is made for two that have not met yet: of some drawn by lot the one in which most others meet too.
    """
    dice, rows = Random(0), []
    places = list(combinations(range(len(axes)), 2))
    apart = {(i, j, a, b): None for i, j in places for a in axes[i] for b in axes[j]}  # a set that has an order

    def met(row: tuple[Any, ...]) -> list[Any]:
        return [(i, j, row[i], row[j]) for i, j in places if (i, j, row[i], row[j]) in apart]

    while apart:
        i, j, a, b = next(iter(apart))
        fixed = [[a] if at == i else [b] if at == j else axis for at, axis in enumerate(axes)]
        lots = (tuple(map(dice.choice, fixed)) for _ in range(400))  # then those two cannot meet
        if drawn := list(islice((row for row in lots if possible(*row)), 12)):
            rows.append(max(drawn, key=lambda row: len(met(row))))
            for pair in met(rows[-1]):
                del apart[pair]
        apart.pop((i, j, a, b), None)
    return rows


def call(collective: str, form: str, x: Any, comm: MPI.Intracomm, **options: Any) -> Any:
    """Call a collective in one of its forms. An all-gather without `out` works in place."""
    if collective == "allgather" and options.get("out") is None:
        options["out"] = x
    if form == "i":
        work = getattr(hpcdl, f"i{collective}")(x, comm, **options)
        work.wait()
        assert work.is_completed()
        return work.result()
    if form == "plan":
        with getattr(hpcdl, f"plan_{collective}")(x, comm, **options) as plan:
            return plan()
    return getattr(hpcdl, collective)(x, comm, **options)
