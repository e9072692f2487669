"""Every collective, algorithm, type, operation, layout, length and form: exact, the same on all ranks, nothing else
touched."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import numpy as np
import pytest
from cases import BY_NODE, SHAPES, call, check_all, every_two, here_on, pairwise, refusals
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.cli.selftest.cases import Case, Shelf, cases


@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["np2", "np3"])
def test_every_two_circumstances_meet(comm: MPI.Intracomm) -> None:
    found = every_two(comm)
    assert len(found) > 150
    check_all(comm, [*found, *cases(here_on(comm), ["barrier"])])


@pytest.mark.ranks(3)
@pytest.mark.parametrize("algorithm", [name for name in hpcdl.algorithms() if name != "halving"])
@pytest.mark.exhaustive
def test_every_three_circumstances_meet_of_which_one_is_the_algorithm(comm: MPI.Intracomm, algorithm: str) -> None:
    check_all(comm, every_two(comm, algorithm=[algorithm]))


@pytest.mark.ranks(*SHAPES)
@pytest.mark.exhaustive
def test_every_two_circumstances_meet_on_nodes(comm: MPI.Intracomm) -> None:
    for nodes in SHAPES[comm.size]:
        with on_nodes(comm, nodes) as duplicate:
            check_all(duplicate, every_two(duplicate, algorithm=(*BY_NODE, "by_master", "auto")))


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
def test_what_cannot_be_served_is_refused_on_all_ranks_for_every_reason(comm: MPI.Intracomm) -> None:
    here, first = here_on(comm), dict[str, Case]()
    for case in cases(here, []):
        for _, reason in refusals(case, here):
            first.setdefault(reason, case)
    assert len(first) >= (4 if comm.size == 2 else 5)  # halving takes two ranks
    check_all(comm, first.values())


# ---- plans ---------------------------------------------------------------------------------------------------------


def check_reused(comm: MPI.Intracomm, algorithms: Sequence[str]) -> None:
    """A plan is called again and again, sometimes started, and plain calls on the same array come between."""
    shelf, layouts, lengths = Shelf(comm, comm.size), ("contiguous", "strided", "empty"), (1, comm.size + 1, 5003)
    dtypes = {"float32": "sum", "float64": "max", "float16": "mean", "bool": "max"}
    for algorithm, dtype, layout, n in pairwise(
        [algorithms, [*dtypes], layouts, lengths], lambda *row: row[:2] != ("native", "float16")
    ):
        x, op, size = shelf.arrange(layout, dtype, n).x, dtypes[dtype], comm.size
        with hpcdl.plan_allreduce(x, comm, op=op, algorithm=algorithm) as plan:
            for step in range(30):
                ranks = np.arange(size)[:, None]
                every = ((np.arange(n) + ranks * (step + 1)) % 3).astype(dtype)
                x[...] = every[comm.rank]
                if step % 4 == 2:
                    hpcdl.allreduce(x, comm, op=op, algorithm=algorithm)
                elif step % 8 == 3:
                    plan.start().wait()
                else:
                    plan()
                wide = every.astype("float32") if dtype == "float16" else every
                right = wide.max(0) if op == "max" else wide.sum(0) / (size if op == "mean" else 1)
                assert (x == right.astype(dtype)).all(), f"{algorithm} {op} of {n} {dtype}, {layout}, call {step}"


@pytest.mark.ranks(1, 2, 3, 4)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_plan_is_right_again_and_again(comm: MPI.Intracomm) -> None:
    check_reused(comm, [*collectives.names(comm.size), "native", "shared"])
    for nodes in SHAPES.get(comm.size, ())[-3:]:
        with on_nodes(comm, nodes) as duplicate:
            check_reused(duplicate, BY_NODE)


# ---- pieces --------------------------------------------------------------------------------------------------------

PIECES = {
    "runtime.compile.messages.SEGMENT_BYTES": 1024,
    "runtime.compile.messages.PIPELINED_BYTES": 256,
    "runtime.compile.messages.FORWARDED_BYTES": 256,
    "runtime.compile.in_memory.CHUNK_BYTES": 1024,
    "runtime.compile.in_memory.TILE_BYTES": 1024,
    "runtime.compile.in_memory.WHOLE_BYTES": 64,
    "runtime.compiled.WHOLE_BYTES": 64,
}


def sums(comm: MPI.Intracomm, algorithms: Sequence[str]) -> dict[str, bytes]:
    """The bits of sums of any numbers, at the edges of the pieces and far beyond."""
    shelf = Shelf(comm, comm.size)
    found = {}
    for dtype, layout, n in product(("float32", "float16"), ("contiguous", "empty"), (16, 257, 768, 5003)):
        values = np.random.default_rng([comm.rank, n]).standard_normal(n).astype(dtype)
        for algorithm, form in product(algorithms, ("plain", "plan")):
            x = shelf.arrange(layout, dtype, n).x
            x[...] = values
            op = "mean" if n % 2 else "sum"
            total = call("allreduce", form, x, comm, op=op, algorithm=algorithm)
            found[f"{algorithm} {op} of {n} {dtype}, {layout}, {form}"] = total.tobytes()
    return found


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.exhaustive
def test_the_bits_do_not_depend_on_the_pieces(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the wire, through the staging area and in place: pieces so short that there are many, or none at all."""
    able = {"": [*collectives.names(comm.size), "shared"]}
    able |= {3: {"2+1": BY_NODE}, 4: {"2+2": BY_NODE, "2+1+1": BY_NODE}}.get(comm.size, {})
    for nodes, algorithms in able.items():
        with on_nodes(comm, nodes) as duplicate:
            whole = sums(duplicate, algorithms)
        with monkeypatch.context() as patch:
            for name, nbytes in PIECES.items():
                patch.setattr(f"hpcdl.{name}", nbytes)
            with on_nodes(comm, nodes) as duplicate:
                assert sums(duplicate, algorithms) == whole, nodes
