"""What mpi4py programs call gives what MPI gives: scans, uneven pieces, logical operations, records, flat buffers."""

from itertools import product

import numpy as np
import pytest
from cases import FORMS, call
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl.diagnostics import record

pytestmark = pytest.mark.ranks(3)
thorough = pytest.mark.thorough
NODES = pytest.mark.parametrize("nodes", ["3", "1+2", pytest.param("1+1+1", marks=thorough)])
PARTICLE = np.dtype([("x", "f8", 2), ("group", "u8"), ("weight", "f4"), ("name", "S3")])


def numbers(seed, shape, dtype="float64"):
    return np.random.default_rng(seed).integers(-3, 4, shape).astype(dtype)


def noise(seed, shape, dtype):
    nbytes = int(np.prod(shape)) * np.dtype(dtype).itemsize
    return np.frombuffer(bytearray(np.random.default_rng(seed).bytes(nbytes)), dtype).reshape(shape)


def raw(x):
    return x.reshape(-1).view(np.uint8)


def same(one, other):
    return (one.dtype, one.shape, one.tobytes()) == (other.dtype, other.shape, other.tobytes())


def scatterv(form, x, comm, **options):
    """`call` passes the communicator where scatterv has its counts."""
    if form == "plan":
        with hpcdl.plan_scatterv(x, comm=comm, **options) as plan:
            return plan()
    return hpcdl.iscatterv(x, comm=comm, **options).result() if form == "i" else hpcdl.scatterv(x, comm=comm, **options)


def algorithms(nodes, *others):
    return ["auto", "radix", *["shared"] * (nodes == "3"), *others]


@NODES
@pytest.mark.thorough
def test_scans_give_what_mpi_gives(comm, nodes):
    kinds = [(MPI.SUM, "float32", 5), (MPI.PROD, "int64", 0), (MPI.MAX, "float64", 1), (MPI.SUM, "int32", 300_001)]
    with on_nodes(comm, nodes) as on:
        cases = product(("scan", "exscan"), algorithms(nodes, "doubling", "chain"), kinds)
        for number, (name, algorithm, (op, dtype, n)) in enumerate(cases):
            x, expected = numbers(comm.rank, n, dtype), np.zeros(n, dtype)
            getattr(comm, name.title())(x, expected, op)
            for out in (None, np.full(n, 7, dtype)):
                given = x.copy()
                result = call(name, FORMS[number % 3], given, on, op=op, algorithm=algorithm, out=out)
                if (name, comm.rank) == ("exscan", 0):
                    assert result is None and same(given, x) and (out is None or (out == 7).all())
                else:
                    assert result is (given if out is None else out) and (result == expected).all(), (name, algorithm)
                assert out is None or same(given, x)


@NODES
def test_a_scan_of_16_bit_floats_is_rounded_once_and_its_mean_is_a_running_one(comm, nodes):
    parts = np.array([[2048, 3], [1, 6], [1, 0]], np.float16)
    sums = parts.astype(np.float32).cumsum(0)
    with on_nodes(comm, nodes) as on:
        for algorithm, op, name in product(algorithms(nodes, "doubling", "chain"), ("sum", "mean"), ("scan", "exscan")):
            for _ in range(2):  # the second call finds its plan cached
                result = getattr(hpcdl, name)(parts[comm.rank].copy(), on, op=op, algorithm=algorithm)
                if terms := comm.rank + (name == "scan"):
                    assert same(result, (sums[terms - 1] / (terms if op == "mean" else 1)).astype(np.float16))
                else:
                    assert result is None


@NODES
@pytest.mark.thorough
def test_gatherv_and_scatterv_give_what_mpi_gives_whoever_knows_the_counts(comm, nodes):
    me, layouts = comm.rank, [([2, 0, 5], (3,)), ([0, 0, 0], ()), ([1, 40_000, 7], ()), ([1, 2, 1], (0,))]
    with on_nodes(comm, nodes) as on:
        for number, (form, algorithm, (rows, row)) in enumerate(product(FORMS, algorithms(nodes, "direct"), layouts)):
            if (form, algorithm) == ("i", "shared"):
                continue
            root, elements = number % 3, [each * int(np.prod(row)) for each in rows]
            x, whole = numbers(me, (rows[me], *row)), np.zeros((sum(rows), *row))
            comm.Gatherv(x, [whole, elements] if me == root else None, root)
            options = {"root": root, "algorithm": algorithm}
            for knowing in ([], [root], [0, 1, 2]):
                options["counts"] = np.array(rows) if me in knowing else None
                result = call("gatherv", form, x, on, **options)
                assert same(result, whole) if me == root else result is None
                if knowing:
                    assert same(scatterv(form, whole if me == root else x[:0], on, **options), x)

            flat, piece, theirs = np.zeros(whole.size), np.zeros(x.size), np.zeros(x.size)
            call("gatherv", form, x, on, out=flat, **options)
            assert same(flat, whole.reshape(-1))
            comm.Scatterv([whole, elements] if me == root else None, theirs, root)
            options["counts"] = rows if me == root else None
            assert scatterv(form, whole if me == root else None, on, out=piece, **options) is piece
            assert same(piece, theirs)


@NODES
def test_reduce_scatter_with_counts_gives_what_mpi_gives(comm, nodes):
    with on_nodes(comm, nodes) as on:
        names = algorithms(nodes, "ring", "tree", "by_node", "binary_blocks")
        for number, (algorithm, counts) in enumerate(
            product(names, ([1, 2, 3], [6, 0, 0], [0, 0, 0], [9, 0, 200_000]))
        ):
            x, expected = numbers(comm.rank, sum(counts)), np.zeros(counts[comm.rank])
            comm.Reduce_scatter(x, expected, counts)
            for out in (None, np.zeros_like(expected)):
                given, form = x.copy(), FORMS[number % 3]
                result = call("reduce_scatter", form, given, on, counts=counts, algorithm=algorithm, out=out)
                assert (result == expected).all() and result.shape == expected.shape, (algorithm, counts)
                assert out is None or (result is out and same(given, x))


def test_plans_with_counts_run_on_new_contents(comm):
    counts, whole, me = [1, 0, 3], np.zeros(8)[::2], comm.rank
    piece, mine = np.zeros(counts[me]), slice(sum(counts[:me]), sum(counts[: me + 1]))
    with (
        hpcdl.plan_scatterv(whole, counts, comm, out=piece) as scatter,
        hpcdl.plan_gatherv(piece, comm, root=1) as gather,
        hpcdl.plan_scan(whole, comm, out=np.zeros(4)) as scan,
    ):
        for step in range(3):
            whole[:] = np.arange(4) + step
            assert same(scatter(), whole[mine].copy())
            assert same(gather(), whole.copy()) if me == 1 else gather() is None
            assert same(scan.start().result(), whole * (me + 1))


def test_uneven_calls_in_flight_may_be_waited_for_in_any_order_also_as_a_communicators_first(comm):
    me, counts, fresh = comm.rank, [30_000, 0, 2], comm.Dup()
    works = [
        hpcdl.igatherv(np.full(counts[me], me), fresh, root=2),
        hpcdl.iscan(np.ones(3), fresh),
        hpcdl.iscatterv(np.arange(sum(counts)), counts if me == 0 else None, fresh),
        hpcdl.ireduce_scatter(np.ones(sum(counts)), fresh, counts=counts),
    ]
    assert hpcdl.allreduce(np.ones(1), fresh) == 3
    for number in np.roll(range(4), me):
        works[number].wait()
    gathered, scanned, scattered, reduced = (work.result() for work in works)
    assert same(gathered, np.repeat(range(3), counts)) if me == 2 else gathered is None
    assert (scanned == me + 1).all() and same(reduced, np.full(counts[me], 3.0))
    assert same(scattered, np.arange(counts[me]) + sum(counts[:me]))
    fresh.Free()


@NODES
def test_one_ranks_mistake_is_the_same_error_on_all_and_changes_no_array(comm, nodes):
    x, whole, out, twos = np.ones((2, 2)), np.ones((6, 2)), np.zeros((2, 2)), [2, 2, 2]
    gathered = np.zeros((6, 2))
    usual = {
        "gatherv": {"x": x, "out": gathered, "counts": twos, "root": 1},
        "scatterv": {"x": whole, "out": out, "counts": twos, "root": 1},
        "reduce_scatter": {"x": whole, "out": out, "counts": [4, 4, 4]},
        "scan": {"x": x, "out": out},
        "exscan": {"x": x},
    }
    mistakes = [
        ("gatherv", {"counts": [1, 2, 3]}, hpcdl.MismatchError, "rank 0: 1 rows or 2"),
        ("gatherv", {"counts": [4, 4, 4]}, ValueError, r"counts\[1\] must be the 2 rows.*reshape"),
        ("gatherv", {"x": np.ones((3, 2)), "counts": None}, ValueError, "out must have the 14 elements"),
        ("gatherv", {"x": np.ones((2, 3))}, hpcdl.MismatchError, r"rows of shape \(3,\)"),
        ("gatherv", {"x": x.astype(int), "out": None}, hpcdl.MismatchError, "int64"),
        ("gatherv", {"out": out}, ValueError, "out must have the 12 elements that this rank receives, got 4"),
        ("gatherv", {"root": 0}, hpcdl.MismatchError, "root 0"),
        ("gatherv", {"root": 3}, ValueError, "root 3 is not a rank"),
        ("gatherv", {"x": [1, 2]}, TypeError, "a list is not an array"),
        ("gatherv", {"algorithm": "direct"}, hpcdl.MismatchError, "by direct"),
        ("scatterv", {"counts": None}, ValueError, "needs x and counts on the root"),
        ("scatterv", {"counts": [2, 2]}, ValueError, "3 non-negative integers"),
        ("scatterv", {"counts": [2, 2, 3]}, ValueError, "must add up to the 6 rows"),
        ("scatterv", {"x": np.ones((6, 3))}, ValueError, "out must have the 6 elements"),
        ("reduce_scatter", {"counts": [3, 4, 5]}, hpcdl.MismatchError, r"3\+4\+5 elements"),
        ("reduce_scatter", {"counts": None}, hpcdl.MismatchError, r"4\+4\+4 elements"),
        ("reduce_scatter", {"counts": twos}, ValueError, "must add up to the 12 elements"),
        ("reduce_scatter", {"counts": "abc"}, ValueError, "3 non-negative integers"),
        ("scan", {"op": "max"}, hpcdl.MismatchError, "scan max of"),
        ("scan", {"algorithm": "ring"}, ValueError, "ring does not support scan"),
        ("exscan", {"x": np.ones(5)}, hpcdl.MismatchError, "exscan sum of float64 5"),
    ]
    with on_nodes(comm, nodes) as on:
        for (name, wrong, error, message), prefix in product(mistakes, ("", "i", "plan_")):
            with pytest.raises(error, match=message) as caught:
                getattr(hpcdl, prefix + name)(comm=on, **usual[name] | (wrong if comm.rank == 1 else {})).wait()
            assert len(set(comm.allgather(str(caught.value)))) == 1
            assert (x == 1).all() and (whole == 1).all() and not out.any() and not gathered.any()
        with pytest.raises(ValueError, match="igatherv sends messages, so it cannot use shared"):
            hpcdl.igatherv(x, on, algorithm="shared").wait()
        with pytest.raises(hpcdl.MismatchError, match="shapes of a row"):
            hpcdl.scatterv(np.ones((6, 2, 3) if comm.rank else (6, 3, 2)), twos, on)


def test_the_new_calls_are_recorded_with_their_names_and_callers(comm, monkeypatch):
    operations, x, ones = [], np.ones(3), [1, 1, 1]
    hpcdl.barrier(comm)  # after the set-up, which is an operation too
    hpcdl.gatherv(x, comm)
    operations.append(record.snapshot()[-1])  # the kernel records a short call itself
    monkeypatch.setattr(record, "keep", operations.append)
    hpcdl.iscatterv(x, ones, comm).wait(), hpcdl.exscan(x, comm)
    hpcdl.reduce_scatter(x, comm, counts=ones), hpcdl.ireduce_scatter(x, comm, counts=ones).wait()
    hpcdl.plan_reduce_scatter(x, comm, counts=ones), hpcdl.plan_scan(x, comm), hpcdl.plan_gatherv(x, comm)
    names = "gatherv iscatterv exscan reduce_scatter ireduce_scatter plan_reduce_scatter plan_scan"
    assert [each[record.ABOUT].call.split()[0] for each in operations] == [*names.split(), *["plan_gatherv"] * 2]
    assert all("called at test_mpi4py_calls.py" in record.describe(each) and each[record.ENDED] for each in operations)


@NODES
def test_logical_operations_give_what_mpi_gives(comm, nodes):
    with on_nodes(comm, nodes) as on:
        for op, dtype in product((MPI.LAND, MPI.LOR, MPI.LXOR), ("bool", "int8", "uint16", "int32", "int64")):
            x = numbers(comm.rank, 301, dtype) * (numbers(comm.rank + 9, 301) > -2)
            x = x << 8 * x.itemsize - 3 if dtype != "bool" else x  # the low bytes alone say nothing
            expected = np.empty_like(x)
            comm.Allreduce(x, expected, op)
            for algorithm in ("auto", "ring", "native"):
                assert same(hpcdl.allreduce(x.copy(), on, op=op, algorithm=algorithm), expected), (op, dtype, algorithm)
            comm.Scan(x, expected, op)
            assert same(hpcdl.scan(x, on, op=op), expected)


def test_an_operation_that_cannot_be_served_is_refused_by_name(comm):
    mine = MPI.Op.Create(lambda *_: None)
    for op, error, message in (
        (MPI.MINLOC, ValueError, "got MPI.MINLOC"),
        (mine, ValueError, "got a user-defined MPI.Op"),
        (MPI.LOR, TypeError, "lor requires integers or bool, got float64"),
    ):
        with pytest.raises(error, match=message):
            hpcdl.allreduce(np.ones(2), comm, op=op)
    mine.Free()


def test_out_may_have_any_shape_with_the_right_number_of_elements(comm):
    shapes = [((3, 2), (6,)), ((6,), (2, 3)), ((), (1,)), ((1,), ())]
    theirs = {"allreduce": comm.Allreduce, "reduce": comm.Reduce, "scan": comm.Scan, "alltoall": comm.Alltoall}
    for (shape, other), name, form in product(shapes, theirs, FORMS):
        if name != "alltoall" or len(shape) + len(other) > 1:
            x, out, expected = numbers(comm.rank, shape), np.zeros(other), np.zeros(other)
            theirs[name](np.array(x), expected)
            call(name, form, x[()], comm, out=out)  # a scalar, if it has no dimension
            assert same(out, expected)
    x, flat = numbers(0, (3, 2)), np.zeros(18)
    assert same(hpcdl.broadcast(x, comm, out=flat[:6]), x.reshape(-1))
    assert same(hpcdl.alltoallv(x, [1, 1, 1], comm, out=flat[:6])[0], np.tile(x[comm.rank], 3))
    assert same(hpcdl.allgatherv(x, comm, out=flat if comm.rank else None).reshape(-1), np.tile(x.reshape(-1), 3))
    ranks = hpcdl.gatherv(np.int64(comm.rank), comm, out=np.zeros((1, 3), int))
    assert ranks is None if comm.rank else ranks.tolist() == [[0, 1, 2]]


def test_displacements_at_regular_distances_are_views(comm):
    x, ours, theirs = numbers(comm.rank, (3, 3)), np.full((3, 3), 9.0), np.full((3, 3), 9.0)
    layout, ones = ([2, 2, 2], [0, 3, 6]), [1, 1, 1]
    comm.Gatherv(x[0, :2], [theirs, layout])
    hpcdl.gatherv(x[0, :2], comm, out=ours[:, :2])
    assert same(ours, theirs)
    comm.Scatterv([x, layout], theirs[1, :2])
    hpcdl.scatterv(x[:, :2], ones, comm, out=ours[1, :2])
    assert same(ours, theirs)
    comm.Allgatherv(x[1, :2], [theirs, layout])
    hpcdl.allgatherv(x[1, :2], comm, out=ours[:, :2])
    assert same(ours, theirs)
    comm.Alltoallv([x, layout], [theirs, layout])
    hpcdl.alltoallv(x[:, :2], ones, comm, out=ours[:, :2])
    assert same(ours, theirs)


def test_elements_are_matched_by_index_whatever_their_order_in_memory(comm):
    x = np.arange(6.0).reshape(2, 3)
    assert (hpcdl.allreduce(np.asfortranarray(x) if comm.rank else x.copy(), comm) == 3 * x).all()
    assert (hpcdl.allreduce(np.asfortranarray(x), comm, out=np.zeros(6)) == 3 * np.arange(6)).all()


@NODES
def test_the_root_of_a_broadcast_may_be_read_only(comm, folder, nodes):
    table = np.arange(50_000.0)
    np.save(folder / f"{comm.rank}.npy", table)
    mapped = np.load(folder / f"{comm.rank}.npy", mmap_mode="r")
    with on_nodes(comm, nodes) as on:
        roots = [mapped, mapped[:5], np.broadcast_to(np.ones(2), (3, 2)), np.float32(2), b"bytes"]
        for number, (algorithm, given) in enumerate(product(("auto", "ring", "by_node"), roots)):
            expected = np.array(memoryview(given))
            x = given if comm.rank == 2 else np.zeros_like(expected)
            assert call("broadcast", FORMS[number % 3], x, on, root=2, algorithm=algorithm) is x
            assert (np.array(memoryview(x)) == expected).all()
        with pytest.raises(hpcdl.UnsupportedArrayError, match="read-only"):
            hpcdl.broadcast(mapped, on)


@NODES
@pytest.mark.parametrize("dtype", [PARTICLE, "U3", "datetime64[s]", ">f4", "V200001"], ids=lambda each: str(each)[:9])
@pytest.mark.thorough(only="V200001")
def test_calls_that_only_move_bytes_take_any_type(comm, nodes, dtype):
    me, counts = comm.rank, [2, 0, 4]
    parts = [noise(rank, (6,), dtype) for rank in range(3)]
    x, joined = parts[me], np.frombuffer(b"".join(each.tobytes() for each in parts), dtype)
    with on_nodes(comm, nodes) as on:
        for form, algorithm in zip(FORMS, ("auto", "direct", "radix"), strict=True):
            expected, options = x.copy(), {"algorithm": algorithm}
            comm.Bcast(raw(expected), 1)
            assert same(call("broadcast", form, x.copy(), on, root=1, **options), expected)
            assert same(call("broadcast", form, np.repeat(x, 2)[::2], on, root=1, **options), expected)
            comm.Alltoall(raw(x), raw(expected))
            assert same(call("alltoall", form, x, on, **options), expected)
            assert same(call("scatter", form, x, on, **options), parts[0][2 * me : 2 * me + 2])
            for name in ("gather", "gatherv"):
                result = call(name, form, x, on, **options)
                assert result is None if me else same(result, joined)
            mine = hpcdl.share(7, on)  # which 3 ranks cannot divide
            assert same(call("allgather", form, joined[mine], on, out=np.zeros(7, dtype), **options), joined[:7])
            assert same(scatterv(form, x, on, counts=counts, **options), parts[0][sum(counts[:me]) :][: counts[me]])
        assert same(hpcdl.allgatherv(joined[sum(counts[:me]) :][: counts[me]], on), joined[:6])
        assert same(hpcdl.allgatherv(joined[me : me + 1].reshape(()), on), joined[:3])
        assert same(hpcdl.alltoallv(x, [0, 6, 0], on)[0], joined if me == 1 else joined[:0])


def test_records_must_agree_in_their_layout_and_hold_no_objects(comm):
    renamed = np.dtype([("x", "f8", 2), ("group", "u8"), ("mass", "f4"), ("name", "S3")])
    long = [np.dtype([(f"field{each}", "f4") for each in range(99)] + [("last", kind)]) for kind in ("f4", "i4")]
    for one, other in ((PARTICLE, renamed), ("<f4", ">f4"), ("M8[s]", "M8[ms]"), long):
        with pytest.raises(hpcdl.MismatchError):
            hpcdl.broadcast(np.zeros(2, one if comm.rank else other), comm)
    with pytest.raises(hpcdl.UnsupportedArrayError, match="out is of type"):
        hpcdl.broadcast(np.zeros(2, PARTICLE), comm, out=np.zeros(2, renamed))
    for dtype, name in product(
        (object, [("a", "f4"), ("b", object)]), ("broadcast", "gather", "gatherv", "allgatherv")
    ):
        with pytest.raises(hpcdl.UnsupportedArrayError, match="references to objects"):
            getattr(hpcdl, name)(np.zeros(2, dtype), comm)
    dates = hpcdl.allgatherv(np.datetime64("2020-01-01") + np.timedelta64(comm.rank, "D"), comm)
    assert same(dates, np.arange("2020-01-01", "2020-01-04", dtype="M8[D]"))


def test_a_broadcast_of_some_fields_leaves_the_others(comm):
    particles = np.zeros(4, PARTICLE)
    particles["x"] = particles["group"] = particles["weight"] = comm.rank + 1
    hpcdl.broadcast(particles[["x", "weight", "name"]], comm)
    assert (particles["x"] == 1).all() and (particles["weight"] == 1).all()
    assert (particles["group"] == comm.rank + 1).all()


def test_tensors_take_the_same_calls(comm):
    torch, me = pytest.importorskip("torch"), comm.rank
    x = torch.full((me + 1, 2), me + 1.0, dtype=torch.bfloat16)
    whole = hpcdl.igatherv(x, comm, root=1).result()
    assert whole[:, 0].tolist() == [1, 2, 2, 3, 3, 3] if me == 1 else whole is None
    assert hpcdl.scatterv(whole if me == 1 else x, [1, 2, 3], comm, root=1).equal(x)
    assert hpcdl.reduce_scatter(torch.ones(6), comm, counts=[1, 2, 3]).tolist() == [3] * (me + 1)
    assert hpcdl.scan(torch.ones(2, 3, dtype=torch.bfloat16).T, comm).tolist() == [[me + 1] * 2] * 3
    assert (
        hpcdl.broadcast(torch.full((), 5).expand(4) if me == 0 else torch.zeros(4, dtype=int), comm).tolist() == [5] * 4
    )
    small = torch.full((2, 3), me + 1.0).to(torch.float8_e4m3fn).T
    gathered, version = hpcdl.allgatherv(small, comm), small._version
    assert gathered.dtype == small.dtype and gathered.float()[::3, 0].tolist() == [1, 2, 3]
    assert (hpcdl.broadcast(small, comm).float() == 1).all() and small._version > version
    with pytest.raises(hpcdl.MismatchError, match="float8_e5m2"):
        hpcdl.broadcast(small.view(torch.float8_e5m2) if me else small, comm)


def test_waitall_takes_works_and_requests_together(comm):
    sent, got, x = np.full(100_000, comm.rank), np.zeros(100_000, int), np.ones(2)
    requests = [comm.Isend(sent, (comm.rank + 1) % 3), comm.Irecv(got, (comm.rank - 1) % 3)]
    assert hpcdl.waitall([*requests, hpcdl.ibarrier(comm), hpcdl.iallreduce(x, comm)])[3] is x
    assert (got == (comm.rank - 1) % 3).all() and (x == 3).all() and not any(requests)
    with pytest.raises(hpcdl.MismatchError):
        hpcdl.waitall([hpcdl.iallreduce(np.ones(comm.rank), comm), hpcdl.iallreduce(x, comm)])
    assert (x == 9).all()
    with pytest.raises(TypeError, match="got None"):
        hpcdl.waitall([None])


def test_absurd_questions_are_refused(comm):
    for function, value in product((hpcdl.choose, hpcdl.explain, hpcdl.share), (-5, 2.5, "7")):
        with pytest.raises(ValueError, match=f"must be a non-negative integer, got {value!r}"):
            function(value, comm)
    for function, name in product((hpcdl.choose, hpcdl.explain), ("collective", "dtype", "kind")):
        with pytest.raises(ValueError, match=f"{name} must be one of .*, got 'typo'"):
            function(8, comm, **{name: "typo"})
    assert hpcdl.share(np.int64(3), comm) == slice(comm.rank, comm.rank + 1)
    with on_nodes(comm, "1+1+1") as on:
        assert [hpcdl.explain(nbytes, on, collective="scan").chosen for nbytes in (8, 1 << 20)] == ["radix", "chain"]
        assert hpcdl.explain(1 << 20, on, collective="gatherv").chosen == "direct"
