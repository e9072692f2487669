"""`fit` and its callbacks, against a plain torch loop and against runs that were not interrupted."""

import hashlib
import json
import math
import os
import random
import re
import signal
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from training import flat, same  # noqa: E402

from hpcdl.torch import CheckpointError, SyncBatchNorm  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.train import Recipe, Task  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import CustomConfig, SameResultConfig, SyncConfig, TrainConfig  # noqa: E402
from hpcdl.train.loop import Run, fit  # noqa: E402
from hpcdl.train.progress import StepResult  # noqa: E402
from hpcdl.train.ranks import consistency  # noqa: E402
from hpcdl.train.strategies.base import Strategy  # noqa: E402

pytestmark = pytest.mark.ranks(3)
SGD = {"optimizer": "sgd", "lr": 0.1}
MODES = {"sync": SyncConfig(), "overlap": SyncConfig(overlap="on", bucket_cap_mb=1e-4), "exact": SameResultConfig()}


def tokens(count=22, seed=0, dtype=torch.float64):
    """Sequences of 5 vectors with labels, of which a random number are padding; the first has no label."""
    generator = torch.Generator().manual_seed(seed)
    x, y = torch.randn(count, 5, 4, generator=generator, dtype=dtype), torch.randint(3, (count, 5), generator=generator)
    y[torch.arange(5) >= torch.randint(1, 6, (count, 1), generator=generator)] = -100
    y[0] = -100
    return x, y


def network(dropout=0.0, dtype=torch.float64):
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Dropout(dropout), nn.Linear(6, 3)).to(dtype)


def task(dropout=0.0, dtype=torch.float64, **more):
    return Task("tokens", lambda: network(dropout, dtype), tokens(dtype=dtype), tokens(9, 1, dtype), **more)


def config(recipe=None, **more):
    return TrainConfig(recipe=Recipe(**SGD | (recipe or {"epochs": 2})), **{"batch_size": 10, "device": "cpu", **more})


def plain_loop(epochs=2, clip=None):
    torch.manual_seed(0)
    model, (x, y) = network(), tokens()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for epoch in range(epochs):
        total = 0.0
        for batch in torch.from_numpy(np.random.default_rng([0, epoch]).permutation(len(x))).split(10):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x[batch]).flatten(0, 1), y[batch].flatten())
            loss.backward()
            if clip:
                nn.utils.clip_grad_norm_(model.parameters(), clip)
            optimizer.step()
            total += loss.item() * (y[batch] >= 0).sum().item()
    return flat(model), total / (y >= 0).sum().item()


class Events(Callback):
    def __init__(self):
        self.evaluated, self.logged, self.steps = [], [], 0

    def on_step(self, run, result):
        self.steps += 1

    def on_log(self, run, figures):
        self.logged.append(run.progress.step)

    def on_evaluation(self, run, metrics):
        self.evaluated.append((run.progress.step, flat(run.model).clone()))

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


class Signal(Callback):
    def __init__(self, step):
        self.step = step

    def on_step(self, run, result):
        if run.progress.step == self.step and run.comm.rank == run.comm.size - 1:
            os.kill(os.getpid(), signal.SIGUSR1)


def scripted(values):
    """A task whose metric `score` takes these values, one for each step; and the callback that tells it the step."""
    now = {}

    class Clock(Callback):
        def on_start(self, run):
            now["progress"] = run.progress

    return task(measure=lambda model, batch: {"score": values[now["progress"].step - 1]}), Clock()


def records(comm, folder):
    comm.Barrier()
    return [json.loads(line) for line in (folder / "log.jsonl").read_text().splitlines()]


# ---- the step --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("micro_batch", "clip"), [(None, None), (1, 0.1), (8, None)])
@pytest.mark.thorough(but="None-None-sync")
@pytest.mark.exhaustive(but=["None-None-sync", "None-None-overlap", "1-0.1-sync", "8-None-exact"])
def test_padded_labels_give_the_plain_loop(comm, mode, micro_batch, clip):
    result = fit(task(), config(mode=MODES[mode], micro_batch=micro_batch, clip_norm=clip), comm)
    weights, loss = plain_loop(clip=clip)
    tolerance = 1e-5 if mode == "exact" else 1e-12  # integer sums have the precision of float32
    assert result.status == 0 and result.history[-1].loss == pytest.approx(loss, rel=tolerance)
    torch.testing.assert_close(flat(result.model), weights, rtol=0, atol=tolerance)


@pytest.mark.thorough
def test_exact_sums_of_padded_labels_have_the_same_bits_on_any_ranks(comm):
    options = config(mode=SameResultConfig(), micro_batch=3)
    one, several = (fit(task(0.3, torch.float32), options, among) for among in (MPI.COMM_SELF, comm))
    assert one.lines[-1] == several.lines[-1] and one.lines[-1].startswith("sha256")


@pytest.mark.parametrize("mode", ["sync", "overlap"])
@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad:UserWarning")
def test_a_loss_may_use_attributes_submodules_and_reentrant_checkpoints(comm, mode):
    def loss(model, batch):
        assert isinstance(model, nn.Sequential)
        hidden = checkpoint(model[:3], batch[0].clone().requires_grad_(), use_reentrant=True)
        scores = checkpoint(model[3], hidden, use_reentrant=True)
        return nn.functional.cross_entropy(scores.flatten(0, 1), batch[1].flatten())

    result = fit(replace(task(loss=loss), test=None), config(mode=MODES[mode], micro_batch=2), comm)
    torch.testing.assert_close(flat(result.model), plain_loop()[0], rtol=0, atol=1e-12)


@pytest.mark.thorough
def test_an_idle_rank_changes_no_running_statistics(comm):
    x, y = tokens()
    normed = Task("normed", lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)).double(), (x[1:, 0], y[1:, 0]))
    options = config({"max_steps": 2}, micro_batch=10)
    one, several = (fit(normed, options, among).model for among in (MPI.COMM_SELF, comm))
    torch.testing.assert_close(several.state_dict(), one.state_dict())


@pytest.mark.thorough
def test_ranks_draw_different_random_numbers_also_after_a_resume_on_more(comm, folder):
    drawn = []

    def loss(model, batch):
        if torch.is_grad_enabled():
            drawn.append((torch.rand(()).item(), np.random.rand(), random.random()))
        return model(batch[0]).square().mean()

    def assert_all_differ():
        every = [number for each in comm.allgather(drawn) for numbers in each for number in numbers]
        assert len(set(every)) == len(every) > 0

    fit(task(loss=loss), config(), comm)
    assert_all_differ()
    drawn.clear()
    if comm.rank == 0:
        fit(task(loss=loss), config({"epochs": 1}, checkpoint=folder), MPI.COMM_SELF)
    comm.Barrier()
    fit(task(loss=loss), config(checkpoint=folder, resume=True), comm)
    assert_all_differ()


def test_a_tasks_optimiser_is_left_alone(comm):
    calls = []

    def counted(step):
        def wrapper(self):
            calls.append(1)
            return step(self)

        wrapper.__wrapped__ = step
        return wrapper

    class Own(torch.optim.SGD):
        step = counted(lambda self: None)

    own = task(optimizer=lambda parameters: Own(parameters, lr=0.1))
    run = Run(own, TrainConfig(recipe=Recipe(max_steps=2), device="cpu"), comm)
    run.fit()
    light(Own)(network().parameters(), lr=0.1).step()
    assert type(run.learner.optimizer) is Own and len(calls) == 3


# ---- stopping and resuming -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["sync", "exact"])
@pytest.mark.parametrize("step", [1, 2, 4])  # the signal is known a step later, so 2 stops at an epoch's last step
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sync")
def test_an_interrupted_run_resumes_to_the_same_bits(comm, folder, mode, step):
    options = config({"max_steps": 8, "schedule": "linear", "warmup_steps": 2}, mode=MODES[mode], eval_every=2)
    whole, events = fit(task(0.3), options, comm), Events()
    options = replace(options, checkpoint=folder, resume=True, log_dir=folder)
    first = fit(task(0.3), options, comm, callbacks=[Events(), Signal(step)], check=False)
    assert first.status == 75 and first.stopped_by.startswith("SIGUSR1")
    assert records(comm, folder)[-1]["kind"] == "stop"
    second = fit(task(0.3), options, comm, callbacks=[events])
    assert second.status == 0 and events.steps == 8 and flat(second.model).equal(flat(whole.model))
    for name in ("number", "lr", "loss", "test_loss"):
        assert [each[name] for each in second.history] == pytest.approx([each[name] for each in whole.history])


@pytest.mark.thorough
def test_a_run_that_ended_inside_an_epoch_can_be_extended(comm, folder):
    def run(steps):
        return fit(task(), config({"max_steps": steps}, checkpoint=folder, resume=True), comm)

    assert [len(run(steps).history) for steps in (4, 4, 5)] == [2, 2, 2]
    result, (weights, loss) = run(6), plain_loop()
    assert len(result.history) == 2 and result.history[-1].loss == pytest.approx(loss)
    torch.testing.assert_close(flat(result.model), weights)
    with pytest.raises(CheckpointError, match="holds checkpoints"):
        fit(task(), config(checkpoint=folder), comm)


@pytest.mark.thorough
def test_the_all_reduce_is_auto_and_a_resumed_run_keeps_its_own(comm, folder):
    ring = config(mode=SyncConfig(algorithm="ring"))
    assert "all-reduce auto," in Run(task(), config(), comm).strategy.summary
    fit(task(), replace(ring, recipe=Recipe(epochs=1, **SGD), checkpoint=folder), comm)
    run = Run(task(), config(checkpoint=folder, resume=True), comm)
    assert "all-reduce ring," in run.strategy.summary
    assert flat(run.fit().model).equal(flat(fit(task(), ring, comm).model))


@pytest.mark.thorough
def test_early_stopping_and_the_best_model_survive_a_resume(comm, folder):
    from safetensors.torch import load_file

    scores, events = [1, 3, math.nan, 3, 2, 9, 9, 9], Events()
    options = {"eval_every": 1, "keep_best": "score", "early_stopping": 3, "output": folder / "out"}
    for steps in (4, 8, 8):
        own, clock = scripted(scores)
        saving = config({"max_steps": steps}, checkpoint=folder / "saved", resume=True, **options)
        result = fit(own, saving, comm, callbacks=[clock, events])
    assert [step for step, _ in events.evaluated] == [1, 2, 3, 4, 5]
    assert result.status == 0 and "score 3 at step 2" in result.stopped_by
    best = network()
    best.load_state_dict(load_file(folder / "out" / "model.safetensors"))
    assert flat(best).equal(events.evaluated[1][1])


@pytest.mark.thorough
def test_what_cannot_be_watched_is_named(comm, folder):
    with pytest.raises(ValueError, match="--early-stopping requires a test set"):
        fit(replace(task(), test=None), config(early_stopping=1), comm)
    with pytest.raises(ValueError, match="needs the metric f1, but the task has only test_loss, accuracy"):
        fit(task(), config(keep_best="f1", output=folder), comm)
    # A metric that is lost on the way fails the run.
    fleeting = task(measure=lambda model, batch: {"f1": 0} if model[0].weight.grad is None else {"f2": 0})
    result = fit(fleeting, config(keep_best="f1", output=folder), comm, check=False)
    assert result.status == 1 and "needs the metric f1, but the task has only test_loss, f2" in result.problem
    assert (folder / "model.safetensors").exists()  # the work so far is not lost


@pytest.mark.thorough
def test_a_diverged_run_fails_and_writes_no_model(comm, folder):
    broken = task(loss=lambda model, batch: model(batch[0]).sum() * math.nan)
    result = fit(broken, config(output=folder / "out", checkpoint=folder / "saved"), comm, check=False)
    assert result.status == 1 and "diverged in epoch 1" in result.problem
    assert not [*folder.glob("*/*")]


@pytest.mark.parametrize("mode", ["sync", "exact"])
@pytest.mark.thorough
def test_a_run_that_diverges_inside_an_epoch_ends_there_and_keeps_its_good_checkpoint(comm, folder, mode):
    class Spoil(Callback):
        def on_step(self, run, result):
            if run.progress.step == 3:
                run.model[0].bias.data.fill_(math.nan)

    settings = config(mode=MODES[mode], batch_size=2, checkpoint=folder / "saved", checkpoint_every=2)
    run = Run(task(), settings, comm, callbacks=[Spoil()])
    assert "diverged in epoch 1" in run.fit(check=False).problem and run.progress.step == 4
    (saved,) = folder.glob("saved/checkpoint-*/model.pt")
    assert all(each.isfinite().all() for each in torch.load(saved)["model"].values())


def test_an_idle_rank_adds_nothing_to_synchronised_batch_norm(comm):
    x, y = torch.randn(6, 4, generator=torch.Generator().manual_seed(0)).double(), torch.arange(6) % 3

    def make(norm):
        return nn.Sequential(nn.Linear(4, 6), norm, nn.Tanh(), nn.Linear(6, 3)).double()

    settings = config({"epochs": 1}, batch_size=6, micro_batch=3)
    ours = fit(Task("norm", lambda: make(SyncBatchNorm(6, comm=comm)), (x, y), None), settings, comm).model
    torch.manual_seed(0)
    plain = make(nn.BatchNorm1d(6))
    nn.functional.cross_entropy(plain(x), y).backward()
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    torch.testing.assert_close(ours.state_dict(), plain.state_dict())


# ---- strategies and subclasses of one's own --------------------------------------------------------------------------


class Leaping(Strategy):
    """Reports 7 steps at a time."""

    def step(self, batch):
        sums = {"loss": 1.0, "counted": 1.0, "seen": 1.0, "seconds": 1.0}
        return StepResult(batch.samples, sums, steps=7, ends_epoch=batch.ends_epoch)

    def outcome(self):
        return {"leaps": 5.0}


@pytest.mark.thorough
def test_intervals_are_due_when_crossed_and_the_log_gets_its_end(comm, folder):
    events, every = Events(), {"log_every": 10, "eval_every": 25, "checkpoint_every": 10}
    options = config({"max_steps": 35}, mode=CustomConfig(Leaping), log_dir=folder, checkpoint=folder, **every)
    assert fit(task(), options, comm, callbacks=[events]).status == 0
    assert events.logged == [14, 21, 35] and [step for step, _ in events.evaluated] == [21, 28, 35]
    assert [(each["kind"], each["step"]) for each in records(comm, folder)] == [
        *[("start", 0), ("train", 14), ("train", 21), ("epoch", 21)],
        *[("eval", 28), ("train", 35), ("epoch", 35), ("end", 35)],
    ]
    assert max(folder.glob("checkpoint-*")).name == "checkpoint-000003"  # at 14, 21 and 35


@pytest.mark.thorough
def test_the_strategy_and_the_callback_of_the_manual_resume_and_export(comm, folder):
    from safetensors.torch import load_file

    page = (Path(__file__).parents[2] / "docs/trainer/from-python.md").read_text()
    names = {
        "torch": torch,
        "Callback": Callback,
        "fit": lambda *_, **__: None,
        "task": None,
        "TrainConfig": TrainConfig,
    }
    for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL)[1:]:
        exec(block, names)
    own, steps = {"mode": CustomConfig(names["Averaged"]), "resume": True, "checkpoint": folder / "saved"}, Events()
    for epochs in (1, 2):
        fit(task(), config({"epochs": epochs}, output=folder / "out", **own), comm)
    fit(task(), config(eval_every=1), comm, callbacks=[steps])
    torch.manual_seed(0)
    average, exported = flat(network()), network()
    for _, weights in steps.evaluated:
        average = 0.9 * average + 0.1 * weights
    exported.load_state_dict(load_file(folder / "out" / "model.safetensors"))
    torch.testing.assert_close(flat(exported), average)
    stopped = fit(task(), config(eval_every=1), comm, callbacks=[names["StopAbove"](0.0)])
    assert (stopped.status, stopped.stopped_by, len(stopped.history)) == (0, "accurate enough", 1)


# ---- comparing ranks' models -----------------------------------------------------------------------------------------


def test_models_are_compared_and_hashed_in_chunks(comm, monkeypatch):
    monkeypatch.setattr(consistency, "CHUNK", 8)
    torch.manual_seed(0)
    shapes = [(), (0,), (3,), (1, 30), (7, 5), (2, 3, 9)]
    model = nn.ParameterList([torch.randn(shape).permute([*range(len(shape))][::-1]) for shape in shapes])
    whole = hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model))
    assert consistency.hash_line(model) == f"sha256 of the model: {whole.hexdigest()}"
    lengths = []
    assert consistency.max_difference(model, lambda x: lengths.append(len(x))) == 0
    assert sum(lengths) == 2 * len(flat(model)) and max(lengths) < 4 * 8
    model[-1].data[-1, -1, -1] = comm.rank
    assert consistency.spread(model, comm) == comm.size - 1 and same(comm, lengths)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_the_end_of_a_run_and_a_resume_allocate_far_less_than_the_model(comm, folder):
    class Largest(TorchDispatchMode):
        elements = 0

        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            made = function(*arguments, **options or {})
            is_new = not function.is_view and not any(made is each for each in arguments)
            if is_new and isinstance(made, torch.Tensor) and not made.is_meta:
                self.elements = max(self.elements, made.numel())
            return made

    def make():
        return nn.Sequential(nn.Embedding.from_pretrained(torch.ones(1 << 16, 64)), nn.Linear(64, 1))

    frozen = Task("frozen", make, torch.arange(8), loss=lambda model, batch: model(batch).square().mean())
    for mode in ("sync", "exact"):
        run = Run(frozen, config({"epochs": 1}, mode=MODES[mode], checkpoint=folder / mode), comm)
        run.fit()
        with Largest() as largest:
            run.strategy.report(1.0)
            run.resume(folder / mode)
        assert 0 < largest.elements <= 1 << 20


@pytest.mark.parametrize("keep", [1, 3])
@pytest.mark.thorough
def test_only_the_newest_checkpoints_are_kept(comm, folder, keep):
    fit(task(), config({"max_steps": 5}, checkpoint=folder, checkpoint_every=1, keep_checkpoints=keep), comm)
    comm.Barrier()
    assert len([*folder.glob("checkpoint-*")]) == keep
    assert Run(task(), config({"max_steps": 5}, checkpoint=folder, resume=True), comm).progress.step == 5
