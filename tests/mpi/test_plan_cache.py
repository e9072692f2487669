"""A plan belongs to a signature: it is compiled once, holds no array, and the cache is bounded."""

import tracemalloc
import weakref
from itertools import product
from unittest.mock import Mock

import numpy as np
import pytest
from cases import FORMS, call

import hpcdl
from hpcdl.ranks.channel import channel
from hpcdl.running import compiled, host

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


def test_memory_stays_flat_over_ever_new_lengths(comm):
    x, sizes = np.ones(4000, bool), []
    tracemalloc.start()
    for n in range(len(x)):
        hpcdl.allreduce(x[:n], comm)
        if n in (2000, 3999):
            sizes.append(tracemalloc.get_traced_memory()[0])
    tracemalloc.stop()
    assert len(channel(comm).cache) == compiled.CACHED_PLANS and sizes[1] - sizes[0] < 100_000


def test_long_scripts_and_spare_scratch_are_bounded(comm, monkeypatch):
    monkeypatch.setattr(compiled, "CACHED_LINES", 50)
    monkeypatch.setattr(host, "SPARE_BYTES", 10_000)
    own = channel(comm)
    for work in [hpcdl.iallreduce(np.ones(n), comm, algorithm="ring") for n in (9000, *range(100, 120))]:
        assert (work.result() == 2).all()
    assert 0 < sum(each.lines for each in own.cache.values()) <= 50
    assert 0 < len(own.spare) <= host.SPARE_BUFFERS and max(map(len, own.spare)) <= 10_000


def test_one_rank_may_have_lost_a_plan_that_the_others_have(comm):
    for step, algorithm in product(range(4), ("auto", "ring")):
        if comm.rank == step % 2:
            channel(comm).forget_plans()
        assert (hpcdl.allreduce(np.full(50_000, step), comm, algorithm=algorithm) == 2 * step).all()


@pytest.mark.ranks(2, 3, 4)
def test_the_scratch_of_16_bit_sums_does_not_grow_with_the_array(comm):
    x = torch.empty(32 << 20, dtype=torch.bfloat16)
    for algorithm in ("auto", "ring", "folded", "binary_blocks", "direct"):
        with hpcdl.plan_allreduce(x, comm, algorithm=algorithm) as plan:
            assert plan.scratch_bytes <= (0 if algorithm == "auto" else 16 << 20), algorithm
