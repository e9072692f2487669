"""A node's collectives in shared memory, played in one process by ranks with and without the C kernel."""

import mmap
from concurrent.futures import ThreadPoolExecutor
from ctypes.util import find_library
from unittest.mock import Mock

import numpy as np
import pytest
from conditions import interrupted_after_a_lock
from native_kernel import native

from hpcdl.collectives import Span, cut
from hpcdl.errors import HpcdlError
from hpcdl.kernel import fence, lines, port_twin, twin
from hpcdl.kernel.instructions import DIFFERENT, DONE, PENDING, REFUSED, ROOM, SEND, SLOTS, WAIT
from hpcdl.runtime.compile import in_memory
from hpcdl.runtime.compile.script import OUT, Region, X

SLOT = 1024
SOURCE, TARGET = Region(X, 0, 8), Region(OUT, 0, 8)


def modules_of(ranks):
    return [native() if letter == "c" else twin for letter in ranks]


def queues_of(modules):
    memory = mmap.mmap(-1, len(modules) * 2 * SLOTS)
    return [module.Queue(memory, rank, len(modules), 2 * SLOTS, SLOT) for rank, module in enumerate(modules)]


def one_call(name, node, xs, outs, root):
    """A rank's routine, its buffers, and what its out must hold afterwards."""
    n, me, total = xs.shape[1], node.me, xs.sum(0)
    spans, right, buffers = cut(Span(0, n), node.size), outs[me].copy(), (xs[me], outs[me])
    if name == "allreduce":
        return node.allreduce(n, SOURCE, TARGET, 1), buffers, total
    if name == "in place":
        return node.in_place(spans[me], TARGET), (*buffers, None, *outs), outs.sum(0)
    if name == "reduce":
        return node.reduce(n, root, SOURCE, TARGET, 1), buffers, total if me == root else right
    if name == "broadcast":
        return node.allgather(node.all_at(root, n), SOURCE, TARGET), buffers, xs[root]
    if name == "reduce_scatter":
        right[slice(*spans[me])] = total[slice(*spans[me])]
        return node.reduce_scatter(spans, SOURCE, TARGET), buffers, right
    if name == "alltoall":
        each = n // node.size
        right[: each * node.size] = xs[:, me * each : (me + 1) * each].ravel()
        pieces = ([(region.operand(rank * each), each) for rank in range(node.size)] for region in (SOURCE, TARGET))
        return node.pairwise(*pieces, each), buffers, right
    return None, (), right


def programs(modules, dice, monkeypatch):
    """For each rank more calls than there is room for; in some, one rank makes another call than the rest."""
    for name in ("CHUNK_BYTES", "TILE_BYTES", "WHOLE_BYTES", "PREFETCH_BYTES", "DIRECT_BYTES"):
        monkeypatch.setattr(in_memory, name, 256)
    names = ["allreduce", "in place", "reduce", "broadcast", "reduce_scatter", "alltoall", "barrier"]
    size, calls = len(modules), [[] for _ in modules]
    for _ in range(2 * ROOM + 9):
        xs, outs = dice.integers(-999, 999, (2, size, dice.choice([0, 1, 7, 32, 33, 300])))
        usual, other = dice.permutation(len(names))[:2].tolist()
        root, odd = int(dice.integers(size)), int(dice.integers(6 * size))
        for rank, module in enumerate(modules):
            monkeypatch.setattr(lines, "Routine", module.Routine)
            code, node = other if rank == odd else usual, in_memory.NodeWriter(rank, size, SLOT, "int64", "sum")
            routine, buffers, right = one_call(names[code], node, xs, outs, root)
            ends = (DIFFERENT, outs[rank].copy()) if odd < size else (DONE, right)
            calls[rank].append(((code, routine and routine.load(), buffers), outs[rank], *ends))
    return calls


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", ["cc", "nn", "cn", "ccc", "nnn", "ncncc"])
def test_ranks_may_run_ahead_of_each_other_in_any_order(ranks, monkeypatch):
    modules, dice = modules_of(ranks), np.random.default_rng(list(ranks.encode()))
    calls, queues = programs(modules, dice, monkeypatch), queues_of(modules)
    runs, checked = [[] for _ in ranks], [0] * len(ranks)
    for turn in range(20_000):
        rank = int(dice.integers(len(ranks)))
        for call, *_ in calls[rank][len(runs[rank]) :][: ROOM + 5 if turn == 0 else int(dice.random() < 0.3)]:
            runs[rank].append(queues[rank].start(*call, 0))
        for run, (_, out, state, right) in [*zip(runs[rank], calls[rank], strict=False)][checked[rank] :]:
            queues[rank].advance(run, 0)
            if run.state == PENDING:
                break
            assert run.state == state and (out == right).all(), f"call {checked[rank]} of rank {rank}"
            checked[rank] += 1
        if min(checked) == len(calls[0]):
            return
    pytest.fail(f"the ranks are stuck at the calls {checked}")


@pytest.mark.parametrize("ranks", ["cc", "ccn"])
def test_a_rank_that_waits_releases_the_gil(ranks, monkeypatch):
    """The ranks are threads here: one that kept the GIL would run out of patience before the others could come."""
    modules = modules_of(ranks)

    def play(queue, calls):
        for call, out, state, right in calls:
            run = queue.start(*call, 5 * 10**9)
            assert run.met_ns
            while run.state == PENDING:
                assert queue.advance(run, 5 * 10**9)
            assert run.state == state and (out == right).all()

    with ThreadPoolExecutor(len(ranks)) as pool:
        list(pool.map(play, queues_of(modules), programs(modules, np.random.default_rng(0), monkeypatch)))


@pytest.mark.skipif(not find_library("atomic"), reason="there is no libatomic")
def test_numpy_gets_a_real_barrier_where_the_processor_reorders():
    barrier = fence.find("aarch64")
    barrier()
    assert barrier.func.__name__ == "atomic_thread_fence"


@pytest.mark.parametrize("refusing", [0, 1])
def test_a_direct_copy_that_the_system_refuses_goes_through_the_slots(refusing, monkeypatch):
    modules, memory = modules_of("cc"), mmap.mmap(-1, 4 * SLOTS)
    monkeypatch.setattr(lines, "Routine", modules[0].Routine)
    queues = [module.Queue(memory, rank, 2, 2 * SLOTS, SLOT) for rank, module in enumerate(modules)]
    words = memoryview(memory).cast("Q")
    for number in range(2):
        xs, outs = np.random.default_rng(number).integers(999, size=(2, 2, 20_000))
        runs = {}
        for rank in (1 - refusing, refusing):
            node = in_memory.NodeWriter(rank, 2, SLOT, "int64", None)
            routine, buffers, _ = one_call("broadcast", node, xs, outs, 0)
            runs[rank] = queues[rank].start(0, routine.load(), buffers, 0)
            if number == 0 and rank != refusing:  # it has exposed its arrays; now their address is 0
                for exposed in (0, 64):
                    words[((2 * rank + 1) * SLOTS + exposed) // 8 + 1] = 0
        for turn in range(1000):
            queues[turn % 2].advance(runs[turn % 2], 0)
        assert [run.state for run in runs.values()] == [DONE] * 2 and (outs == xs[0]).all()
        assert words[(2 * refusing * SLOTS + REFUSED) // 8] == 1


def test_a_move_that_was_interrupted_never_counts_as_done(monkeypatch):
    monkeypatch.setattr(lines, "Routine", twin.Routine)
    queues, (xs, outs) = queues_of([twin, twin]), np.ones((2, 2, 1000), int)
    calls = [
        one_call("allreduce", in_memory.NodeWriter(rank, 2, SLOT, "int64", "sum"), xs, outs, 0)[:2] for rank in (0, 1)
    ]
    runs = [
        [queue.start(0, routine.load(), buffers, 0) for _ in range(2)]
        for queue, (routine, buffers) in zip(queues, calls, strict=True)
    ]
    with monkeypatch.context() as patch:
        patch.setattr(twin.arithmetic, "reduce", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            queues[0].advance(runs[0][1], 0)
    with pytest.raises(HpcdlError, match="interrupted half-way"):
        queues[0].advance(runs[0][0], 0)
    queues[1].advance(runs[1][0], 0)
    assert runs[0][0].state == runs[1][0].state == PENDING


def test_ctrl_c_leaves_no_queue_of_the_twin_locked():
    mine, theirs = queues_of([twin, twin])
    run = mine.start(0, None, (), 0)
    with interrupted_after_a_lock():
        mine.advance(run, 0)
    theirs.start(0, None, (), 0)
    mine.advance(run, 0)
    assert run.state == DONE


def test_ctrl_c_leaves_no_transfer_of_the_twin_locked():
    wire = Mock(**{"Isend.return_value.Test.return_value": False})
    port = port_twin.Port(wire, None, None, (None, None), None, 100)
    program = port_twin.Program([(SEND, X, 0, 8, 1), (WAIT, 0, 0, 0, 0)], 8, 0, False)
    transfer = port.start(None, program, (bytearray(8),), 0, 0)
    with interrupted_after_a_lock():
        port.advance(transfer, 0)
    wire.Isend.return_value.Test.return_value = True
    port.advance(transfer, 0)
    assert transfer.state == DONE
