"""Every way into a collective proves a user's function at the length of the call."""

import numpy as np
import own_algorithms as own
import pytest

import hpcdl
from hpcdl.collectives import COLLECTIVES, OrderError, ScheduleError, custom_proof
from hpcdl.runtime.compile.relay import Relayed

pytestmark = pytest.mark.ranks(3)


def called(form, collective, x, comm, **options):
    if collective == "allgather":
        options["out"] = x
    if form == "plan_":
        with getattr(hpcdl, f"plan_{collective}")(x, comm, **options) as plan:
            plan()
    elif form == "i":
        getattr(hpcdl, f"i{collective}")(x, comm, **options).wait()
    else:
        getattr(hpcdl, collective)(x, comm, **options)
    return x


@pytest.mark.parametrize("form", ["", "i", "plan_"])
def test_a_missing_chunk_is_refused_in_every_collective(comm, form):
    for collective in COLLECTIVES:
        x = np.arange(999.0) + comm.rank
        with pytest.raises(ScheduleError, match="999 elements"):
            called(form, collective, x, comm, algorithm=own.one_chunk_short)
        assert (x == np.arange(999) + comm.rank).all()
    assert (called(form, "allreduce", np.ones(999), comm, algorithm=own.by_count) == 3).all()


def test_a_function_is_proved_anew_at_each_length(comm):
    assert (hpcdl.allreduce(np.ones(65536, "f"), comm, algorithm=own.forgets_the_rest) == 3).all()
    with pytest.raises(ScheduleError, match="lacks the ranks"):
        hpcdl.allreduce(np.ones(65537, "f"), comm, algorithm=own.forgets_the_rest)


def test_a_length_that_fails_on_one_rank_alone_is_an_error_on_all(comm):
    with pytest.raises(ValueError, match="lacks the ranks"):
        hpcdl.allreduce(np.ones(999 if comm.rank else 9), comm, algorithm=own.one_chunk_short)
    assert (hpcdl.allreduce(np.ones(9), comm) == 3).all()


def test_uneven_blocks_and_records_are_proved_as_they_travel(comm):
    with pytest.raises(ScheduleError):
        hpcdl.reduce_scatter(np.ones(20), comm, counts=[1, 2, 17], algorithm=own.one_chunk_short)
    assert (hpcdl.reduce_scatter(np.ones(20), comm, counts=[1, 2, 17], algorithm=own.by_count) == 3).all()
    with pytest.raises(ScheduleError, match="of 48 elements"):  # they travel as bytes
        hpcdl.broadcast(np.zeros(3, "i8,f8"), comm, algorithm=own.one_chunk_short)


def test_sums_that_travel_in_16_bits_are_proved(comm):
    for collective in (hpcdl.allreduce, hpcdl.reduce_scatter):
        with pytest.raises(ScheduleError):
            collective(np.ones(999, "float16"), comm, algorithm=Relayed(own.one_chunk_short))
    with pytest.raises(OrderError):
        hpcdl.allreduce(np.ones(9, "float16"), comm, algorithm=Relayed(own.trivance))
    gathered = called("", "allgather", np.full(999, comm.rank, "uint8"), comm, algorithm=Relayed(own.trivance))
    assert (gathered == np.repeat([0, 1, 2], 333)).all()


@pytest.mark.parametrize("form", ["", "i", "plan_"])
def test_different_orders_serve_integers_only(comm, form):
    for dtype, op, result in (("int64", "sum", 6), ("int8", "prod", 6), ("int32", "max", 3), ("uint8", "min", 1)):
        x = np.full(5, comm.rank + 1, dtype)
        assert (called(form, "allreduce", x, comm, op=op, algorithm=own.trivance) == result).all()
    rounding = ("float32", "sum"), ("float16", "mean"), ("float64", "prod"), ("complex64", "sum")
    for dtype, op in (*rounding, ("float32", "max"), ("float16", "min")):
        with pytest.raises(OrderError):
            called(form, "allreduce", np.ones(5, dtype), comm, op=op, algorithm=own.trivance)


@pytest.mark.parametrize("form", ["", "i", "plan_"])
def test_a_mistake_in_one_ranks_share_of_a_large_proof_is_an_error_on_all(comm, form, monkeypatch):
    monkeypatch.setattr(custom_proof, "FEW_RANKS", 1)
    monkeypatch.setattr(custom_proof, "MOST_RANKS", 1)
    for _ in range(2):  # the second time, the other ranks have the call compiled
        x = np.ones(65539, "f")
        with pytest.raises(ValueError, match=r"lacks the ranks .*only the rounds that touch"):
            called(form, "allreduce", x, comm, algorithm=own.forgets_the_rest)
        assert (x == 1).all()
    assert (called(form, "allreduce", np.ones(1001), comm, algorithm=own.by_count) == 3).all()
