"""A signal ends an evaluation within a batch or two, and the resumed run equals an unbroken one."""

import json
import os
import signal
import threading
import time

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from hpcdl.train import Task  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.layouts.sharded_model.shards import local  # noqa: E402
from hpcdl.train.loop import fit  # noqa: E402

pytestmark = pytest.mark.ranks(2)
MODES = {
    "ema": {"ema": 0.5},
    "sharded": {"shard": "model"},
    "pipeline": {"mode": "pipeline", "stages": 2},
    "local": {"mode": "local", "every": 4},
    "diloco": {"mode": "diloco", "every": 4},
    "federated": {"mode": "federated", "clients": 3, "fraction": 1.0},
    "server": {"mode": "parameter-server"},
}


class Watcher(Callback):
    """Records the events. In the evaluation of step `at`, its `forward` hook sends the signal on one rank."""

    def __init__(self, at=None, rank=0, stop_at=None):
        self.at, self.rank, self.stop_at = at, rank, stop_at
        self.events, self.run, self.passes = [], None, 0

    def forward(self, module, inputs):
        run = self.run
        if run and not module.training and run.progress.step == self.at and run.comm.rank == self.rank:
            self.passes += 1
            if self.passes == 2:
                os.kill(os.getpid(), signal.SIGTERM)

    def on_start(self, run):
        self.run = run

    def on_step(self, run, result):
        self.events.append(("step", run.progress.step, result.samples, result.sums["loss"]))
        if run.progress.step == self.stop_at:
            run.stop("the test")

    def on_evaluation(self, run, metrics):
        self.events.append(("evaluation", run.progress.step, metrics["test_loss"]))

    def on_epoch(self, run, figures):
        self.events.append(("epoch", figures.number, figures.loss, figures.get("test_loss"), figures.lr))


def train(comm, folder, watcher, *more, scheduler=None, **options):
    """Train 7 steps, 3 an epoch. The last of the 31 or more test batches has no sample for rank 1."""

    def make():
        model = nn.Sequential(nn.Linear(4, 6), nn.Dropout(0.2), nn.Linear(6, 3))
        model[0].register_forward_pre_hook(watcher.forward)
        return model

    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(85, 4, generator=generator), torch.randint(3, (85,), generator=generator)
    task = Task("points", make, (x[:24], y[:24]), (x[24:], y[24:]), scheduler=scheduler)
    options |= {"batch_size": 8, "eval_batch_size": 1, "device": "cpu", "max_steps": 7, "lr": 0.1}
    options |= {"output": folder / "model"} if "keep_best" in options else {}
    config = from_options(options | {"checkpoint": folder, "resume": True, "log_dir": folder})
    return fit(task, config, comm, callbacks=[watcher, *more], check=False)


def evaluations(comm, folder):
    comm.Barrier()
    records = map(json.loads, (folder / "log.jsonl").read_text().splitlines())
    return [(each["kind"], each["step"], each["test_loss"]) for each in records if "test_loss" in each]


def without_update_5(events):
    """A server's worker continues during evaluation 4. If it is fast, step 6's event also sums up update 5."""
    return [event[:2] if event[:2] == ("step", 6) else event for event in events if event[:2] != ("step", 5)]


def assert_resumes(comm, folder, signals, stop_at=None, compared=list, **options):
    whole = train(comm, folder / "whole", unbroken := Watcher(stop_at=stop_at), **options)
    events = []
    for at in signals:
        result = train(comm, folder / "broken", watcher := Watcher(at, stop_at=stop_at), **options)
        assert result.status == 75 and result.stopped_by.startswith("SIGTERM") and watcher.passes <= 8
        events += watcher.events
    resumed = train(comm, folder / "broken", watcher := Watcher(stop_at=stop_at), **options)
    assert resumed.status == 0 and resumed.stopped_by == whole.stopped_by
    assert compared(events + watcher.events) == compared(unbroken.events)
    assert evaluations(comm, folder / "broken") == evaluations(comm, folder / "whole")
    for one, other in zip(resumed.model.parameters(), whole.model.parameters(), strict=True):
        assert one.is_meta or local(one).equal(local(other))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="server")
def test_interrupted_evaluations_are_repeated_once(comm, folder, mode):
    """By steps, twice in a row; at an epoch's end; both at one step; and the last, inside an epoch."""
    signals = [3, 3, 6, 7] if mode == "federated" else [2, 2, 3, 6, 7]
    compared = without_update_5 if mode == "server" else list
    assert_resumes(comm, folder, signals, compared=compared, eval_every=2, **MODES[mode])


@pytest.mark.thorough
def test_early_stopping_a_plateau_and_the_best_model_count_each_evaluation_once(comm, folder):
    def scheduler(optimizer, *lengths):  # every evaluation but the first halves the rate
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.9)

    options = {"eval_every": 1, "early_stopping": 2, "keep_best": "max:test_loss", "scheduler": scheduler}
    assert_resumes(comm, folder, [1, 2, 3], **options)
    one, other = ((folder / name / "model/model.safetensors").read_bytes() for name in ("whole", "broken"))
    assert one == other


@pytest.mark.thorough
def test_a_run_that_a_callback_has_stopped_stays_stopped(comm, folder):
    assert_resumes(comm, folder, [4], stop_at=4)


@pytest.mark.thorough
def test_a_complete_evaluation_is_not_repeated_for_its_epoch(comm, folder):
    class Signal(Callback):
        def on_step(self, run, result):
            if run.progress.step == 2 and run.comm.rank == 1:  # the ranks know it a step later
                os.kill(os.getpid(), signal.SIGTERM)

    class Evaluate(Callback):
        def on_step(self, run, result):
            run.evaluate()

    train(comm, folder / "whole", unbroken := Watcher(), Evaluate())
    assert train(comm, folder / "broken", first := Watcher(), Evaluate(), Signal()).status == 75
    train(comm, folder / "broken", second := Watcher(), Evaluate())
    assert first.events[-1][:2] == ("evaluation", 3) and first.events + second.events == unbroken.events


@pytest.mark.thorough
@pytest.mark.ranks(3)
@pytest.mark.parametrize("rank", [1, 2], ids=["server", "worker"])
def test_a_signal_to_a_worker_or_a_further_server_alone_ends_the_last_evaluation(comm, folder, rank):
    """Rank 0 serves nobody then. It tells by a file when the signal is to come, and slows down."""

    class Slow(Watcher):
        def forward(self, module, inputs):
            if self.run and not module.training and self.run.progress.step == 7:
                (folder / "evaluating").touch()
                time.sleep(0.5)

    def signal_in_evaluation():
        while not (folder / "evaluating").exists():
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)

    options = {"mode": "parameter-server", "servers": 2}
    whole = train(comm, folder / "whole", unbroken := Watcher(), **options)
    if comm.rank == rank:
        threading.Thread(target=signal_in_evaluation, daemon=True).start()
    broken = train(comm, folder / "broken", first := Slow(), **options)
    assert broken.status == 75
    resumed = train(comm, folder / "broken", second := Watcher(), **options)
    # How many updates one step's event sums up depends on how far the worker is ahead of rank 0.
    before, after, expected = (
        [event for event in each.events if event[:2] == ("evaluation", 7)] for each in (first, second, unbroken)
    )
    assert not before and after == expected and (comm.rank or after)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["local", "diloco", "gossip", "elastic"])
@pytest.mark.exhaustive(only=["gossip", "elastic"])
def test_a_signal_does_not_wait_for_a_distant_averaging(comm, folder, mode):
    class Signal(Callback):
        def on_step(self, run, result):
            if run.progress.step == 3 and run.comm.rank == 1:
                os.kill(os.getpid(), signal.SIGTERM)

    x = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
    task = Task("points", lambda: nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 2)), (x, (x[:, 0] > 0).long()), None)

    def train(name, *callbacks):
        options = {"mode": mode, "every": 50, "batch_size": 4, "max_steps": 60, "device": "cpu"}
        return fit(
            task,
            from_options(options | {"checkpoint": folder / name, "resume": True}),
            comm,
            callbacks=callbacks,
            check=False,
        )

    assert train("broken", Signal(), watcher := Watcher()).status == 75 and watcher.run.progress.step == 32
    torch.testing.assert_close(train("broken").model.state_dict(), train("whole").model.state_dict(), rtol=0, atol=0)
