"""The rows of the porting guide, as spelled there: they give mpi4py's results, and reach the kernel at once."""

import re
import sys
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI
from pages import ROOT
from pretended import on_nodes

import hpcdl
from hpcdl import kernel
from hpcdl.comm.channel import channel
from hpcdl.runtime.native import MPI_OPS

pytestmark = pytest.mark.ranks(2)
needs_kernel = pytest.mark.skipif(not kernel.NATIVE, reason="only the C kernel has a shortcut")

GUIDE, MESSAGES = (ROOT / "docs/collectives/using.md").read_text().split("## Send and receive")
ROW = re.compile(r"(?m)^\| `((?:np\.\w+\()?comm\.[^`]*)`[^|]*\| `(hpcdl\.[^`]*)`")
ROWS = ROW.findall(GUIDE)
LOWER_CASE = [row for row in ROWS if re.search(r"comm\.[a-z]", row[0])]
UPPER_CASE = [row for row in ROWS if row not in LOWER_CASE]


class Subclass(np.ndarray):
    pass


def read_only(x):
    x.flags.writeable = False
    return x


def names(comm, call, v=0):
    """Return the variables of the guide's rows. Pieces have unequal lengths where mpi4py's call allows that."""
    rank, size = comm.rank, comm.size
    is_uneven = re.search(r"Reduce_scatter\(|[a-z]v\(|concatenate", call) and "Alltoall" not in call
    counts = [2 + each * bool(is_uneven) for each in range(size)]
    x, y = np.arange(2.0 * size) + 10 * rank, np.full(2 * size, -1.0)
    found = {"x": x, "y": y, "piece": np.arange(counts[rank]) + 0.5 + rank, "whole": np.arange(sum(counts)) + 0.25}
    found |= {"counts": counts, "received": counts, "displs": np.cumsum([0, *counts[:-1]]).tolist()}
    found |= {"views_of_x": np.split(x, size), "views_of_y": np.split(y, size), "flag": True}
    step = np.asarray(v).dtype.type(100) if isinstance(v, np.generic) else 100  # NumPy 1 widens a float32 plus an int
    values = None if "scatter" in call and rank else [sum([step] * each, v) for each in range(size)]
    return found | {"v": v, "values": values, "comm": comm, "np": np, "MPI": MPI, "hpcdl": hpcdl}


def test_the_guide_has_a_row_for_each_lower_case_collective():
    collectives = "allreduce reduce scan exscan bcast allgather gather scatter alltoall barrier"
    assert {re.search(r"comm\.(\w+)", theirs)[1] for theirs, _ in LOWER_CASE} == {*collectives.split()}
    assert len(ROWS) == GUIDE.count("| `hpcdl.") - 1  # all but that of Waitall


@pytest.mark.ranks(2, 3)
def test_the_lower_case_rows_give_what_mpi4py_gives(comm):
    for theirs, ours in LOWER_CASE * 2:
        for v in (comm.rank + 10, comm.rank + 0.5, np.float32(comm.rank), np.arange(6).reshape(2, 3) + comm.rank):
            given, before = names(comm, theirs, v), np.array(v)
            expected, found = eval(theirs, given), eval(ours, given)
            assert (found is None) if expected is None else np.array_equal(found, expected), (ours, v)
            assert np.array_equal(v, before), ours


@pytest.mark.ranks(2, 3)
def test_the_upper_case_rows_give_what_mpi4py_gives(comm):
    for theirs, ours in UPPER_CASE * 2:
        expected, found = names(comm, theirs), names(comm, theirs)
        eval("comm.Alltoall(x, y)" if "Alltoallw" in theirs else theirs, expected)
        eval(ours, found)
        if "Exscan" in theirs and comm.rank == 0:  # where MPI's is undefined
            expected["y"][:] = -1
        assert all(np.array_equal(found[name], expected[name]) for name in ("x", "y", "piece", "whole")), ours


def test_the_rows_of_messages_give_what_mpi4py_gives(comm):
    """Rank 0 runs a row in each spelling, and rank 1 answers with mpi4py."""
    rows = ROW.findall(MESSAGES)
    assert len(rows) == MESSAGES.count("| `hpcdl.") == 6
    for row in rows:
        outcomes = []
        for call in row:
            x, y, status = np.arange(3.0) + 10 * comm.rank, np.zeros(3), MPI.Status()
            tag = 0 if "replace" in row[0] else 7
            if comm.rank == 0:
                eval(call, {"hpcdl": hpcdl, "dest": 1, "source": 1, **locals()})
            else:
                dest, source = (0 if word in row[0].lower() else MPI.PROC_NULL for word in ("recv", "send"))
                comm.Sendrecv(x, dest, tag, y, source, tag)
            outcomes.append((x.tolist(), y.tolist(), status.source, status.tag, status.Get_count()))
        assert outcomes[0] == outcomes[1], row


def python_calls(comm, call):
    """Return how many of hpcdl's functions a repeated call enters before its first collective starts."""
    state, entered = channel(comm), []

    def profile(frame, event, _):
        if event == "call" and frame.f_globals["__name__"].startswith("hpcdl"):
            entered.append(state.port.started)

    call(), call()
    sys.setprofile(profile)
    try:
        call()
    finally:
        sys.setprofile(None)
    return entered.count(entered[0])


@needs_kernel
def test_every_row_reaches_the_kernel_as_soon_as_the_plainest_call(comm):
    plainest = python_calls(comm, partial(hpcdl.allreduce, np.ones(1), comm))
    for theirs, ours in ROWS:
        given = names(comm, theirs, 1.5) | {"__name__": "guide"}
        assert 0 < python_calls(comm, partial(eval, ours, given)) <= plainest, ours


@needs_kernel
@pytest.mark.parametrize("nodes", ["2", "1+1"])
def test_other_spellings_of_operations_inputs_and_counts_reach_it_too(comm, nodes):
    inputs = [np.int64(comm.rank + 2), read_only(np.array([comm.rank + 2])), np.array([comm.rank + 2]).view(Subclass)]
    with on_nodes(comm, nodes) as on:
        plainest, y = python_calls(on, partial(hpcdl.allreduce, np.ones(1), on)), np.zeros(1, int)
        for name, op in MPI_OPS.items():
            assert python_calls(on, partial(hpcdl.allreduce, inputs[2], on, op=op, out=y)) == plainest, name
            assert y[0] == comm.allreduce(comm.rank + 2, op), name
        for x in inputs:
            for name in ("allreduce", "reduce", "scan", "exscan", "allgather", "gather", "allgatherv", "gatherv"):
                out, expected = np.zeros((2, 2 if "gather" in name else 1), int)
                getattr(hpcdl, name)(np.array([comm.rank + 2]), on, out=expected)
                blocking, start = (
                    partial(getattr(hpcdl, form + name), x, on, out=out.view(Subclass)) for form in ("", "i")
                )
                for call in (blocking, lambda start=start: start().wait()):
                    out[:] = 0
                    assert python_calls(on, call) <= plainest + 2 * (call is not blocking), (name, type(x))
                    assert (out == expected).all() and x == comm.rank + 2, (name, type(x))
        for counts in ([1, 2], (2, 1), np.array([1, 2]), [np.int64(2), np.int32(1)]):
            piece = np.zeros(counts[comm.rank])
            call = partial(hpcdl.reduce_scatter, np.arange(3.0), on, counts=counts, out=piece)
            assert python_calls(on, call) == plainest and piece[-1] == (4 if comm.rank else 2 * counts[0] - 2)


def test_a_cached_plan_still_refuses_what_cannot_hold_a_result_or_has_a_mask(comm):
    x, y = np.ones(()), np.ones(())
    for _ in range(2):
        hpcdl.allreduce(x, comm), hpcdl.allreduce(x, comm, out=y), hpcdl.allgatherv(x, comm)
    fixed, masked = read_only(np.ones(())), np.ma.masked_array(1.0, True)
    for given, out in ((fixed, None), (np.float64(1), None), (x, fixed), (x, np.float64(1)), (masked, y), (x, masked)):
        with pytest.raises(hpcdl.UnsupportedArrayError):
            hpcdl.allreduce(given, comm, out=out)
    with pytest.raises(hpcdl.UnsupportedArrayError):
        hpcdl.allgatherv(masked, comm)
    subclassed = masked.view(type("Measurement", (np.ma.MaskedArray,), {}))
    for source, out in ((subclassed, y), (x, subclassed)):
        with pytest.raises(hpcdl.UnsupportedArrayError):
            hpcdl.allreduce(source, comm, out=out)
    hpcdl.reduce_scatter(np.ones(2), comm, counts=[1, 1], out=np.ones(1))
    with pytest.raises(ValueError, match="counts must be"):
        hpcdl.reduce_scatter(np.ones(2), comm, counts=[1.0, 1.0], out=np.ones(1))
    assert fixed == 1
    for scalar in (np.datetime64("2000-01-01"), np.str_("ab"), np.complex64(1j), np.bool_(True), np.float16(2)):
        assert (hpcdl.allgatherv(scalar, comm) == np.array([scalar] * 2)).all()
