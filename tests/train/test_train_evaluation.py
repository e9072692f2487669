"""The evaluation is tried before the first step, and only a run that succeeds replaces a model."""

import logging
import math
from contextlib import nullcontext
from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

from shard_tasks import Stop  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils.rnn import pad_sequence  # noqa: E402
from torch.utils.data import DataLoader, IterableDataset  # noqa: E402

from hpcdl.train import Callback, Recipe, Strategy, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train import config as modes  # noqa: E402
from hpcdl.train.loop import Run  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore")]
X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()
CANDIDATE = "hpcdl-candidate"


def network():
    return nn.Sequential(nn.Linear(4, 5), nn.Dropout(0.2), nn.Linear(5, 2))


def task(**more):
    return Task(**{"name": "signs", "make": network, "train": (X[:24], Y[:24]), "test": (X[24:], Y[24:]), **more})


def config(epochs=2, lr=0.05, **options):
    return TrainConfig(recipe=Recipe(epochs=epochs, lr=lr), **{"batch_size": 8, "device": "cpu", **options})


def saved(comm, folder):
    comm.Barrier()
    values = torch.cat([each.flatten() for _, each in sorted(load_file(folder / "model.safetensors").items())])
    comm.Barrier()
    return values


def values_of(model):
    return torch.cat([each.flatten() for _, each in sorted(model.state_dict().items())])


class Fail(Stop):
    def on_step(self, run, result):
        if run.progress.crossed(self.step):
            run.fail("the test")


class Raise(Stop):
    def on_step(self, run, result):
        if run.progress.step == self.step:
            raise KeyError("the test")


# ---- the trial -------------------------------------------------------------------------------------------------------


def plateau(optimizer, *_):
    return {"scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), "monitor": "val_loss"}


MISTAKES = [
    ({}, {"keep_best": "eval_loss"}, "--keep-best needs the metric eval_loss, .* did you mean test_loss"),
    ({"measure": lambda model, batch: {}}, {"target_accuracy": 0.5}, "--target-accuracy needs the metric accuracy"),
    ({"scheduler": plateau}, {}, "ReduceLROnPlateau needs the metric val_loss"),
    ({"measure": lambda model, batch: {"rows": model(batch[0])}}, {}, r"Error in measure\(\)"),
    ({"predict": lambda model, batch: batch[2], "metrics": len}, {}, r"IndexError in predict\(\)"),
    (
        {"metrics": lambda scores, labels: {"f1": (scores.T @ scores == labels).sum()}},
        {"eval_batch_size": 3},
        "in metrics",
    ),
    ({"metrics": lambda scores, labels: 0.5}, {}, r"metrics\(\) must return a dict"),
]


@pytest.mark.parametrize(
    "mode",
    [
        modes.SyncConfig(),
        pytest.param(modes.SyncConfig(shard="model"), marks=pytest.mark.thorough),
        pytest.param(modes.PipelineConfig(), marks=pytest.mark.thorough),
        pytest.param(modes.ParameterServerConfig(), marks=pytest.mark.thorough),
        pytest.param(modes.FederatedConfig(clients=2), marks=pytest.mark.thorough),
    ],
    ids=lambda mode: mode.name,
)
@pytest.mark.usefixtures("world")
@pytest.mark.thorough
@pytest.mark.exhaustive(only="sync1")
def test_a_wrong_name_or_shape_is_refused_before_the_first_step(comm, folder, mode):
    for functions, options, words in MISTAKES:
        run = Run(task(**functions), config(mode=mode, output=folder, **options), comm)
        with pytest.raises(ValueError, match=words):
            run.fit()
        assert run.progress.step == 0 and not [*folder.glob("*.safetensors")]


def test_an_error_on_one_rank_is_raised_on_all(comm):
    with pytest.raises(ValueError, match="KeyError in measure"):
        fit(task(measure=lambda model, batch: [{}, {}][comm.rank] if comm.rank == 0 else {}["x"]), config(), comm)


def test_the_command_refuses_a_wrong_name_in_one_line(comm, folder, command):
    if comm.rank == 0:
        (folder / "task.py").write_text(
            "import torch\ndef model(): return torch.nn.Linear(4, 2)\n"
            "def data(): return [(torch.ones(8, 4), torch.arange(8) % 2)] * 2\n"
        )
    comm.Barrier()
    done = command("train", f"{folder}/task.py", "--keep-best", "acuracy", "--output", f"{folder}/out")
    assert done.returncode == 2 and "did you mean accuracy?" in done.stderr and len(done.stderr.splitlines()) == 1


@pytest.mark.thorough
def test_metrics_that_need_more_samples_or_a_trained_model_are_not_refused(comm, folder):
    order = Y[24:].argsort()

    def needs_both_classes(scores, labels):
        if labels.unique().numel() < 2:
            raise ValueError("only one class is present")
        return {"count": labels.bincount()}

    by_class = task(test=(X[24:][order], Y[24:][order]), metrics=needs_both_classes)
    assert fit(by_class, config(1, eval_batch_size=2, keep_best="count_1", output=folder), comm).status == 0
    untrained = task(measure=lambda model, batch: {"precision": 1 / (model[0].weight.grad is not None)})
    assert fit(untrained, config(1), comm).history[-1].precision == 1


class Merging(nn.Linear):
    """Adds to its weight in evaluation mode, as LoRA layers do, and has a generator and a counter of its own."""

    def __init__(self):
        super().__init__(4, 2)
        self.noise, self.is_merged = torch.Generator().manual_seed(0), False
        self.register_buffer("calls", torch.zeros(()))

    def train(self, mode=True):
        if mode == self.is_merged:
            self.weight.data += -100 if mode else 100
        self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        self.calls += 1
        return super().forward(x) + torch.rand(2) + self.calls.clone() * torch.tensor([0, 0.01])


class Resumable(IterableDataset):
    """A stream that continues where it was left."""

    def __init__(self):
        self.place = {"next": 24}

    def __iter__(self):
        while (at := self.place["next"]) < len(X):
            self.place["next"] += 1
            yield X[at], Y[at]
        self.place["next"] = 24

    def state_dict(self):
        return dict(self.place)

    def load_state_dict(self, state):
        self.place = dict(state)


@pytest.mark.parametrize("make", [Merging, lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout())])
@pytest.mark.thorough
def test_the_trial_changes_no_bit_of_the_run(comm, monkeypatch, make):
    def measure(model, batch):
        model.eval()
        return {"noise": torch.rand((), generator=getattr(model, "noise", None)), "sum": (batch[0].sum(), 1)}

    def trained():
        result = fit(task(make=make, test=Resumable(), measure=measure), config(), comm)
        return values_of(result.model).tolist(), [(each.test_loss, each.noise, each.sum) for each in result.history]

    tried = trained()
    monkeypatch.setattr("hpcdl.train.loop.check_evaluation", lambda run: None)
    assert tried == trained()


def test_the_trial_leaves_lazy_layers_to_the_first_step(comm):
    class Alone(Strategy):
        def make_optimizer(self, module):
            return torch.optim.SGD(module.parameters())

    lazy = task(make=lambda: nn.Sequential(nn.LazyLinear(2), nn.LazyBatchNorm1d()))
    run = Run(lazy, config(mode=modes.CustomConfig(Alone), target_accuracy=0.5), comm)
    run.check()
    assert all(each.has_uninitialized_params() for each in run.model)


def test_sequences_that_are_padded_by_batch_give_the_metric_of_the_whole_set(comm):
    texts = [torch.randint(5, (1 + n % 7,), generator=torch.Generator().manual_seed(n)) for n in range(23)]
    samples = [(text, text.clamp(max=3)) for text in texts]

    def collate(batch):
        return pad_sequence([a for a, _ in batch], True), pad_sequence([b for _, b in batch], True, -100)

    def predict(model, batch):
        return model(batch[0]).argmax(-1), batch[1]

    def metrics(said, labels):
        return {"exact": ((said == labels) | (labels == -100)).all(1).float().mean(), "rows": len(said)}

    loader = DataLoader(samples, batch_size=4, collate_fn=collate)
    tags = Task("tags", lambda: nn.Embedding(5, 4), loader, loader, predict=predict, metrics=metrics)
    result = fit(tags, config(1, 0.2, batch_size=None), comm)
    expected = metrics(*predict(result.model, collate(samples)))
    assert 0 < expected["exact"] < 1 and (result.history[-1].exact, result.history[-1].rows) == (expected["exact"], 23)


# ---- the output ------------------------------------------------------------------------------------------------------


def failing_save(directory):
    raise OSError("no tokenizer")


@pytest.mark.parametrize(
    ("functions", "options", "callbacks"),
    [
        ({}, {"keep_best": "loss"}, [Fail(5)]),
        ({}, {}, [Fail(5)]),
        ({"measure": lambda model, batch: {"accuracy": 0.1}}, {"target_accuracy": 0.5}, []),
        ({"save": failing_save}, {}, []),
        ({}, {"keep_best": "loss", "mode": modes.ParameterServerConfig()}, [Fail(5)]),
    ],
    ids=["best", "last", "target", "save", "server"],
)
@pytest.mark.thorough
def test_a_failed_run_replaces_nothing_and_its_model_is_kept_aside(comm, folder, functions, options, callbacks):
    good = values_of(fit(task(), config(1, output=folder), comm).model)
    failed = fit(task(**functions), config(seed=1, output=folder, **options), comm, callbacks=callbacks, check=False)
    assert failed.status == 1
    assert saved(comm, folder).equal(good) and not saved(comm, folder / CANDIDATE).equal(good)
    better = values_of(fit(task(), config(1, seed=2, output=folder), comm).model)
    assert saved(comm, folder).equal(better) and [each.name for each in folder.glob("[!.]*")] == ["model.safetensors"]


def files_of(comm, folder):
    comm.Barrier()
    files = {str(each.relative_to(folder)): each.is_file() and each.read_bytes() for each in folder.rglob("*")}
    comm.Barrier()
    return files


@pytest.mark.parametrize(
    ("how", "options"),
    [
        ("result", {}),
        ("rank 1", {"keep_best": "loss"}),
        ("run", {}),
        ("raise", {"keep_best": "loss"}),
        ("result", {"mode": modes.ParameterServerConfig()}),
    ],
)
@pytest.mark.thorough
def test_a_callback_reads_the_new_output_at_the_end_and_its_failure_brings_the_earlier_back(comm, folder, how, options):
    out, seen = folder / "out", []

    def save(directory):
        (directory / "notes").mkdir()
        for name in ("notes/new.txt", "tokens.txt"):
            (directory / name).write_text("of the second run")

    class Gate(Callback):
        def on_end(self, run, result):
            if run.is_main:
                seen.extend([load_file(out / "model.safetensors"), sorted(each.name for each in out.iterdir())])
            if how == "raise":
                raise KeyError("rejected")
            if how != "rank 1" or comm.rank == 1:
                (run if how == "run" else result).fail("rejected")

    fit(task(save=lambda directory: (directory / "old.txt").write_text("old")), config(1, output=out), comm)
    for name in ("notes", "tokens.txt") * (comm.rank == 0):
        (out / name).write_text("the user's")
    before = files_of(comm, folder)
    with pytest.raises(KeyError) if how == "raise" else nullcontext():
        result = fit(task(save=save), config(seed=1, output=out, **options), comm, callbacks=[Gate()], check=False)
        assert (result.status, result.problem) == (1, "rejected") and CANDIDATE in result.lines[-1]
    assert {name: each for name, each in files_of(comm, folder).items() if CANDIDATE not in name} == before
    if comm.rank == 0:
        torch.testing.assert_close(seen[0], load_file(out / CANDIDATE / "model.safetensors"), rtol=0, atol=0)
        assert seen[1] == [
            ".hpcdl-output.json",
            ".hpcdl-training.json",
            "model.safetensors",
            "notes",
            "notes.bak",
            "tokens.txt",
            "tokens.txt.bak",
        ]
    fit(task(), config(1, seed=2, output=out), comm)  # the record is the earlier run's again
    names = {"", "/.hpcdl-output.json", "/.hpcdl-training.json", "/model.safetensors", "/notes", "/tokens.txt"}
    assert files_of(comm, folder).keys() == {f"out{name}" for name in names}


def scripted(name, values):
    now, models = {}, {}

    class Clock(Callback):
        def on_start(self, run):
            now["progress"] = run.progress

        def on_epoch(self, run, figures):
            models[figures.number] = values_of(run.model)

    return task(measure=lambda model, batch: {name: values[now["progress"].step // 3]}), Clock(), models


@pytest.mark.thorough
def test_the_best_model_of_a_run_that_crashed_is_put_in_place_when_it_resumes(comm, folder):
    out = folder / "out"
    good = values_of(fit(task(), config(1, seed=1, output=out), comm).model)
    scored, clock, models = scripted("score", [0, 5, 1, 2])
    settings = config(3, output=out, keep_best="score", checkpoint=folder / "saved", resume=True)
    with pytest.raises(KeyError):
        fit(scored, settings, comm, callbacks=[clock, Raise(8)])
    assert saved(comm, out).equal(good)
    assert fit(scored, settings, comm, callbacks=[clock]).status == 0 and saved(comm, out).equal(models[1])
    # The model that another run has left aside is not taken for this one's.
    assert fit(task(), config(output=out, keep_best="loss", seed=2), comm, callbacks=[Fail(5)], check=False).status == 1
    assert fit(scored, settings, comm, callbacks=[clock]).status == 0 and saved(comm, out).equal(models[1])


@pytest.mark.parametrize(("name", "word", "best"), [("fid", "lowest", 2), ("score", "highest", 3)])
@pytest.mark.thorough(but="fid-lowest-2")
def test_the_run_says_in_which_direction_it_takes_its_metric(comm, folder, monkeypatch, name, word, best):
    notes = []
    monkeypatch.setattr(logging.getLogger("hpcdl"), "info", lambda text, *values: notes.append(text % values))
    scored, clock, models = scripted(name, [0, 2, 1, 3])
    result = fit(scored, config(3, output=folder, keep_best=name), comm, callbacks=[clock])
    assert saved(comm, folder).equal(models[best]) and f"the {word} {name}" in result.lines[-1]
    assert any(f"looks for the {word} {name}: if" in note for note in comm.bcast(notes))


@pytest.mark.thorough
def test_a_resumed_run_keeps_its_direction_unless_another_is_named(comm, folder):
    scored, clock, models = scripted("fid", [0, 2, 3, 1, math.pi])
    settings = config(2, output=folder / "out", keep_best="max:fid", checkpoint=folder / "saved", resume=True)
    fit(scored, settings, comm, callbacks=[clock])  # as the releases took that name
    fit(scored, replace(settings, recipe=Recipe(epochs=3, lr=0.05), keep_best="fid"), comm, callbacks=[clock])
    assert saved(comm, folder / "out").equal(models[2])
    result = fit(
        scored, replace(settings, recipe=Recipe(epochs=4, lr=0.05), keep_best="min:fid"), comm, callbacks=[clock]
    )
    assert "the lowest fid" in result.lines[-1]
