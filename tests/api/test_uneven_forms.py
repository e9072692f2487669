"""Displacements, and all forms of allgatherv, alltoallv and alltoallw, give what MPI gives."""

from itertools import product

import numpy as np
import pytest
from cases import FORMS
from mpi4py import MPI
from pretended import on_nodes

import hpcdl

pytestmark = pytest.mark.ranks(3)
NODES = pytest.mark.parametrize("nodes", ["3", "1+2"])


def call(name, form, *arguments, **options):
    if form == "plan":
        with getattr(hpcdl, f"plan_{name}")(*arguments, **options) as plan:
            return plan()
    returned = getattr(hpcdl, f"i{name}" if form == "i" else name)(*arguments, **options)
    return returned.result() if form == "i" else returned


def placed(dice, counts):
    """Return displacements in a random order with random gaps, and the rows that they need."""
    displs, end = [0] * len(counts), 0
    for rank in dice.permutation(len(counts)):
        displs[rank] = end = end + int(dice.integers(3))
        end += counts[rank]
    return displs, end + int(dice.integers(2))


def layouts(seed, like):
    """Return a copy of the array: in C order, flat, or with gaps between its elements."""
    if seed % 3 == 2:
        return np.repeat(like, 2, -1)[..., ::2]
    return like.flatten() if seed % 3 else like.copy()


@NODES
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.thorough(only="plan")
def test_pieces_at_any_displacements_give_what_mpi_gives(comm, nodes, form):
    me = comm.rank
    with on_nodes(comm, nodes) as on:
        for seed, row in enumerate([(), (2,), (3, 2), (), (9000,), (1,), (0,), (2,)]):
            dice, mine, root = np.random.default_rng(seed), np.random.default_rng([seed, me]), seed % 3
            table, size = dice.integers(4, size=(3, 3)), int(np.prod(row))
            counts, sent, received = table[0].tolist(), table[me].tolist(), table[:, me].tolist()

            def spec(array, counts, displs, size=size):
                return [array, ([each * size for each in counts], [each * size for each in displs])]

            displs, rows = placed(mine, counts)
            x, before = mine.random((counts[me], *row)), mine.random((rows, *row))
            theirs, out = before.copy(), layouts(seed, before)
            comm.Gatherv(x, spec(theirs, counts, displs), root)
            result = call("gatherv", form, x, on, counts=counts, displs=displs, root=root, out=out)
            assert result is (out if me == root else None) and out.tobytes() == theirs.tobytes()

            theirs, out = before.copy(), layouts(seed, before)
            comm.Allgatherv(x, spec(theirs, counts, displs))
            assert call("allgatherv", form, x, on, counts=counts, displs=displs, out=out) is out
            assert out.tobytes() == theirs.tobytes()
            joined = np.concatenate(comm.allgather(x))
            for known in (None, counts):
                assert np.array_equal(call("allgatherv", form, x, on, counts=known), joined)

            comm.Scatterv(spec(before, counts, displs), x, root)
            source = layouts(seed % 2 * 2, before)
            assert np.array_equal(call("scatterv", form, source, counts, on, displs=displs, root=root), x)

            (displs, rows), (out_displs, out_rows) = placed(mine, sent), placed(mine, received)
            x, before = mine.random((rows, *row)), mine.random((out_rows, *row))
            theirs, out = before.copy(), layouts(seed, before)
            comm.Alltoallv(spec(x, sent, displs), spec(theirs, received, out_displs))
            places = {"displs": displs, "out_counts": received, "out_displs": out_displs}
            result, got = call("alltoallv", form, x, sent, on, out=out, **places)
            assert result is out and got == received and out.tobytes() == theirs.tobytes()
            result, got = call("alltoallv", form, x, sent, on, displs=displs)
            pieces = [theirs[at : at + count] for at, count in zip(out_displs, received, strict=True)]
            assert got == received and np.array_equal(result, np.concatenate(pieces))


@NODES
@pytest.mark.parametrize("form", FORMS)
def test_alltoallw_transposes_as_mpis_subarrays_do_and_takes_a_type_for_each_pair(comm, nodes, form):
    me, edges = comm.rank, [slice(0, 2), slice(2, 2), slice(2, 7)]
    whole = np.arange(49.0).reshape(7, 7)
    rows, columns, theirs = whole[edges[me]].copy(), np.zeros_like(whole[:, edges[me]]), whole[:, edges[me]] * 0

    def subarrays(array, axis):
        types = []
        for edge in edges:
            sizes, starts = [*array.shape], [0, 0]
            sizes[axis], starts[axis] = edge.stop - edge.start, edge.start
            types.append(MPI.DOUBLE.Create_subarray(array.shape, sizes, starts).Commit() if all(sizes) else MPI.DOUBLE)
        return [array, [int(each != MPI.DOUBLE) for each in types], [0] * 3, types]

    theirs = np.ascontiguousarray(theirs)
    comm.Alltoallw(subarrays(rows, 1), subarrays(theirs, 0))
    kinds = [np.dtype(each) for each in ("i1", "f8", [("a", "f4"), ("b", "i4")], "c16", "u2")]
    with on_nodes(comm, nodes) as on:
        out = [columns[edge] for edge in edges]
        assert call("alltoallw", form, [rows[:, edge] for edge in edges], out, on) is out
        assert np.array_equal(columns, theirs) and np.array_equal(columns, whole[:, edges[me]])
        sent = [np.full(me + 1, 7 * me + rank).astype(kinds[me + rank]) for rank in range(3)]
        out = [np.zeros(rank + 1, kinds[me + rank]) for rank in range(3)]
        call("alltoallw", form, sent, out, on)
        assert [each.tobytes() for each in out] == [each.tobytes() for each in comm.alltoall(sent)]
        out = [np.zeros(2) if rank == (me - 1) % 3 else None for rank in range(3)]
        call("alltoallw", form, [np.full(2, me + 1.0) if rank == (me + 1) % 3 else None for rank in range(3)], out, on)
        assert (out[me - 1] == (me - 1) % 3 + 1).all()


def test_plans_with_displacements_run_on_new_contents_and_leave_the_gaps(comm):
    me, ones, displs = comm.rank, [1, 1, 1], [4, 0, 2]
    whole, x, out = np.zeros(5), np.zeros(5), np.zeros(6)
    with (
        hpcdl.plan_allgatherv(whole[displs[me] :][:1], comm, counts=ones, displs=displs, out=whole) as in_place,
        hpcdl.plan_alltoallv(x, ones, comm, displs=displs, out=out, out_counts=ones, out_displs=[1, 3, 5]) as plan,
    ):
        for step in range(3):
            whole[:], x[:], out[:] = me + step, np.arange(5) + 10 * me + step, -step
            assert in_place().tolist() == [1 + step, me + step, 2 + step, me + step, step]
            assert plan.start().result()[1] == ones and (out[::2] == -step).all()
            assert out[1::2].tolist() == [displs[me] + 10 * rank + step for rank in range(3)]


def test_calls_in_flight_may_be_waited_for_in_any_order_also_as_a_communicators_first(comm):
    me, counts, fresh = comm.rank, [30_000, 0, 2], comm.Dup()
    out = [np.zeros(1) for _ in range(3)]
    works = [
        hpcdl.iallgatherv(np.full(counts[me], me), fresh),
        hpcdl.ialltoallv(np.full(sum(counts), me), counts, fresh),
        hpcdl.iallgatherv(np.full(counts[me], me), fresh, counts=counts),
        hpcdl.ialltoallw([np.full(1, me + 0.5)] * 3, out, fresh),
    ]
    assert hpcdl.allreduce(np.ones(1), fresh) == 3
    for number in np.roll(range(4), me):
        works[number].wait()
    assert all(np.array_equal(works[each].result(), np.repeat(range(3), counts)) for each in (0, 2))
    assert np.array_equal(works[1].result()[0], np.repeat(range(3), counts[me]))
    assert np.concatenate(out).tolist() == [0.5, 1.5, 2.5]
    fresh.Free()


def test_tensors_are_placed_and_autograd_learns_of_it(comm):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    for dtype, form in product((torch.float32, torch.bfloat16), FORMS):
        x, out = torch.full((1, 2), comm.rank + 1, dtype=dtype), torch.zeros(2, 4, dtype=dtype).T
        version = out._version
        call("allgatherv", form, x, comm, counts=[1, 1, 1], displs=[3, 0, 1], out=out)
        assert out[:, 1].tolist() == [2, 3, 0, 1] and out._version > version
        pieces = [torch.zeros(2, dtype=dtype) for _ in range(3)]
        call("alltoallw", form, [x] * 3, pieces, comm)
        assert torch.cat(pieces).tolist() == [1, 1, 2, 2, 3, 3]


@NODES
@pytest.mark.thorough
def test_one_ranks_mistake_is_the_same_error_on_all_and_changes_no_array(comm, nodes):
    x, whole, out, twos, displs = np.ones((2, 2)), np.ones((7, 2)), np.zeros((7, 2)), [2, 2, 2], [5, 0, 2]
    usual = {
        "gatherv": {"x": x, "out": out, "counts": twos, "displs": displs, "root": 1},
        "scatterv": {"x": whole, "out": out[:2], "counts": twos, "displs": displs, "root": 1},
        "allgatherv": {"x": x, "out": out[:6]},
        "alltoallv": {"x": whole[:6], "counts": twos, "out": out, "out_counts": twos, "out_displs": displs},
        "alltoallw": {"x": [x, x, x], "out": [out[:2], out[2:4], out[4:6]]},
    }
    frozen = np.zeros((7, 2))
    frozen.flags.writeable = False
    mistakes = [
        ("gatherv", {"displs": [0, 1, 4]}, ValueError, "pieces of ranks 0 and 1 overlap"),
        ("gatherv", {"displs": [0, 2, 6]}, ValueError, "rank 2's piece ends at row 8, but out has 7"),
        ("gatherv", {"displs": [0, -2, 4]}, ValueError, "displs must be 3 non-negative integers"),
        ("gatherv", {"counts": None}, ValueError, "displs needs counts and out"),
        ("gatherv", {"out": None}, ValueError, "displs needs counts and out"),
        ("gatherv", {"out": frozen}, TypeError, "read-only"),
        ("gatherv", {"out": np.zeros((4, 8))[:, :4]}, ValueError, "or be contiguous"),
        ("scatterv", {"displs": [0, 0, 6]}, ValueError, "ends at row 8, but x has 7"),
        ("allgatherv", {"x": x.astype(int), "out": None}, hpcdl.MismatchError, "int64"),
        ("allgatherv", {"x": np.ones((2, 3)), "out": None}, hpcdl.MismatchError, "3"),
        ("allgatherv", {"out": out}, ValueError, r"out must have the shape \(6, 2\)"),
        ("allgatherv", {"algorithm": "direct"}, hpcdl.MismatchError, "by direct"),
        ("alltoallv", {"out_counts": [2, 1, 2]}, ValueError, r"out_counts\[1\] is 1, but rank 1 sends 2 rows"),
        ("alltoallv", {"out_counts": None}, ValueError, "out_displs needs out_counts and out"),
        ("alltoallv", {"x": whole[:6].astype(int), "out": out.astype(int)}, hpcdl.MismatchError, "int64"),
        ("alltoallw", {"x": [x, x]}, ValueError, "x must be a list of 3 arrays"),
        ("alltoallw", {"x": [x, x, x[:1]]}, ValueError, r"out\[1\] has 32 bytes, but rank 1 sends 16"),
        (
            "alltoallw",
            {"x": [x.astype(int), x, x]},
            ValueError,
            r"out\[1\] is of type float64, and rank 1 sends another",
        ),
    ]
    with on_nodes(comm, nodes) as on:
        for (name, wrong, error, message), form in product(mistakes, FORMS):
            with pytest.raises(error, match=message) as caught:
                call(name, form, comm=on, **usual[name] | (wrong if comm.rank == 1 else {}))
            assert len(set(comm.allgather(str(caught.value)))) == 1 and not out.any()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("rows", [[[1.0, 2.0, 3.0]], [1, 2]], ids=["rows", "integers"])
def test_an_array_of_an_empty_list_gets_its_remedy(comm, rows):
    for call in hpcdl.allgatherv, hpcdl.gatherv:
        with pytest.raises(hpcdl.MismatchError, match=r"An empty array needs .*dtype=.*reshape\(-1, "):
            call(np.array(rows * comm.rank), comm)


@pytest.mark.ranks(2)
def test_vectors_of_other_types_get_no_remedy_for_empty_lists(comm):
    with pytest.raises(hpcdl.MismatchError, match="int32") as caught:
        hpcdl.allgatherv(np.ones(2, "int32" if comm.rank else "float32"), comm)
    assert "empty" not in str(caught.value)
