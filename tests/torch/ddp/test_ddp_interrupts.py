"""A rank that catches an interrupt of its reduction, and carries on, leaves no other rank waiting."""

import re
import threading

import pytest
from conditions import until
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.comm.backoff import Backoff  # noqa: E402
from hpcdl.compress import Compression, TopK  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, broadcast_parameters  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def trainer(route, comm):
    """Return a function that takes a step, and the reducer."""
    model = nn.Sequential(nn.Linear(600, 600), nn.Linear(600, 600))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if route == "optimizer":
        broadcast_parameters(model.state_dict(), comm=comm)
        reducer = DistributedOptimizer(optimizer, comm=comm)._synchronizer.reducer
    else:
        options = {
            "overlap": {"overlap": True, "bucket_cap_mb": 1},
            "half": {"wire_dtype": torch.bfloat16, "overlap": False},
            "same_result": {"same_result": True},
        }
        model = DistributedDataParallel(model, comm, **options.get(route, {"overlap": False}))
        reducer = model.reducer
    if route == "compression":
        Compression(model, TopK(0.1), exchange="by_node")

    def step():
        optimizer.zero_grad()
        model(torch.ones(1, 600)).sum().backward()
        optimizer.step()

    return step, reducer


def then(first, second):
    return lambda *arguments: (first(*arguments), second())[0]


@pytest.mark.parametrize("place", ["waiting", "between"])
@pytest.mark.parametrize("route", ["wrapper", "overlap", "half", "compression", "same_result", "optimizer"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["wrapper-waiting", "half-between"])
def test_the_peer_of_an_interrupted_rank_raises(comm, monkeypatch, route, place):
    def press(*_, **__):
        if threading.current_thread() is threading.main_thread():
            monkeypatch.undo()
            raise KeyboardInterrupt

    with on_nodes(comm, "2" if route == "wrapper" else "1+1") as nodes:
        step, reducer = trainer(route, nodes)
        step()
        step()
        until(comm.Ibarrier().Test)  # the report of an interrupt would fail a rank that is still in that step
        if comm.rank == 0:
            if place == "waiting":
                monkeypatch.setattr(Backoff, "pause", press)
            else:
                monkeypatch.setattr(reducer, "exchange_status", then(reducer.exchange_status, press))
            with pytest.raises(KeyboardInterrupt):
                step()
        if place == "waiting":
            until(comm.Ibarrier().Test)
        if comm.rank == 1:
            with pytest.raises(hpcdl.HpcdlError) as raised:
                _ = step(), step()  # the first completes if rank 0 had sent all its buckets
            # If the progress thread has got the error, the next call quotes it.
            assert re.search(r"RankEndedError\(.rank 0 .* was interrupted", repr(raised.value))
        until(comm.Ibarrier().Test)
        with pytest.raises(hpcdl.HpcdlError, match="interrupted"):
            step()
        assert hpcdl.allreduce(torch.ones(1), nodes) == 2  # the program's own communicator is not affected


@pytest.mark.ranks(1)
def test_a_single_rank_trains_on_after_an_interrupt(comm, monkeypatch):
    def press(*_):
        monkeypatch.undo()
        raise KeyboardInterrupt

    step, reducer = trainer("wrapper", comm)
    monkeypatch.setattr(reducer, "exchange_status", then(reducer.exchange_status, press))
    with pytest.raises(KeyboardInterrupt):
        step()
    step()
    assert dict(reducer.named_parameters())["1.bias"].grad.eq(1).all()
