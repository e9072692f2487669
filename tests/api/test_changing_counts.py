"""The calls with counts give what MPI gives for random counts, layouts and types, and compile nothing for them."""

import platform
import sys
from itertools import accumulate

import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import kernel
from hpcdl.comm.channel import channel
from hpcdl.diagnostics import record
from hpcdl.testing import run_ranks

NAMES = ("gatherv", "scatterv", "allgatherv", "alltoallv", "alltoallw")
TYPES = ("u1", "i2", "f4", "f8", "c16", "S3", [("a", "f4"), ("b", "u1")])
ROWS = ((), (), (1,), (3,), (2, 5), (2500,))
needs_kernel = pytest.mark.skipif(not kernel.NATIVE, reason="the shortcut is part of the C kernel")


@pytest.fixture(params=["one node", "a node each", "two nodes"])
def on(comm, request):
    """The ranks on one node, and on several, where the pieces are messages."""
    nodes = {"one node": "", "a node each": "+".join("1" * comm.size), "two nodes": f"{comm.size - 1}+1"}
    with on_nodes(comm, nodes[request.param]) as duplicate:
        yield duplicate


class Subclass(np.ndarray):
    pass


def noise(dice, shape, dtype):
    return np.frombuffer(bytearray(dice.bytes(int(np.prod(shape)) * np.dtype(dtype).itemsize)), dtype).reshape(shape)


def laid_out(dice, like):
    """Return a copy of the array: in C order, or with gaps, reversed and permuted axes; perhaps of a subclass."""
    if dice.random() < 0.4:
        return like.copy().view(Subclass if dice.random() < 0.2 else np.ndarray)
    order = dice.permutation(like.ndim) if dice.random() < 0.3 else np.arange(like.ndim)
    steps = dice.choice([1, 1, 2, -1], like.ndim)
    room = np.zeros([like.shape[axis] * abs(steps[axis]) + 1 for axis in order], like.dtype).transpose(order.argsort())
    view = room[tuple(slice(None, None, step) for step in steps)][tuple(map(slice, like.shape))]
    view[...] = like
    return view


def places(dice, counts, spread):
    """Return displacements, back to back or else in any order with gaps, and the rows that they need."""
    if not spread:
        *displs, end = accumulate(counts, initial=0)
        return displs, end
    displs, end = [0] * len(counts), 0
    for rank in dice.permutation(len(counts)):
        displs[rank] = end + int(dice.integers(3))
        end = displs[rank] + counts[rank]
    return displs, end + 1


def random_call(comm, seed, convert=lambda array: array):
    """Return a call's name, hpcdl's arguments, and a function that compares its result with MPI's."""
    me, size = comm.rank, comm.size
    shared, mine = np.random.default_rng(seed), np.random.default_rng([seed, me])
    name, root = NAMES[seed % 5], int(shared.integers(size))
    dtype, row = np.dtype(TYPES[shared.integers(len(TYPES))]), ROWS[shared.integers(len(ROWS))]
    nbytes = int(np.prod(row)) * dtype.itemsize
    table = shared.integers(shared.choice([2, 9, 400_000 // nbytes], p=[0.3, 0.5, 0.2]), size=(size, size))
    if name == "gatherv":  # table[sender, receiver]
        table *= np.arange(size) == root
    elif name == "scatterv":
        table *= np.arange(size)[:, None] == root
    elif name == "allgatherv":
        table[:] = table[:, :1]
    sent, received, gathers = table[me].tolist(), table[:, me].tolist(), "gatherv" in name
    knows = name == "alltoallw" or (shared if name == "allgatherv" else mine).random() < 0.6
    spread, out_spread = not gathers and mine.random() < 0.5, name != "scatterv" and knows and mine.random() < 0.5
    displs, rows = ([0] * size, max(sent)) if gathers else places(mine, sent, spread)
    out_displs, out_rows = places(mine, received, out_spread)
    x, theirs = noise(mine, (rows, *row), dtype), noise(mine, (out_rows, *row), dtype)
    arguments = {"x": convert(laid_out(mine, x)), "out": convert(laid_out(mine, theirs)), "comm": comm}

    def spec(array, counts, displs):
        return [array.reshape(-1).view("u1"), ([n * nbytes for n in counts], [n * nbytes for n in displs]), MPI.BYTE]

    sending, receiving = spec(x, sent, displs), spec(theirs, received, out_displs)
    numbers = (list, tuple, np.array)[mine.integers(3)]
    where = {"counts": numbers(sent), "displs": numbers(displs) if spread else None}
    out_where = {"counts": numbers(received) if knows else None, "displs": numbers(out_displs) if out_spread else None}
    if name == "gatherv":
        comm.Gatherv(sending[0], receiving, root)
        arguments |= out_where | {"root": root}
    elif name == "scatterv":
        comm.Scatterv(sending, receiving[0], root)
        arguments |= where | {"root": root}
    elif name == "allgatherv":
        comm.Allgatherv(sending[0], receiving)
        arguments |= out_where
    else:
        comm.Alltoallv(sending, receiving)
        arguments |= where | {f"out_{key}": value for key, value in out_where.items()}
    whole = arguments["out"]
    if name == "alltoallw":
        x_pieces = [arguments["x"][at : at + count] for at, count in zip(displs, sent, strict=True)]
        out_pieces = [whole[at : at + count] for at, count in zip(out_displs, received, strict=True)]
        arguments = {"x": x_pieces, "out": out_pieces, "comm": comm}
    elif not out_spread and mine.random() < 0.3:
        arguments["out"] = whole = None

    def is_right(result):
        if name == "alltoallv":
            result, counts = result
            assert counts == received, seed
        if name == "gatherv" and me != root:
            return result is None
        assert whole is None or result is arguments["out"], seed
        array = np.asarray(result if whole is None else whole)
        return (array.shape, array.dtype, array.tobytes()) == (theirs.shape, dtype, theirs.tobytes())

    return name, arguments, is_right


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="two nodes-np3")
def test_random_calls_give_what_mpi_gives_and_compile_nothing(on):
    hpcdl.barrier(on)  # a non-blocking call takes no shortcut during the set-up
    for seed in range(200):
        name, arguments, is_right = random_call(on, seed)
        if seed % 3 or (name == "allgatherv" and arguments["counts"] is not None):
            assert is_right(getattr(hpcdl, name)(**arguments)), seed
        else:
            assert is_right(getattr(hpcdl, f"i{name}")(**arguments).result()), seed
    # Only long all-gathers are compiled, to cross the wire once for each node.
    nodes, plans = len(channel(on).nodes), [signature[0] for signature in channel(on).cache]
    if kernel.NATIVE and not channel(on).no_memory:
        assert [name for name in plans if name != "allgatherv" or nodes == on.size] == []


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["one node-np2", "a node each-np2", "two nodes-np3"])
def test_random_tensors_in_flight_together_give_what_mpi_gives_also_if_one_rank_cannot_take_the_shortcut(on):
    torch = pytest.importorskip("torch", reason="torch is not installed")

    class Unusual(torch.Tensor):
        pass

    def tensor(seed, array):
        if array.dtype.kind in "SV":
            return array
        made = torch.from_numpy(np.asarray(array.copy() if min(array.strides) < 0 else array))
        return made.as_subclass(Unusual) if seed % 7 == on.rank else made

    for first in range(1000, 1060, 10):
        calls = [random_call(on, seed, lambda x, s=seed: tensor(s, x)) for seed in range(first, first + 10)]
        works = [getattr(hpcdl, f"i{name}")(**arguments) for name, arguments, _ in calls[:5]]
        for name, arguments, is_right in calls[5:]:
            assert is_right(getattr(hpcdl, name)(**arguments)), first
        for number in np.roll(range(5), on.rank):
            assert calls[number][2](works[number].result()), first


@pytest.mark.ranks(2)
def test_counts_and_lists_may_be_reused_while_a_call_is_in_flight(on):
    counts, places = [1, 1], np.array([1, 0])
    x, out = np.full(2, on.rank + 1, "u1"), np.zeros(2, "u1")
    pieces = [np.zeros(1, "u1"), np.zeros(1, "u1")]
    lists, given = ([x[:1], x[1:]], [*pieces]), memoryview(x) if on.rank else x  # no shortcut on rank 1
    hpcdl.barrier(on)
    if on.rank:
        on.recv(source=0)
        lists[0][0] = given[:1]
    works = [
        hpcdl.ialltoallv(given, counts, on, out=out, out_counts=counts, out_displs=places),
        hpcdl.ialltoallw(*lists, on),
    ]
    counts[:], places[:], lists[0][:], lists[1][:] = [2, 0], 0, [], []
    if not on.rank:
        on.send(None, 1)
    assert hpcdl.waitall(works)[1] is lists[1]
    assert out.tolist() == [2, 1] and np.concatenate(pieces).tolist() == [1, 2]


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("rows", [1, 40_000])
def test_pieces_that_overlap_are_read_before_they_are_written(on, rows):
    me, size = on.rank, on.size
    counts, mine = [rows] * size, slice(me * rows, (me + 1) * rows)
    expected = np.arange(size * rows)
    for shift in (0, 1):  # in place, and nearly so
        whole = np.zeros(size * rows + 1, int)
        x = whole[shift:][mine]
        x[:] = expected[mine]
        hpcdl.allgatherv(x, on, counts=counts, displs=range(0, size * rows, rows), out=whole)
        assert (whole[:-1] == expected).all()
        x[:] = -expected[mine]
        hpcdl.gatherv(x, on, out=whole[:-1])
        assert me or (whole[:-1] == -expected).all()
        assert (hpcdl.scatterv(whole[:-1], counts, on, out=x) == -expected[mine]).all()
    pieces = np.split(expected + me, size)
    hpcdl.alltoallw(pieces, pieces[::-1], on)
    assert all((piece == expected[mine] + rank).all() for rank, piece in enumerate(pieces[::-1]))
    with pytest.raises(ValueError, match="out overlaps x"):
        hpcdl.allgatherv(expected[mine], on, out=expected)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("rows", [2, 40_000])
@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["2-np2", "one node-40000-np2", "two nodes-40000"])
def test_what_only_the_counts_reveal_is_one_error_on_all_ranks_and_changes_no_array(on, rows):
    size, odd = on.size, on.rank == on.size - 1
    x, out, even = np.ones(size * rows), np.zeros(size * rows), [rows] * size
    piece, pieces, others = x[: rows - odd], np.split(x, size), [rows + odd, rows - odd, *even[2:]]
    masked, spread = np.ma.zeros(size * rows), np.lib.stride_tricks.as_strided(out, strides=(0,))
    mistakes = [
        (ValueError, "gatherv", {"x": piece, "out": out}),
        (hpcdl.MismatchError, "gatherv", {"x": piece, "counts": even, "out": out}),
        (ValueError, "scatterv", {"x": x, "counts": even, "out": out[: rows - odd]}),
        (ValueError, "allgatherv", {"x": piece, "out": out}),
        (hpcdl.MismatchError, "allgatherv", {"x": piece, "counts": [rows - odd] * size}),
        (hpcdl.MismatchError, "allgatherv", {"x": x[:rows], "counts": even if odd else None}),
        (hpcdl.MismatchError, "allgatherv", {"x": x[:rows].view("i8" if odd else "f8"), "counts": even}),
        (hpcdl.MismatchError, "scatterv", {"x": np.ones((size, 2, 3) if odd else (size, 3, 2)), "counts": [1] * size}),
        (ValueError, "alltoallv", {"x": x, "counts": others, "out": out}),
        (ValueError, "alltoallv", {"x": x, "counts": others, "out_counts": even, "out": out}),
        (TypeError, "alltoallv", {"x": x, "counts": even, "out": masked if odd else out}),
        (TypeError, "alltoallv", {"x": x, "counts": even, "out": spread if odd else out}),
        (ValueError, "alltoallv", {"x": x, "counts": [2**61 * odd + rows, *even[1:]], "out": out}),
        (ValueError, "alltoallw", {"x": [piece, *pieces[1:]], "out": np.split(out, size)}),
        (hpcdl.MismatchError, "gatherv" if odd else "allgatherv", {"x": x[:rows], "out": out}),
        (
            hpcdl.MismatchError,
            "alltoallv" if odd else "alltoall",
            {"x": x, "out": out} | ({"counts": even} if odd else {}),
        ),
    ]
    for error, name, arguments in mistakes:
        for prefix in ("", "i"):
            with pytest.raises(error) as caught:
                getattr(hpcdl, prefix + name)(comm=on, **arguments).wait()
            assert len(set(on.allgather(str(caught.value)))) == 1 and not out.any(), (prefix, name)
    assert (hpcdl.alltoallv(x, even, on, out=out)[0] == 1).all()


@needs_kernel
@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_long_pieces_go_straight_to_each_rank_unless_that_would_reach_a_node_twice(comm):
    x = np.full(1_500_000, comm.rank, "f4")  # more than one message
    for nodes, compiled in (("1+1+1", []), ("1+2", ["allgatherv"])):
        with on_nodes(comm, nodes) as on:
            before = hpcdl.sent_bytes()
            assert (hpcdl.allgatherv(x, on) == np.arange(3).repeat(len(x))).all()
            assert compiled or 0 <= hpcdl.sent_bytes() - before - 2 * x.nbytes < 200
            assert [signature[0] for signature in channel(on).cache] == compiled


@needs_kernel
@pytest.mark.ranks(2, 3)
def test_short_pieces_travel_with_the_check_and_ranks_vote_only_on_what_it_cannot_show(comm):
    size, announcement = comm.size, 64
    with on_nodes(comm, "+".join("1" * size)) as on:

        def sent_to_each(rows, known):
            given = [("out", np.zeros(rows * size, "u1")), ("out_counts", [rows] * size)][:known]
            before = hpcdl.sent_bytes()
            assert hpcdl.alltoallv(np.ones(rows * size, "u1"), [rows] * size, on, **dict(given))[0].all()
            return (hpcdl.sent_bytes() - before) / (size - 1) - announcement

        for known in (0, 1, 2, comm.rank):
            assert sent_to_each(3, known) == 16  # only in the check is a piece padded
        assert [sent_to_each(70_001, known) - 70_001 for known in (0, 1, 2)] == [1, 0, 0]  # a vote is a byte


@pytest.mark.ranks(2, 3)
def test_ranks_that_expect_anything_a_total_or_each_length_agree_on_what_fits(on):
    dice, me = np.random.default_rng(0), on.rank
    for _ in range(40):
        table = dice.choice([1, 2, 5, 70_000], (on.size, on.size), p=[0.3, 0.3, 0.3, 0.1])
        expected, known, receiver = table.copy(), dice.integers(3, size=on.size), dice.integers(on.size)
        expected[:2, receiver] += (error := dice.integers(-1, 2, 2))
        out = np.zeros(expected[:, me].sum(), "u1")
        given = dict([("out", out), ("out_counts", expected[:, me])][: known[me]])
        work = hpcdl.ialltoallv(np.full(table[me].sum(), me + 1, "u1"), table[me], on, **given)
        if (False, error.sum(), error.any())[known[receiver]]:
            with pytest.raises(ValueError, match="out"):
                work.wait()
            assert not out.any()
        else:
            assert (work.result()[0] == np.arange(1, on.size + 1).repeat(table[:, me])).all()


@pytest.mark.ranks(2)
def test_a_cached_reduce_scatter_follows_its_counts(comm):
    x, counts = np.arange(4), [0, 0]
    for first in (2, 2, 1, 1, 3, 2):
        counts[:] = first, 4 - first
        for given in (counts, np.array(counts)):
            result = hpcdl.reduce_scatter(x, comm, counts=given, out=np.zeros(counts[comm.rank], int))
            assert (result == 2 * np.split(x, [first])[comm.rank]).all()
    hpcdl.reduce_scatter(x, comm, out=result), hpcdl.reduce_scatter(x, comm, out=result)
    for wrong, message in (([2.0, 2.0], "non-negative integers"), ([1, 3], "this rank's share")):
        with pytest.raises(ValueError, match=message):
            hpcdl.reduce_scatter(x, comm, counts=wrong, out=result)


@pytest.mark.ranks(2)
def test_tensors_keep_their_meaning(on):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    x = torch.full((1, 2), on.rank + 1j)
    for _ in range(2):  # the first tensor of a process takes no shortcut
        assert hpcdl.allgatherv(x.conj(), on)[:, 0].tolist() == [-1j, 1 - 1j]
        assert hpcdl.allgatherv(x.conj().imag, on)[:, 0].tolist() == [-1, -1]
        with torch.inference_mode():
            assert not hpcdl.allgatherv(x, on).is_inference()
        assert not hpcdl.allgatherv(x.clone().requires_grad_(), on).requires_grad
        out = torch.zeros(2, 2, dtype=x.dtype)
        assert hpcdl.allgatherv(x, on, out=out)._version > 0 and out[1, 1] == 1 + 1j


@pytest.mark.ranks(2)
def test_a_trace_has_each_call_with_its_bytes(on, monkeypatch):
    operations = []
    hpcdl.barrier(on)
    monkeypatch.setattr(record, "keep", operations.append)
    record.readers.append(operations)
    try:
        hpcdl.allgatherv(np.ones(on.rank + 1), on), hpcdl.iallgatherv(np.ones(2), on).wait()
    finally:
        record.readers.pop()
    assert [each[record.ABOUT].nbytes for each in operations] == [24, 32]
    assert all("allgatherv of float64" in each[record.ABOUT].call for each in operations)
    assert all(each[record.STARTED] <= each[record.CHECKED] <= each[record.ENDED] for each in operations)


WITHOUT_DIRECT_COPIES = """
import ctypes, struct, sys
import numpy as np
import hpcdl

rank, name = hpcdl.rank(), sys.argv[1]
hpcdl.barrier()
if rank == 1:  # as in a container: process_vm_readv and process_vm_writev fail with EPERM
    lines = [(0x20, 0, 0, 0), (0x15, 2, 0, 310), (0x15, 1, 0, 311), (6, 0, 0, 0x7FFF0000), (6, 0, 0, 0x50001)]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in lines))
    prctl, zeros = ctypes.CDLL(None).prctl, [ctypes.c_long(0)] * 3
    assert not prctl(38, 1, *zeros) and not prctl(22, 2, struct.pack("HP", len(lines), ctypes.addressof(program)))
for step in range(2):
    whole = np.arange(200_000) + step
    result = getattr(hpcdl, name)(np.split(whole, [70_000])[rank])
    assert (name, rank) == ("gatherv", 1) or (result == whole).all()
"""


@needs_kernel
@pytest.mark.exhaustive
@pytest.mark.skipif((sys.platform, platform.machine()) != ("linux", "x86_64"), reason="has its system calls' numbers")
@pytest.mark.parametrize("name", ["gatherv", "allgatherv"])
def test_long_pieces_arrive_where_a_rank_may_not_copy_between_processes(name):
    ended = run_ranks(2, "-c", WITHOUT_DIRECT_COPIES, name, timeout_s=HANG_S)
    assert ended.returncode == 0, ended.stdout + ended.stderr
