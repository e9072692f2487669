"""HPCDL_CHECK=0: short calls over messages go without the comparison, and give the same results."""

import numpy as np
import pytest
from pretended import on_nodes

import hpcdl
from hpcdl import settings

pytestmark = pytest.mark.ranks(2, 3)


@pytest.fixture(params=["apart", "two together"])
def hosts(comm, monkeypatch, request):
    monkeypatch.setattr(settings, "CHECK", False)
    sizes = [2, 1] if request.param == "two together" and comm.size == 3 else [1] * comm.size
    with on_nodes(comm, "+".join(map(str, sizes))) as hosts:
        yield hosts


def test_a_short_call_waits_for_no_comparison(hosts):
    """The root of a broadcast finishes before the others begin; with the comparison it could not."""
    hpcdl.barrier(hosts)
    x = np.full(4, hosts.rank + 7.0)
    if hosts.rank:
        hosts.recv(source=0)
    hpcdl.broadcast(x, comm=hosts, algorithm="tree")
    for rank in range(1, hosts.size) if hosts.rank == 0 else ():
        hosts.send(None, rank)
    assert (x == 7).all()


@pytest.mark.parametrize("algorithm", ["auto", "ring", "by_node", "native"])
@pytest.mark.thorough(but=["np2", "apart", "auto"])
def test_results_are_those_of_mpi(hosts, algorithm):
    lengths = np.random.default_rng(0).choice([0, 1, 5, 2048, 2049, 9000], 12)
    for at, n in enumerate(lengths):
        x = hpcdl.empty(n, "float64", hosts) if at % 3 == 0 else np.empty(n)
        x[:] = np.arange(n) * (hosts.rank + 1)
        y, right = x.copy(), hosts.allreduce(x.copy())
        work = hpcdl.iallreduce(y, hosts, algorithm=algorithm)
        assert (hpcdl.allreduce(x, hosts, algorithm=algorithm) == right).all()
        work.wait()
        assert (y == right).all()


def test_plans_and_long_calls_are_still_compared(hosts):
    with pytest.raises(hpcdl.MismatchError):
        hpcdl.plan_allreduce(np.ones(1 + hosts.rank), hosts)
    with pytest.raises(hpcdl.MismatchError):
        hpcdl.allreduce(np.ones(9000 + hosts.rank), hosts)


def test_elements_are_matched_by_index_although_orders_are_not_compared(hosts):
    values = np.arange(6).reshape(2, 3)
    x = np.array(values, order="CF"[hosts.rank % 2])
    assert hpcdl.allreduce(x, hosts, algorithm="ring").tolist() == (hosts.size * values).tolist()
