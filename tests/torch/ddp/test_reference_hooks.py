"""The reference hooks train as one process does, and give the wrapper's weights bit for bit."""

from pathlib import Path

import pytest
from mpi4py import MPI

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

import reference_hooks  # noqa: E402

from hpcdl.torch.ddp import reference  # noqa: E402


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["auto", "stream"])
def test_sums_in_rank_order_have_the_wrappers_bits(comm, algorithm):
    reference_hooks.check(comm, "cpu", algorithm)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("algorithm", ["ring", "binary_blocks"])
def test_a_schedule_has_the_bits_of_a_wrapper_with_a_bucket_for_each_parameter(comm, algorithm):
    reference_hooks.check(comm, "cpu", algorithm, bucket_cap_mb=0)


@pytest.mark.ranks(2)
def test_ranks_that_reach_other_parameters_get_an_error(comm):
    layers = torch.nn.ModuleList([torch.nn.Linear(2, width, bias=False) for width in (1, 2)])
    wait = reference.average_gradients(layers, comm)
    layers[comm.rank](torch.ones(2)).sum().backward()
    with pytest.raises(hpcdl.MismatchError):
        wait()


@pytest.mark.ranks(2)
def test_each_all_reduce_is_waited_for_once(comm, monkeypatch):
    model = torch.nn.Linear(2, 1)
    wait = reference.average_gradients(model, comm)
    counts, waitall = [], hpcdl.waitall
    monkeypatch.setattr(hpcdl, "waitall", lambda works: counts.append(len(works)) or waitall(works))
    for _ in range(2):
        model(torch.ones(2)).backward()
        wait()
    assert counts == [2, 2]


def test_it_fits_on_a_screen():
    assert len(Path(reference.__file__).read_text().splitlines()) <= 60


@pytest.mark.ranks(2)
def test_only_the_given_communicator_shares_its_weights(comm):
    model = torch.nn.Linear(2, 1)
    torch.nn.init.constant_(model.weight, comm.rank)
    reference.average_gradients(model, MPI.COMM_SELF)
    assert (model.weight == comm.rank).all()
