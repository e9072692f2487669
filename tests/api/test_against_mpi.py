"""Seeded random calls of every collective give what MPI's own gives, by any route and however small the pieces."""

from random import Random

import numpy as np
import pytest
from cases import COLLECTIVES, FORMS, SHAPES, call
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.comm.channel import channel

pytestmark = [pytest.mark.ranks(1, 2, 3, 4, 5), pytest.mark.thorough(only=["np1", "np4", "np5"])]


@pytest.fixture
def small_pieces(monkeypatch):
    for name in ("SEGMENT_BYTES", "MESSAGE_BYTES"):
        monkeypatch.setattr(f"hpcdl.runtime.compile.messages.{name}", 128)
    for name in ("CHUNK_BYTES", "TILE_BYTES", "WHOLE_BYTES", "PREFETCH_BYTES", "DIRECT_BYTES"):
        monkeypatch.setattr(f"hpcdl.runtime.compile.in_memory.{name}", 128)


def clusters(comm):
    for nodes in ("", *{3: ("2+1", "0,1,0")}.get(comm.size, SHAPES.get(comm.size, ()))):
        with on_nodes(comm, nodes) as duplicate:
            yield duplicate


def laid_out(dice, x):
    """The same numbers, on some ranks with gaps between them."""
    return np.stack([x, x], -1)[..., 0] if dice.random() < 0.2 else x.copy()


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.exhaustive(only="np4")
def test_collectives_of_schedules(comm):
    alike, mine = Random(comm.size), np.random.default_rng(comm.rank)
    for on in clusters(comm):
        for _ in range(120):
            name, form, n = alike.choice(COLLECTIVES), alike.choice(FORMS), alike.choice([0, 1, 7, 64, 333, 1001])
            algorithm = alike.choice(["auto", "by_node"] * 3 + collectives.names(on.size, name, channel(on).nodes))
            dtype, root, op = alike.choice(["f2", "f4"]), alike.randrange(on.size), alike.choice(["sum", "mean", "max"])
            options = {"algorithm": algorithm} | ({"op": op} if "reduce" in name else {})
            options |= {"root": root} if name in ("reduce", "broadcast") else {}
            values, share = mine.integers(-2000, 2000, n).astype("f4"), hpcdl.share(n, on)  # sums round in float16
            right = values.copy()
            if "reduce" in name:
                on.Allreduce(values, right, MPI.MAX if op == "max" else MPI.SUM)
                right = (right / on.size if op == "mean" else right)[share if name == "reduce_scatter" else ...]
            else:
                right = on.bcast(values, root) if name == "broadcast" else np.concatenate(on.allgather(values[share]))
            out = laid_out(mine, np.zeros(len(right), dtype)) if mine.random() < 0.5 else None
            values = values[share] if name == "allgather" and out is not None else values
            x = laid_out(mine, values.astype(dtype))
            result = call(name, form, x, on, out=out, **options)
            assert (result is None) == (name == "reduce" and on.rank != root)
            assert result is None or np.array_equal(result, right.astype(dtype)), (name, form, n, dtype, options)
            assert (out is None and result is not None) or np.array_equal(x, values)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.exhaustive(only="np4")
def test_gather_scatter_and_alltoall(comm):
    alike, mine = Random(comm.size), np.random.default_rng(comm.rank)
    for on in clusters(comm):
        for _ in range(60):
            name, form, root = (
                alike.choice(["gather", "scatter", "alltoall"]),
                alike.choice(FORMS),
                alike.randrange(on.size),
            )
            shape = on.size * alike.choice([0, 1, 50]), *alike.choice([(), (3,), (2, 0)])
            x = laid_out(mine, mine.integers(0, 99, shape).astype(alike.choice(["u1", "f2", "i8", "c16"])))
            options = {"algorithm": alike.choice(["auto", "direct"])} | ({} if name == "alltoall" else {"root": root})
            if name == "scatter":
                right = on.scatter(np.split(x, on.size), root)
            else:
                right = np.concatenate(on.allgather(x) if name == "gather" else on.alltoall(np.split(x, on.size)))
            out = laid_out(mine, np.zeros_like(right)) if mine.random() < 0.5 else None
            unused = name == "scatter" and on.rank != root and out is not None
            for _ in range(alike.choice([1, 2])):  # the second finds its plan cached
                if out is not None:
                    out[...] = 0
                result = call(name, form, None if unused else x, on, out=out, **options)
            if name == "gather" and on.rank != root:
                assert result is None and (out is None or not out.any())
            else:
                assert np.array_equal(result, right) and result.dtype == x.dtype and (out is None or result is out)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.exhaustive(only="np4")
def test_unequal_lengths(comm):
    alike, mine = Random(comm.size), np.random.default_rng(comm.rank)
    for on in clusters(comm):
        for _ in range(25):
            counts, algorithm = mine.choice([0, 0, 1, 40], on.size), alike.choice(["auto", "direct"])
            x = laid_out(mine, mine.standard_normal((sum(counts), *alike.choice([(), (3,), (0,)]))))
            known = on.allgather(len(x)) if alike.random() < 0.5 else None
            gathered = hpcdl.allgatherv(x, on, counts=known, algorithm=algorithm)
            assert np.array_equal(gathered, np.concatenate(on.allgather(x)))
            pieces = on.alltoall(np.split(x, np.cumsum(counts)[:-1]))
            result, received = hpcdl.alltoallv(x, counts, on, algorithm=algorithm)
            assert np.array_equal(result, np.concatenate(pieces)) and received == [*map(len, pieces)]
    for collective in (hpcdl.allgatherv, hpcdl.gather):
        result = collective(np.float32(comm.rank), comm)
        assert comm.rank or result.tolist() == [*range(comm.size)]


@pytest.mark.ranks(2, 3)
def test_one_ranks_mistake_is_the_same_error_on_all_and_changes_no_array(comm):
    p = comm.size
    x, out, whole, ones = np.ones((p, 2)), np.zeros((p, 2)), np.zeros((p * p, 2)), [1] * p
    usual = {
        "gather": {"x": x, "out": whole},
        "scatter": {"x": x, "out": out[0]},
        "alltoall": {"x": x, "out": out},
        "allgatherv": {"x": x, "out": whole, "counts": [p] * p},
        "alltoallv": {"x": x, "out": out, "counts": ones},
    }
    for name, wrong, message in (
        ("gather", {"out": out}, f"out must have {p} ranks times the {2 * p} elements of x, got {2 * p}"),
        ("gather", {"root": 1}, "root 1"),
        ("gather", {"root": "0"}, "root must be the number of a rank"),
        ("gather", {"algorithm": "ring"}, "must be auto, shared, radix or direct, got 'ring'"),
        ("scatter", {"x": None, "out": None}, "scatter needs out"),
        ("scatter", {"x": np.ones(p + 1), "out": None}, f"multiple of the {p} ranks"),
        ("alltoall", {"out": x}, "out overlaps x"),
        ("alltoall", {"x": [1, 2], "out": None}, "a list is not an array"),
        ("allgatherv", {"counts": ones}, r"counts\[0\] must be the"),
        ("allgatherv", {"counts": None}, "do not call the same collective"),
        ("allgatherv", {"x": np.ones((p, 3)), "out": None}, f"{p * p}x3"),
        ("alltoallv", {"counts": [2] * p}, "must add up to the rows"),
        ("alltoallv", {"counts": [1.0] * p}, "non-negative integers"),
        ("alltoallv", {"out": whole}, "out must have the shape"),
        ("alltoallv", {"x": x.astype(int), "out": None}, "int64"),
    ):
        with pytest.raises((ValueError, hpcdl.HpcdlError), match=message) as caught:
            getattr(hpcdl, name)(comm=comm, **usual[name] | (wrong if comm.rank == 0 else {}))
        assert len(set(comm.allgather(str(caught.value)))) == 1
        assert (x == 1).all() and not out.any() and not whole.any()


@pytest.mark.ranks(3)
def test_inside_a_node_no_collective_sends_a_message(comm):
    x, before = np.ones(3000), hpcdl.sent_bytes()
    for name in (*COLLECTIVES, "gather", "scatter", "alltoall"):
        for form in FORMS:
            call(name, form, x, comm)
    hpcdl.allgatherv(x, comm), hpcdl.alltoallv(x, [0, 1, 2999], comm)
    assert hpcdl.sent_bytes() == before
    with on_nodes(comm, "2+1") as on:
        for name in ("allreduce", "reduce", "reduce_scatter"):
            getattr(hpcdl, name)(x, on, algorithm="by_node")
        assert (hpcdl.sent_bytes() == before) == (comm.rank == 1)  # which owns no lane
        before = hpcdl.sent_bytes()
        hpcdl.broadcast(x, on, algorithm="by_node:tree")
        assert comm.allreduce(hpcdl.sent_bytes() - before) == x.nbytes
