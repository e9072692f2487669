"""A script cannot miss that `fit` has failed or was stopped, and an error that it catches hangs no rank."""

import os
import signal

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.train import Callback, Task, Trainer, TrainingError, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.ranks.failures import Failures  # noqa: E402

pytestmark = pytest.mark.ranks(2)

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
TASK = Task("rows", lambda: nn.Linear(4, 4), (X, X.argmax(1)), (X, X.argmax(1)), epochs=2)
MODES = ["sync", "local", "parameter-server"]


def config(**options):
    return from_options({"batch_size": 8, "device": "cpu", "optimizer": "sgd", "lr": 0.1, **options})


def on(event, action):
    return [type("Acting", (Callback,), {event: lambda self, run, *more: action(run, *more)})()]


def blocking(path):
    """Return callbacks that put a file in place of a folder, which stands for a full disk."""

    def block(run, result):
        if run.is_main and path.is_dir():
            path.rmdir()
            path.touch()

    return on("on_step", block)


@pytest.mark.thorough
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("cause", ["cannot save the model", "diverged", "below the target", "rejected"])
def test_a_failed_run_raises_on_all_ranks(comm, folder, mode, cause):
    options, callbacks = {
        "cannot save the model": ({"output": folder / "out"}, blocking(folder / "out")),
        "diverged": ({}, on("on_start", lambda run: run.model.bias.data.fill_(torch.nan))),
        "below the target": ({"target_accuracy": 1.0, "lr": 1e-9}, []),
        "rejected": ({}, on("on_end", lambda run, result: run.is_main and result.fail("rejected"))),
    }[cause]
    with pytest.raises(TrainingError, match=cause) as caught:
        fit(TASK, config(mode=mode, **options), comm, callbacks=callbacks)
    assert caught.value.result.status == 1 and caught.value.result.history


@pytest.mark.thorough
@pytest.mark.parametrize("mode", MODES)
def test_iterating_writes_the_output_and_raises_if_a_checkpoint_fails(comm, folder, mode):
    options = {"mode": config(mode=mode).mode, "device": "cpu"}
    assert len([*Trainer(TASK, comm, output=folder / "out", **options).train()]) == 2
    assert comm.rank or (folder / "out/model.safetensors").exists()
    trainer = Trainer(TASK, comm, checkpoint=folder / "saved", callbacks=blocking(folder / "saved"), **options)
    with pytest.raises(TrainingError, match="saved"):
        list(trainer.train())


def test_a_request_to_stop_ends_the_script_unless_it_asks_for_the_status(comm, folder):
    callbacks = on("on_step", lambda run, result: run.progress.step == 1 and os.kill(os.getpid(), signal.SIGUSR1))
    with pytest.raises(SystemExit, match="75"):
        fit(TASK, config(checkpoint=folder / "a"), comm, callbacks=callbacks)
    assert fit(TASK, config(checkpoint=folder / "b"), comm, callbacks=callbacks, check=False).status == 75


@pytest.mark.thorough
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("event", ["on_setup", "on_epoch", "on_end"])
def test_an_error_that_can_reach_all_ranks_does_and_the_next_run_is_sound(comm, mode, event):
    def prune(run, *more):
        if run.is_main or event == "on_epoch":
            raise LookupError("pruned")

    with pytest.raises(Exception, match="pruned"):
        fit(TASK, config(mode=mode), comm, callbacks=on(event, prune))
    assert len(fit(TASK, config(mode=mode), comm).history) == 2


def test_an_error_of_all_ranks_can_be_caught_although_one_is_slow_to_close_its_callbacks(comm, monkeypatch):
    """The ranks must have met by then, or the others lose patience while a tracker uploads."""
    events = []
    all_arrive = Failures._all_arrive
    monkeypatch.setattr(Failures, "_all_arrive", lambda *arguments: events.append("meet") or all_arrive(*arguments))
    callbacks = on("on_epoch", lambda run, figures: {}["pruned"]) + on("close", lambda error: events.append("close"))
    with pytest.raises(KeyError, match="pruned"):
        fit(TASK, config(), comm, callbacks=callbacks)
    assert events[-2:] == ["meet", "close"]
