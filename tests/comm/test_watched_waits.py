"""A rank that keeps the others waiting in one of hpcdl's blocking mpi4py calls is reported."""

import time
from functools import partial

import pytest
from limits import HANG_S

import hpcdl
from hpcdl.comm.channel import channel
from hpcdl.comm.errors import require_equal
from hpcdl.comm.waits import watched
from hpcdl.diagnostics import peers

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough]


def keep_first(report, text):
    """The file appears only once it is complete, and no report on a later wait replaces it."""
    if not report.exists():
        (draft := report.with_suffix(".draft")).write_text(text)
        draft.rename(report)


def save(comm, folder):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.torch import save_checkpoint

    return lambda: save_checkpoint(folder / "saved", model=torch.nn.Identity(), comm=comm)


def agreement(comm, folder):
    hpcdl.barrier(comm)
    return lambda: require_equal(comm, "value", 1)


def derived(comm, folder):
    return channel(comm).other("tested").Barrier


def without_channel(comm, folder):
    return lambda: watched(comm).allgather(1)


def bench(comm, folder):
    from hpcdl.cli.bench.measure import Competitor, measure

    hpcdl.barrier(comm)
    return lambda: measure(comm, {"nothing": Competitor(lambda: None)}, 1, 1, 0)


def rest(comm, folder):
    from hpcdl.cli.collective_errors import rest

    hpcdl.barrier(comm)
    return lambda: rest(comm)


def start_up(comm, folder):
    from hpcdl.launch.options import Options
    from hpcdl.launch.torchrun.logs import attempt_folder

    hpcdl.barrier(comm)
    return lambda: attempt_folder(comm, [0, 1], Options())


@pytest.mark.parametrize(
    ("prepare", "words"),
    [
        (save, ["allgather in save_checkpoint", "rank 1", "has not entered it"]),
        (agreement, ["rank 1", "has not entered it"]),
        (derived, ["Barrier", "rank 1", "has not entered it"]),
        (without_channel, ["rank 0", "has waited", "allgather"]),
        (bench, ["in measure", "rank 1", "has not entered it"]),
        (rest, ["barrier in rest", "rank 1", "has not entered it"]),
        (start_up, ["allgather in attempt_folder", "rank 1", "has not entered it"]),
    ],
)
def test_a_stall_is_reported_and_the_call_completes(comm, folder, monkeypatch, prepare, words):
    call, report = prepare(comm, folder), folder / "report"
    if prepare is save:
        call()
    comm.Barrier()
    monkeypatch.setattr("hpcdl.settings.STALL_S", 0.1)
    monkeypatch.setattr("hpcdl.diagnostics.watch.TICK_S", 0.1)
    monkeypatch.setattr("hpcdl.diagnostics.watch.Watch._say", staticmethod(partial(keep_first, report)))
    end = time.monotonic() + HANG_S
    while comm.rank == 1 and not report.exists() and time.monotonic() < end:
        time.sleep(0.02)
    monkeypatch.undo() if comm.rank == 1 else None
    call()
    assert all(each in report.read_text() for each in words), report.read_text()


def test_a_worker_reports_the_server_that_keeps_it_waiting(comm, folder, monkeypatch):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit
    from hpcdl.train.config import ParameterServerConfig

    report = folder / "report"

    class Stuck(Callback):
        def on_setup(self, run):
            monkeypatch.setattr("hpcdl.settings.STALL_S", 0.3)
            monkeypatch.setattr("hpcdl.diagnostics.watch.TICK_S", 0.1)
            monkeypatch.setattr("hpcdl.diagnostics.watch.Watch._say", staticmethod(self.note))

        def note(self, text):
            if "for rank 0" in text and "on_step" in text:
                keep_first(report, text)
            elif "for rank 0" in text:  # it has not reached `on_step` yet, and a wait is reported only once
                for wait in peers.waits.copy():
                    wait.restart()

        def on_step(self, run, result):
            end = time.monotonic() + HANG_S
            while run.progress.step == 1 and not report.exists() and time.monotonic() < end:
                time.sleep(0.02)

    task = Task("line", lambda: torch.nn.Linear(2, 2), (torch.ones(8, 2), torch.zeros(8).long()), None)
    config = TrainConfig(recipe=Recipe(max_steps=3), batch_size=2, mode=ParameterServerConfig())
    assert fit(task, config, comm, callbacks=[Stuck()]).status == 0
    assert "rank 1" in report.read_text() and "a server" in report.read_text()


def test_a_watched_allgather_gives_what_mpi4py_gives(comm):
    for values in (None, None), (None, 0), ("", None), (False, []), (1, "b"):
        assert watched(comm).allgather(values[comm.rank]) == comm.allgather(values[comm.rank]) == [*values]
