"""Everything that a task file says is used."""

import sys

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from limits import HANG_S  # noqa: E402
from pages import ROOT  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import make_batches  # noqa: E402
from hpcdl.train.evaluation.evaluate import eval_batch_size, evaluate  # noqa: E402
from hpcdl.train.ranks.group import SingleRankGroup  # noqa: E402
from hpcdl.train.task.definition import read  # noqa: E402

BASE = """
import torch
from torch.utils.data import DataLoader
X, Y = torch.eye(3)[torch.arange(10) % 3], torch.tensor([0, 1, 2, 0, 1, 2, 0, 0, 0, -100])
def model():
    return torch.nn.Identity()
def data():
    return (X, Y), (X, Y)
"""


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])

    def written(more, **options):
        (tmp_path / "task.py").write_text(BASE + more)
        return read(tmp_path / "task.py", options)

    return written


def evaluated(task, batch_size=4):
    return evaluate(task.make(), task, SingleRankGroup(), batch_size=batch_size)


@pytest.mark.parametrize("returned", ["(X, Y), None", "[(X, Y)]", "DataLoader(X, 2)", "{'x': X}", "{'train': X}"])
@pytest.mark.thorough(but="(X, Y), None")
def test_the_test_set_may_be_left_out(task, returned):
    made = task(f"def data(): return {returned}")
    assert (len(made.train), made.test, evaluated(made)) == (10, None, {})
    assert made.counts.startswith("10 training and no test samples")


def test_samplers_split_one_dataset(task):
    made = task("def data(): return [DataLoader(X, sampler=part) for part in (range(8), range(8, 10))]")
    assert (made.train.indices.tolist(), made.test.indices.tolist()) == ([*range(8)], [8, 9])


def test_measure_needs_no_loss_and_is_weighted_by_valid_targets_or_its_own_count(task):
    made = task("def measure(model, batch): return {'zeros': ((batch[1] == 0).sum(), len(batch[1])), 'one': 1}")
    for batch_size in (1, 3, 10):
        found = evaluated(made, batch_size)
        assert found == pytest.approx({"test_loss": 0.551445 + 2 / 9, "accuracy": 7 / 9, "zeros": 0.5, "one": 1}, 1e-5)


def test_metrics_see_the_whole_set(task):
    made = task("def metrics(scores, y, k=1): return {'n': k * len(y), 'said': scores.argmax(1).bincount()}", k=2)
    assert evaluated(made).items() >= {"n": 18, "said_0": 3, "said_1": 3, "said_2": 3}.items()


def test_metric_objects_are_updated_with_what_predict_returns(task):
    made = task("""
class Largest:
    most = 0
    def update(self, sizes): self.most = max(self.most, *sizes)
    def compute(self): return self.most
def predict(model, batch): return [len(batch[0])]
def metrics(): return {"largest": Largest()}
""")
    assert evaluated(made, 3)["largest"] == 3


@pytest.mark.parametrize(
    "source",
    [
        "from torch import save",
        "def scheduler(optimizer, num_training_steps): pass",
        "def scheduler(): pass",
        "import torch.optim.lr_scheduler as scheduler",
        "optimizer = torch.optim.SGD([torch.ones(1)])",
        "loss = 0.0",
        "def predict(x): pass",
    ],
)
def test_a_reserved_name_that_cannot_be_called_is_an_error(task, source):
    with pytest.raises(DataError, match=r"[Rr]ename"):
        task(source)


def test_a_reserved_name_is_used_whatever_its_arguments_are_called_and_whoever_else_calls_it(task):
    made = task(
        "def scheduler(sgd): return sgd\ndef metrics(a, b): return {'n': len(a)}\ndef loss(m, b): return metrics and 0"
    )
    assert made.scheduler(7, None, None) == 7 and evaluated(made)["n"] == 9


def test_evaluation_restores_the_mode_and_the_random_state(task):
    made, model = task("def loss(model, batch): return torch.rand(()) + model.training"), torch.nn.Identity()
    state, found = torch.get_rng_state(), evaluate(model, made, SingleRankGroup())
    assert found["test_loss"] < 1 and model.training and torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize(
    ("test", "options", "expected"),
    [
        ("X", {}, 64),
        ("X", {"micro_batch": 2}, 2),
        ("X", {"micro_batch": 2, "eval_batch_size": 9}, 9),
        ("DataLoader(X, 7)", {}, 7),
        ("DataLoader(X, 1)", {}, 1),
    ],
)
@pytest.mark.thorough(but="X-options0-64")
def test_evaluation_takes_no_larger_batches_than_training_unless_told(task, test, options, expected):
    made, config = task(f"def data(): return X, {test}"), TrainConfig(**options)
    assert eval_batch_size(made, config, make_batches(made, config, 0, 2)) == expected


def test_the_scheduler_gets_the_step_counts_that_it_names(task):
    made = task("def scheduler(optimizer, total_steps, steps_per_epoch=1): return total_steps, steps_per_epoch")
    assert (made.scheduler(None, 30, 10), made.scheduler(None, 30, None)) == ((30, 10), (30, 1))
    with pytest.raises(DataError, match="--max-steps"):
        made.scheduler(None, None, None)


def test_modules_beside_the_file_can_be_imported_in_any_function(task, tmp_path):
    for name in ("beside_model", "beside_loss"):
        (tmp_path / f"{name}.py").write_text("V = 7")
    made = task(
        "def model():\n from beside_model import V\n return V\ndef loss(*_):\n from beside_loss import V\n return V"
    )
    assert made.make() == made.loss(None, None) == 7


def test_a_worker_can_send_batches_of_the_files_own_classes(task):
    made = task(f"""
from dataclasses import dataclass
@dataclass
class Batch:
    rows: int
def data(): return DataLoader(X, 4, num_workers=1, timeout={HANG_S}, collate_fn=lambda rows: Batch(len(rows)))
""")
    batches = make_batches(made, TrainConfig(), 0, 1)
    assert next(batches).micro_batches[0].data.rows == 4
    batches.close()


def test_an_example_that_imports_a_built_in_task_is_that_task():
    made = read(ROOT / "examples/tasks/gpt.py")
    assert made.is_built_in and made.described == read(made.path).described
