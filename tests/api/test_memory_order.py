"""Arrays with permuted axes travel as they lie if all ranks' lie alike, and are matched by index in any case."""

import random
from itertools import permutations, product
from unittest.mock import Mock

import numpy as np
import pytest
from cases import FORMS, call
from pretended import on_nodes

import hpcdl
from hpcdl.arrays.host import NUMPY
from hpcdl.comm.channel import channel
from hpcdl.runtime import call as general_path

torch = pytest.importorskip("torch", reason="torch is not installed")
pytestmark = pytest.mark.ranks(2)


def laid_out(values, axes):
    """Return a copy whose axes lie in memory in this order, the slowest first."""
    return np.array(values.transpose(axes), order="C").transpose(np.argsort(axes))


def expected(collective, values, rank, size):
    """Return the result for inputs of `values * (rank + 1)` and the root 1, or None for a rank that gets none."""
    terms = {"allreduce": size, "reduce": size * (rank == 1), "scan": rank + 1, "exscan": rank}
    factor = 2 if collective == "broadcast" else sum(range(terms[collective] + 1))
    return (values * factor).tolist() if factor else None


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(only=["np3"])
def test_elements_are_matched_by_index_in_any_mix_of_orders(comm):
    """Each call is made twice, because the second may enter through the kernel's shortcut."""
    dice = random.Random(0)
    for nodes in (str(comm.size), f"{comm.size - 1}+1"):
        with on_nodes(comm, nodes) as on:
            for _ in range(60):
                shape = dice.choice([(3, 5), (4, 4), (2, 1, 3), (2, 2, 2), (2, 3, 2, 2), (40, 2, 300)])
                orders = dice.sample([*permutations(range(len(shape)))], dice.choice([1, 1, 2]))
                x_axes, out_axes = [dice.choices(orders, k=2) for _ in range(comm.size)][comm.rank]
                wrap = dice.choices([np.asarray, torch.from_numpy], k=comm.size)[comm.rank]
                collective = dice.choice(["allreduce", "reduce", "broadcast", "scan", "exscan"])
                form, has_out = dice.choice(FORMS), dice.random() < 0.4
                options = {"root": 1} if collective in ("reduce", "broadcast") else {}
                options["algorithm"] = dice.choice(["auto", "chain"])
                values = np.arange(np.prod(shape), dtype=dice.choice(["f4", "i8"])).reshape(shape)
                for _ in range(2):
                    x = wrap(laid_out(values * (comm.rank + 1), x_axes))
                    out = wrap(laid_out(-values, out_axes)) if has_out else None
                    result = call(collective, form, x, on, out=out, **options)
                    assert result is None or result is (out if has_out else x)
                    found = None if result is None else result.tolist()
                    assert found == expected(collective, values, comm.rank, comm.size)


def test_equal_orders_are_neither_packed_nor_sent_as_messages(comm, monkeypatch):
    """One rank has lost its plans, so the kernel's number for an order meets Python's."""
    monkeypatch.setattr(general_path, "fall_back_to_messages", Mock(side_effect=AssertionError))
    values = np.arange(24.0).reshape(2, 1, 3, 4)
    for axes, form in product(permutations(range(4)), ("plain", "i")):
        if comm.rank:
            channel(comm).clear_plan_cache()
        x = laid_out(values, axes)
        assert (
            call("allreduce", form, torch.from_numpy(x) if form == "i" else x, comm).tolist() == (2 * values).tolist()
        )
    monkeypatch.setattr(NUMPY, "put", Mock(side_effect=AssertionError))
    for form in FORMS:
        assert (call("allreduce", form, np.ones((5, 7), order="F"), comm) == 2).all()


@pytest.mark.parametrize("nodes", ["2", "1+1"])
def test_a_slice_gets_its_result_beside_any_layout_and_its_gaps_stay(comm, nodes):
    """Each call is made twice, because the second takes the shortcut on a copy."""
    values = np.arange(12.0).reshape(3, 4)
    collectives = ["allreduce", "reduce", "broadcast", "scan", "exscan"]
    with on_nodes(comm, nodes) as on:
        for collective, other_order, _ in product(collectives, [None, "C", "F"], range(2)):
            whole = np.full((3, 8), -1.0)
            x = np.empty((3, 4), order=other_order) if comm.rank and other_order else whole[:, :4]
            x[...] = values * (comm.rank + 1)
            options = {"root": 1} if collective in ("reduce", "broadcast") else {}
            result = call(collective, "plain", x, on, **options)
            assert result is None or result is x
            assert (None if result is None else x.tolist()) == expected(collective, values, comm.rank, comm.size)
            assert (whole[:, 4:] == -1).all()


@pytest.mark.parametrize("problem", ["share memory", "read-only"])
def test_a_slice_that_cannot_hold_the_result_is_refused_although_its_plan_is_cached(comm, problem):
    hpcdl.allreduce(np.ones((3, 4)), comm)
    strides = (8, 8) if problem == "share memory" else (64, 8)
    x = np.lib.stride_tricks.as_strided(np.ones(24), (3, 4), strides, writeable=problem != "read-only")
    with pytest.raises(hpcdl.UnsupportedArrayError, match=problem):
        hpcdl.allreduce(x, comm)


def test_an_out_of_another_shape_gets_the_elements_in_c_order(comm):
    values = np.arange(6.0).reshape(2, 3)
    for _ in range(2):
        out = hpcdl.allreduce(np.asfortranarray(values), comm, out=np.empty((3, 2), order="F"))
        assert out.tolist() == (2 * values).reshape(3, 2).tolist()


def test_a_plan_packs_at_each_run_where_orders_differ(comm):
    values = np.arange(6.0).reshape(2, 3)
    x = np.array(values, order="CF"[comm.rank])
    with hpcdl.plan_allreduce(x, comm) as plan:
        for factor in (1, 5):
            x[...] = factor * values
            assert plan().tolist() == (2 * factor * values).tolist()


def test_a_lazy_conjugate_in_fortran_order_is_summed_as_it_reads(comm):
    values = torch.arange(6.0).view(2, 3) * 1j
    assert torch.equal(hpcdl.allreduce(values.clone().mH, comm), 2 * values.mH)


@pytest.mark.ranks(3)
def test_a_named_algorithms_bits_do_not_depend_on_the_order(comm):
    values = np.random.default_rng(comm.rank).normal(size=(9, 11))
    in_c_order = hpcdl.allreduce(values.copy(), comm, algorithm="ring")
    assert np.array_equal(hpcdl.allreduce(np.asfortranarray(values), comm, algorithm="ring"), in_c_order)
