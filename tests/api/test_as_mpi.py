"""What MPI accepts is accepted: placeholders off the root, the in-place forms of gather and scatter, old DLPack."""

import ctypes
import mmap
from itertools import product

import numpy as np
import pytest
from cases import FORMS
from pretended import on_nodes

import hpcdl

pytestmark = pytest.mark.ranks(3)
NODES = pytest.mark.parametrize("nodes", ["3", "1+2"])


def call(name, form, x, comm, **options):
    if form == "plan":
        with getattr(hpcdl, f"plan_{name}")(x, comm=comm, **options) as plan:
            return plan()
    if form == "i":
        return getattr(hpcdl, f"i{name}")(x, comm=comm, **options).result()
    return getattr(hpcdl, name)(x, comm=comm, **options)


def frozen(x):
    x.flags.writeable = False
    return x


@NODES
@pytest.mark.thorough
def test_placeholders_off_the_root_are_ignored(comm, nodes):
    root, counts, displs = 1, [1, 2, 3], [0, 1, 3]
    is_root, whole = comm.rank == root, np.arange(6.0)
    even, uneven = whole[2 * comm.rank :][:2].copy(), whole[displs[comm.rank] :][: counts[comm.rank]].copy()
    placeholders = [None, np.zeros(3, int), np.empty(0), frozen(np.ones((2, 5), "f4")), [-1], "text", 0, object(), even]
    with on_nodes(comm, nodes) as on:
        for placeholder, form in product(placeholders, FORMS):
            rows = {"counts": counts if is_root else placeholder}
            placed = rows | {"displs": displs if is_root else placeholder}
            for name, x, options, right in (
                ("reduce", whole, {}, 3 * whole),
                ("gather", even, {}, whole),
                ("gatherv", uneven, rows, whole),
                ("gatherv", uneven, placed, whole),
            ):
                found = call(name, form, x, on, root=root, out=np.zeros(6) if is_root else placeholder, **options)
                assert np.array_equal(found, right) if is_root else found is None
            for name, options, right in ("scatter", {}, even), ("scatterv", rows, uneven), ("scatterv", placed, uneven):
                x, out = whole if is_root else placeholder, np.zeros_like(right)
                assert np.array_equal(call(name, form, x, on, root=root, out=out, **options), right)
        assert even.tolist() == [2 * comm.rank, 2 * comm.rank + 1]
        for form in FORMS:  # counts everywhere but on the root
            found = call("gatherv", form, uneven, on, root=root, counts=None if is_root else counts)
            assert not is_root or np.array_equal(found, whole)


@NODES
@pytest.mark.parametrize("shape", [(3, 4), (6, 2), (2, 6), (3, 2, 2), (3,), (3, 0), (3, 50_000)], ids=str)
@pytest.mark.thorough(but=["(2, 6)", "(3, 2, 2)", "(3,)", "(3, 0)-3"])
def test_the_root_gathers_and_scatters_in_place(comm, nodes, shape):
    right = np.arange(float(np.prod(shape))).reshape(3, -1)
    with on_nodes(comm, nodes) as on:
        for root, form, name in product((0, 2), FORMS, ("", "v")):
            is_root, whole = comm.rank == root, right.reshape(shape).copy()
            mine = whole.reshape(3, -1)[comm.rank]
            x, options = (whole.reshape(3, -1), {"counts": [1, 1, 1]}) if name else (whole, {})
            for out in (None, mine) if is_root else (np.zeros_like(mine), np.zeros((1, mine.size, 1))):
                found = call(f"scatter{name}", form, x if is_root else None, on, root=root, out=out, **options)
                assert np.array_equal(found.ravel(), right[comm.rank]) and np.array_equal(whole.ravel(), right.ravel())
            whole[...] = -1
            mine[...] = right[comm.rank]
            call(f"gather{name}", form, mine, on, root=root, out=whole)
            assert not is_root or np.array_equal(whole.ravel(), right.ravel())


def test_a_plan_in_place_reads_the_roots_piece_at_each_run(comm):
    whole = np.zeros((3, 2))
    with hpcdl.plan_gather(whole[comm.rank], comm, out=whole) as plan:
        for step in 1, 2:
            whole[comm.rank] = step + comm.rank
            plan()
            assert comm.rank or whole[:, 1].tolist() == [step, step + 1, step + 2]


class OldDLPack:
    def __init__(self, array):
        self.array = array

    def __dlpack__(self, stream=None):
        return self.array.__dlpack__()

    def __dlpack_device__(self):
        return self.array.__dlpack_device__()


class IgnoresVersion(OldDLPack):
    def __dlpack__(self, **options):
        return self.array.__dlpack__()


class NewDLPack(OldDLPack):
    def __dlpack__(self, **options):
        return self.array.__dlpack__(**options)


class Immutable(bytes):
    """Exports old DLPack and a read-only buffer, as JAX's arrays do."""

    def __dlpack__(self, stream=None):
        return np.zeros(len(self), np.uint8).__dlpack__()

    def __dlpack_device__(self):
        return 1, 0


@pytest.mark.parametrize("wrap", [OldDLPack, IgnoresVersion, NewDLPack])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="OldDLPack")
def test_dlpack_of_any_version_is_read_and_written(comm, wrap):
    twos, placed = {"counts": [2, 2, 2]}, {"counts": [2, 2, 2], "displs": [4, 2, 0]}
    calls = [(name, 6, n, {}) for name in ("allreduce", "reduce", "broadcast", "scan", "exscan") for n in (6, None)]
    calls += [("reduce_scatter", 6, 2, {}), ("reduce_scatter", 6, None, {}), ("allgather", 6, None, {})]
    calls += [("allgather", 2, 6, {}), ("gather", 2, 6, {}), ("scatter", 6, 2, {}), ("alltoall", 6, 6, {})]
    for options in twos, placed:
        calls += [("gatherv", 2, 6, options), ("allgatherv", 2, 6, options)]
        calls += [("scatterv", 6, 2, options), ("alltoallv", 6, 6, options)]
    for (name, n, m, options), form, stride in product(calls, FORMS, (1, 2)):
        found = []
        for given in np.asarray, wrap:
            x, out = (np.arange(float(n * stride)) + comm.rank)[::stride], np.zeros((m or 0) * stride)[::stride]
            in_place = given(x) if name == "allgather" else None
            call(name, form, given(x), comm, out=given(out) if m else in_place, **options)
            in_part = (name, m) == ("reduce_scatter", None)
            found.append([(x[hpcdl.share(n, comm)] if in_part else x).tolist(), out.tolist()])
        assert found[0] == found[1], (name, form, stride)
    out = np.zeros((3, 2))
    hpcdl.alltoallw([wrap(np.full(2, float(comm.rank)))] * 3, [*map(wrap, out)], comm)
    assert out[:, 1].tolist() == [0, 1, 2]


def test_read_only_dlpack_is_refused_as_a_result(comm):
    for x in OldDLPack(frozen(np.ones(3))), NewDLPack(frozen(np.ones(3))), Immutable(b"abc"):
        with pytest.raises(hpcdl.UnsupportedArrayError, match=r"read-?only"):
            hpcdl.allreduce(x, comm)


def test_the_root_of_a_broadcast_does_not_write_to_old_dlpack(comm):
    """Old DLPack cannot say that its memory is write-protected."""
    memory = mmap.mmap(-1, 1 << 20)
    x = np.frombuffer(memory)
    x[:] = comm.rank + 1
    if comm.rank == 0:
        libc = ctypes.CDLL(None)
        assert libc.mprotect(ctypes.c_void_p(x.ctypes.data), ctypes.c_size_t(x.nbytes), mmap.PROT_READ) == 0
    for algorithm in "auto", "ring":
        hpcdl.broadcast(OldDLPack(x), comm, algorithm=algorithm)
    assert (x == 1).all()
