"""What users of other trainers type works, or gets a hint."""

import logging
import sys

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.cli.train.argv import CommandLine  # noqa: E402
from hpcdl.cli.train.resolve import resolve  # noqa: E402
from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Recipe  # noqa: E402
from hpcdl.train.config.values import Words  # noqa: E402
from hpcdl.train.optim.optimizers import make_optimizer  # noqa: E402
from hpcdl.train.optim.schedulers import make_scheduler  # noqa: E402
from hpcdl.train.task.definition import read  # noqa: E402
from hpcdl.train.task.options import task_options  # noqa: E402

BASE = """
import torch
X, Y = torch.eye(3), torch.arange(3)
def model(): return torch.nn.Linear(3, 3)
def data(): return (X, Y), (X, Y)
"""


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])

    def written(more):
        (tmp_path / "task.py").write_text(BASE + more)
        return read(tmp_path / "task.py")

    return written


def request(functions=None, **flags):
    line = CommandLine("task.py", {name: Words(value.split()) for name, value in flags.items()})
    return resolve(line, task_options(functions or {}))


def test_the_flags_of_other_trainers_get_a_hint():
    for name, ours in (("learning_rate", "--lr"), ("bf16", "--precision bf16"), ("max_grad_norm", "--clip-norm")):
        with pytest.raises(ValueError, match=f"did you mean {ours}"):
            request(**{name: "1"})
    with pytest.raises(ValueError, match=r"did you mean --micro-batch\? It is the samples of one backward pass"):
        request(accumulate_grad_batches="4")


def test_choices_may_be_spelt_otherwise_also_if_the_task_has_such_an_argument():
    assert request(optimizer="AdamW", schedule="LINEAR").config.recipe == Recipe(optimizer="adamw", schedule="linear")
    found = request({"model": lambda optimizer="", min_lr=0.0: None}, optimizer="adamw", schedule="cosine", min_lr="1")
    assert not found.task_options and found.config.recipe == Recipe(optimizer="adamw", schedule="cosine", min_lr=1)
    assert "--task.optimizer" in " ".join(found.notes) and "--task.min-lr" in " ".join(found.notes)


@pytest.mark.parametrize(("schedule", "middle"), [("linear", 0.6), ("cosine", 0.6), ("polynomial", 0.4)])
@pytest.mark.thorough(but="linear-0.6")
def test_a_decay_ends_at_the_lowest_learning_rate(schedule, middle):
    recipe = Recipe(optimizer="sgd", lr=1.0, min_lr=0.2, schedule=schedule, max_steps=2)
    optimizer, rates = make_optimizer(recipe, torch.nn.Linear(1, 1), 1), []
    scheduler = make_scheduler(recipe, optimizer, None, recipe.growth(1))
    for _ in range(3):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    assert rates == pytest.approx([1, middle, 0.2])


def test_a_function_with_another_frameworks_name_gets_a_note_if_the_task_lacks_ours(task, monkeypatch):
    notes = []
    monkeypatch.setattr(logging.getLogger("hpcdl"), "info", lambda text, *values: notes.append(text % values))
    task("def loss_fn(a, b): pass\ndef compute_metrics(a): pass\ndef metrics(a, b): compute_metrics(0)")
    assert (
        len(notes) == 1
        and notes[0].startswith("hpcdl does not call loss_fn()")
        and notes[0].endswith("looks for loss()")
    )


def test_a_method_with_lightnings_name_gets_a_note(task, monkeypatch):
    notes = []
    monkeypatch.setattr(logging.getLogger("hpcdl"), "info", lambda text, *values: notes.append(text % values))
    task("class Net:\n def training_step(s): pass")
    assert len(notes) == 1 and "Net.training_step()" in notes[0] and notes[0].endswith("looks for loss()")
    with pytest.raises(DataError, match=r"no function model: .*; model_init\(\) belongs in model\(\)$"):
        task("model_init = model\ndel model")


def test_a_built_model_and_three_sets_are_taken_and_a_data_frame_is_refused(task):
    found = task("model = torch.nn.Linear(3, 5)\ndef data(): return (X, Y), (X[:2], Y[:2]), (X[:1], Y[:1])")
    assert found.make().out_features == 5 and len(found.test) == 2
    with pytest.raises(DataError, match="which columns are inputs"):
        task("class Frame: iloc = columns = ()\ndef data(): return Frame(), None")
