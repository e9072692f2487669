"""A plan belongs to a signature: it is compiled once, holds no array, and the cache is bounded."""

import random
import sys
import tracemalloc
import weakref
from contextlib import nullcontext
from itertools import product
from unittest.mock import Mock

import numpy as np
import pytest
from cases import FORMS, call

import hpcdl
from hpcdl import kernel
from hpcdl.comm import plan_cache
from hpcdl.comm.channel import channel
from hpcdl.diagnostics import record
from hpcdl.kernel.instructions import SPARE_BUFFERS, SPARE_BYTES
from hpcdl.runtime import compiled, fast_paths

torch = pytest.importorskip("torch", reason="torch is not installed")
pytestmark = pytest.mark.ranks(2)


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_one_plan_serves_every_form_and_every_array_of_its_signature(comm, monkeypatch, algorithm):
    monkeypatch.setattr(compiled, "Compiled", counted := Mock(wraps=compiled.Compiled))
    makers = (lambda: np.ones(6, "f4"), lambda: np.ones(12, "f4")[::2], lambda: torch.ones(9)[3:])
    for form, make in product(FORMS, makers):
        assert (call("allreduce", form, make(), comm, algorithm=algorithm) == 2).all()
    assert counted.call_count == 1
    for form, make, other in product(FORMS, makers, makers):
        assert (call("allreduce", form, make(), comm, algorithm=algorithm, out=other()) == 2).all()
    assert counted.call_count == 2


def test_the_cache_keeps_no_array_alive(comm):
    for algorithm, make in product(("auto", "ring"), (np.ones, lambda n: torch.ones(n, requires_grad=True) * 2)):
        x, out = make(100_000), make(100_000)
        watches = weakref.ref(x), weakref.ref(out)
        hpcdl.allreduce(x, comm, algorithm=algorithm, out=out)
        del x, out
        assert [watch() for watch in watches] == [None, None]


def test_a_tensors_memory_lives_while_its_call_is_in_flight(comm):
    hpcdl.allreduce(torch.ones(1), comm)
    for algorithm in ("auto", "ring"):
        memory = np.ones(500_000)
        x, watch = torch.from_numpy(memory), weakref.ref(memory)
        if comm.rank:
            comm.Barrier()
        work = hpcdl.iallreduce(x, comm, algorithm=algorithm, out=torch.empty_like(x))
        x.data = torch.zeros(1)
        del x, memory
        if not comm.rank:
            assert watch() is not None
            comm.Barrier()
        assert (work.result() == 2).all() and watch() is None


@pytest.mark.thorough
def test_memory_stays_flat_over_ever_new_lengths(comm, monkeypatch):
    limit_cache(comm, monkeypatch, 1 << 20, 1 << 30)
    monkeypatch.setattr(plan_cache, "MOST_REMEMBERED", 100)
    x, sizes = np.ones(4000, bool), []
    tracemalloc.start()
    for n in range(len(x)):
        hpcdl.allreduce(x[:n], comm)
        if n in (2000, 3999):
            sizes.append(tracemalloc.get_traced_memory()[0])
    tracemalloc.stop()
    assert sizes[1] - sizes[0] < 100_000


def limit_cache(comm, monkeypatch, first_bytes, most_bytes):
    monkeypatch.setattr(plan_cache, "FIRST_BYTES", first_bytes)
    monkeypatch.setattr(plan_cache, "MOST_BYTES", most_bytes)
    monkeypatch.setattr(plan_cache, "_random", random.Random(0))
    channel(comm).clear_plan_cache()


def compilations(comm, lengths, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(compiled, "Compiled", counted := Mock(wraps=compiled.Compiled))
        for n in lengths:
            assert (hpcdl.allreduce(np.ones(n), comm) == 2).all()
    return counted.call_count


def test_a_loop_over_many_lengths_compiles_each_once(comm, monkeypatch):
    assert compilations(comm, 2 * [*range(600)], monkeypatch) == 600


def test_the_cache_grows_only_for_lengths_that_return(comm, monkeypatch):
    limit_cache(comm, monkeypatch, 10 * compiled.PLAN_BYTES, 100 * compiled.PLAN_BYTES)
    compilations(comm, range(50), monkeypatch)
    assert len(channel(comm).cache) == 10
    assert compilations(comm, 3 * [*range(50)], monkeypatch) == 40


def test_a_full_cache_serves_most_of_a_longer_loop_and_admits_a_new_one(comm, monkeypatch):
    limit_cache(comm, monkeypatch, 45 * compiled.PLAN_BYTES, 45 * compiled.PLAN_BYTES)
    compilations(comm, range(50), monkeypatch)
    assert compilations(comm, 3 * [*range(50)], monkeypatch) < 50
    assert compilations(comm, 10 * [100, 101, 102], monkeypatch) < 6
    assert len(channel(comm).cache) == 45


def test_long_scripts_and_spare_scratch_are_bounded(comm, monkeypatch):
    limit_cache(comm, monkeypatch, 20_000, 20_000)
    own = channel(comm)
    for work in [hpcdl.iallreduce(np.ones(n), comm, algorithm="ring") for n in (9000, *range(100, 120))]:
        assert (work.result() == 2).all()
    assert 0 < sum(each.cached_bytes for each in own.cache.values()) <= 20_000
    assert 0 < len(own.spare) <= SPARE_BUFFERS
    own.spare.clear()
    hpcdl.allreduce(np.ones(SPARE_BYTES + 1, "u1"), comm, algorithm="doubling")
    assert own.spare == []


def test_one_rank_may_have_lost_a_plan_that_the_others_have(comm):
    for step, algorithm in product(range(4), ("auto", "ring")):
        if comm.rank == step % 2:
            channel(comm).clear_plan_cache()
        assert (hpcdl.allreduce(np.full(50_000, step), comm, algorithm=algorithm) == 2 * step).all()


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.thorough(but="np3")
def test_the_scratch_of_16_bit_sums_does_not_grow_with_the_array(comm):
    x = torch.empty(32 << 20, dtype=torch.bfloat16)
    for algorithm in ("auto", "ring", "folded", "binary_blocks", "direct"):
        with hpcdl.plan_allreduce(x, comm, algorithm=algorithm) as plan:
            assert plan.scratch_bytes <= (0 if algorithm == "auto" else 16 << 20), algorithm


def test_a_cached_plan_is_not_taken_for_an_array_that_only_looks_alike(comm):
    """Each call is made twice, because the second may enter through the kernel's shortcut."""
    values = torch.arange(4.0).view(2, 2)
    for _, form in product(range(2), ("plain", "i")):
        for x in (values.clone(), values.T.contiguous().T, torch._neg_view(-values), np.asfortranarray(values.numpy())):
            result = call("allreduce", form, x if comm.rank else values.clone(), comm)
            assert result.tolist() == (2 * values).tolist()
        memory, read_only = np.ones(8, "f4"), np.frombuffer(bytes(16), "f4").reshape(2, 2)
        call("allreduce", form, memory[:4], comm, out=memory[4:])
        for x, out in (
            *((each, None) for each in (read_only, values.to_sparse(), values.to("meta"), torch.ones(1).expand(2, 2))),
            (memory[:4], memory[3:7]),
            (memory[:4], np.ones(4, "i4")),
        ):
            with pytest.raises((hpcdl.UnsupportedArrayError, ValueError)):
                call("allreduce", form, x, comm, out=out)
        saved = values.clone().requires_grad_().exp()
        call("allreduce", form, saved, comm)
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            saved.sum().backward()


def test_a_recent_call_is_not_taken_for_one_that_differs_in_one_argument(comm):
    shapes = [(6,), (2, 3), (3, 2), (6, 1), (1, 1, 1, 1, 6), (1, 1, 1, 1, 3, 2), (1, 1, 1, 1, 2, 3), (1, 1, 1, 1, 2, 4)]
    choices = [shapes, ["f4", "i4", "f8"], [np.asarray, torch.from_numpy], ["sum", "max"], [0, 1], [False, True]]
    dice, chosen = random.Random(0), [each[0] for each in choices]
    for _ in range(600):
        chosen[which] = dice.choice(choices[which := dice.randrange(len(choices))])
        shape, dtype, wrap, op, root, has_out = chosen
        values = np.arange(1, 1 + np.prod(shape), dtype=dtype).reshape(shape)
        x, out = wrap(values * (comm.rank + 1)), wrap(np.zeros_like(values)) if has_out else None
        result = hpcdl.reduce(x, comm, op=op, root=root, out=out)
        assert comm.rank != root or result.tolist() == (values * (3 if op == "sum" else 2)).tolist()


def test_a_plan_that_has_left_the_cache_is_freed(comm):
    for _ in range(3):
        hpcdl.allreduce(np.ones(3), comm)
    (watch,) = map(weakref.ref, channel(comm).cache.values())
    channel(comm).clear_plan_cache()
    assert watch() is None


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np3")
def test_cached_calls_that_differ_are_one_error_and_change_no_array(comm):
    names = ("allreduce", "broadcast", "allgather", "reduce")
    for n, form, algorithm in product((3, 200_000), ("plain", "i"), ("auto", "ring")):
        for usual, other in [*zip(names, names, strict=True), *zip(names, names[::-1], strict=True)]:
            x = np.full(n, comm.rank + 1.0)
            with nullcontext() if usual == other else pytest.raises(hpcdl.MismatchError, match=other):
                call(other if comm.rank else usual, form, x, comm, algorithm=algorithm)
            assert usual == other or (x == comm.rank + 1).all()


def test_cached_calls_are_in_the_record_in_their_order(comm):
    for _ in range(3):
        hpcdl.allreduce(np.ones(3), comm)
        line = sys._getframe().f_lineno - 1
        hpcdl.barrier(comm)
    said = [record.describe(each) for each in record.snapshot()[-6::2]]
    call = f"allreduce sum of float64 3 by auto, called at test_plan_cache.py:{line}"
    assert said == [f"operation {number}, {call}" for number in (1, 3, 5)]


def test_a_call_that_the_ranks_refuse_does_not_count_as_a_change(comm):
    for _, form in product(range(3), ("plain", "i")):
        x = torch.zeros(3 + comm.rank, requires_grad=True)
        saved = x.exp()
        with pytest.raises(hpcdl.MismatchError):
            call("allreduce", form, saved, comm)
        saved.sum().backward()
        assert (x.grad == 1).all()


def test_a_root_may_be_any_integer_and_a_share_of_an_inference_tensor_may_be_changed(comm):
    for root, form in product((torch.tensor(1), np.array(1), np.int8(1), 1), FORMS):
        assert call("broadcast", form, np.full(2, comm.rank), comm, root=root).tolist() == [1, 1]
        with torch.inference_mode():
            x = torch.ones(4)
        assert call("reduce_scatter", form, x, comm).add_(1).tolist() == [3, 3]


@pytest.mark.skipif(not kernel.NATIVE, reason="only the C kernel has a shortcut")
def test_a_repeated_call_without_out_takes_the_shortcut_and_returns_its_own_result(comm, monkeypatch):
    values = np.arange(8.0).reshape(4, 2)
    mine = values[2 * comm.rank :][:2]
    expected = {
        "gather": None if comm.rank else np.concatenate([values, values]).tolist(),
        "scatter": mine.tolist(),
        "alltoall": np.concatenate([mine, mine]).tolist(),
        "reduce_scatter": (2 * mine).ravel().tolist(),
    }
    for collective in expected:
        call(collective, "plain", values.copy(), comm)
    hpcdl.allreduce(torch.ones(1), comm)
    hpcdl.allreduce(np.ones((4, 1)), comm)
    monkeypatch.setattr(fast_paths, "bind", None)
    monkeypatch.setattr(fast_paths, "run_blocking", None)
    assert hpcdl.allreduce(values.copy()[:, :1], comm).tolist() == (2 * values[:, :1]).tolist()
    for collective, form, wrap in product(expected, ("plain", "i"), (np.array, torch.tensor)):
        x = wrap(values)
        result = call(collective, form, x, comm)
        assert (None if result is None else result.tolist()) == expected[collective]
        assert result is None or type(result) is type(x)
