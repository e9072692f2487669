"""A rank that keeps the others waiting in one of hpcdl's blocking mpi4py calls is reported."""

import time

import pytest

import hpcdl
from hpcdl.ranks.channel import channel
from hpcdl.ranks.verdict import alike
from hpcdl.ranks.waits import watched

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough]


def save(comm, folder):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.torch import save_checkpoint

    return lambda: save_checkpoint(folder / "saved", model=torch.nn.Identity(), comm=comm)


def agreement(comm, folder):
    hpcdl.barrier(comm)
    return lambda: alike(comm, "value", 1)


def derived(comm, folder):
    return channel(comm).other("tested").Barrier


def without_channel(comm, folder):
    return lambda: watched(comm).allgather(1)


@pytest.mark.parametrize(
    ("prepare", "words"),
    [
        (save, ["allgather in save_checkpoint", "rank 1", "has not entered it"]),
        (agreement, ["rank 1", "has not entered it"]),
        (derived, ["Barrier", "rank 1", "has not entered it"]),
        (without_channel, ["rank 0", "has waited", "allgather"]),
    ],
)
def test_a_stall_is_reported_and_the_call_completes(comm, folder, monkeypatch, prepare, words):
    call, report = prepare(comm, folder), folder / "report"
    if prepare is save:
        call()
    comm.Barrier()
    monkeypatch.setattr("hpcdl.settings.STALL_S", 0.1)
    monkeypatch.setattr("hpcdl.watching.watch.TICK_S", 0.1)
    monkeypatch.setattr("hpcdl.watching.watch.Watch._say", staticmethod(report.write_text))
    end = time.monotonic() + 20
    while comm.rank == 1 and not report.exists() and time.monotonic() < end:
        time.sleep(0.02)
    monkeypatch.undo() if comm.rank == 1 else None
    call()
    assert all(each in report.read_text() for each in words), report.read_text()
