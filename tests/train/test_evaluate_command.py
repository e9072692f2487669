"""hpcdl evaluate gives the metrics and the predictions of a plain loop, for all that a training has written."""

import json
import runpy

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")
safetensors = pytest.importorskip("safetensors.torch")

pytestmark = pytest.mark.ranks(2, 3)

TASK = """
import torch
from torch import nn
x = torch.randn(55, 4, generator=torch.Generator().manual_seed(0))
y = x[:, :3].argmax(1)
y[40:44] = -100
def model(width=6, slope=0.1):
    return nn.Sequential(nn.Linear(4, width), nn.LeakyReLU(slope), nn.Dropout(), nn.Linear(width, 4), nn.Linear(4, 3))
def data(tested=True):
    return (x[:32], y[:32]), (x[32:], y[32:]) if tested else None
"""
PREDICTS = """
def predict(model, batch):
    return {"scores": model(batch[0]), "name": [f"class {each}" for each in batch[1].tolist()]}
"""


@pytest.fixture
def hpcdl(comm, command, folder, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    monkeypatch.chdir(folder)
    if comm.rank == 0:
        (folder / "task.py").write_text(TASK + PREDICTS)
        (folder / "default.py").write_text(TASK)
    comm.Barrier()

    def run(words, status=0):
        done = command(*words.split())
        assert done.returncode == status, done.stderr
        return done

    return run


def metrics(done):
    return {name: float(value) for name, value in map(str.split, done.stdout.splitlines()[2:])}


def plain_loop():
    task = runpy.run_path("task.py")
    model, (x, y) = task["model"](5).eval(), task["data"]()[1]
    model.load_state_dict(safetensors.load_file("out/model.safetensors"))
    scores = model(x).detach()
    right = (scores.argmax(1) == y)[y != -100].float().mean().item()
    found = {"test_loss": torch.nn.functional.cross_entropy(scores, y).item(), "accuracy": right}
    return pytest.approx(found, rel=1e-6), scores, y  # float32 sums in another order


@pytest.mark.parametrize(
    "layout", ["", *(pytest.param(each, marks=pytest.mark.exhaustive) for each in ("--shard model", "--mode pipeline"))]
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_it_equals_a_plain_loop(hpcdl, comm, folder, monkeypatch, layout):
    with monkeypatch.context() as patch:  # on other ranks than those that evaluate
        patch.setattr(MPI, "COMM_WORLD", comm if layout else MPI.COMM_SELF)
        layout += f" --stages {comm.size}" * ("pipeline" in layout)
        mine = "" if layout or comm.rank == 0 else comm.rank
        hpcdl(f"train task.py --width 5 --epochs 2 --lr 0.1 --checkpoint saved{mine} --output out{mine} {layout}")
    expected, scores, labels = plain_loop()
    for source, size, file in (("out", 4, "p.jsonl"), ("saved", 2, "p.pt"), ("saved/checkpoint-000002", 99, "q.pt")):
        done = hpcdl(f"evaluate task.py --from {source} --eval-batch-size {size} --predictions {file}")
        assert metrics(done) == expected
    rows = [json.loads(line) for line in (folder / "p.jsonl").read_text().splitlines()]
    assert [row["name"] for row in rows] == torch.load("p.pt")["name"] == [f"class {each}" for each in labels.tolist()]
    for found in (torch.tensor([row["scores"] for row in rows]), torch.load("p.pt")["scores"]):
        torch.testing.assert_close(found, scores)
    assert metrics(hpcdl("evaluate task.py --width 5 --from saved/checkpoint-000001")) != expected


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_mistake_gets_one_message(hpcdl):
    hpcdl("train task.py --epochs 1 --checkpoint saved --output out")
    for words, status, line in (
        ("task.py --checkpoint saved", 2, "does not take --checkpoint"),
        ("task.py --from", 2, "--from must name one checkpoint"),
        ("task.py --from saved --slope 0.5", 2, "saved was trained with --slope 0.1, and is another model"),
        ("task.py --from nowhere", 2, "--from nowhere: there is no such folder"),
        ("task.py --from .", 2, "has neither a checkpoint nor a model"),
        ("task.py --from out --width 2 --allow data", 2, "size mismatch for 0.weight"),
        (
            "task.py --from saved --width 2 --allow data",
            2,
            "float32 (6, 4), in the model it is float32 (2, 4)",
        ),
        ("task.py --from out --lr 1", 2, "does not take --lr"),
        ("task.py --from out --no-tested", 2, "has no test set"),
        ("task.py --from out --predictions p.csv", 2, "must name one .jsonl or .pt file"),
        ("task.py --from out --predictions no/p.pt", 2, "no/p.pt cannot be written"),
        ("default.py --from out --predictions p.jsonl", 1, "returned 19 rows for 23 samples"),
    ):
        assert hpcdl(f"evaluate {words}", status).stderr.count(line) == 1, words


SPLIT = """
import torch
from torch import nn
from torch.utils.data import Dataset, Subset
class OnDisk(Dataset):
    def __init__(self, x): self.x = x
    def __len__(self): return len(self.x)
    def __getitem__(self, index): return self.x[index], self.x[index, :3].argmax()
def model(widths: tuple[int, ...], slope=0.1, scale=2):
    return nn.Sequential(nn.Linear(4, widths[0] * scale), nn.LeakyReLU(slope), nn.Linear(widths[0] * scale, 3))
def data(data=0, form="tensors", tests=20, scale=1):
    x = scale * torch.randn(60, 4, generator=torch.Generator().manual_seed(data))
    parts = torch.randperm(60)[: 40 + tests].split(40)
    if form == "on-disk":
        return [Subset(OnDisk(x), part.tolist()) for part in parts]
    return [(x[part], x[part, :3].argmax(1)) for part in parts]
"""


@pytest.fixture
def trained(hpcdl, comm, folder):
    """Return a function that trains on a split that follows the seed, and returns the run's own test loss."""
    if comm.rank == 0:
        (folder / "split.py").write_text(SPLIT)
    comm.Barrier()

    def train(form="tensors"):
        options = f"--form {form} --widths 5 --slope 0.5 --seed 3 --epochs 1 --batch-size 4 --micro-batch 2"
        hpcdl(f"train split.py {options} --output out --checkpoint saved --log-dir log")
        comm.Barrier()
        records = map(json.loads, (folder / "log/log.jsonl").read_text().splitlines())
        return pytest.approx([each["test_loss"] for each in records if "test_loss" in each][-1], rel=1e-6)

    return train


@pytest.mark.ranks(2)
@pytest.mark.parametrize("form", ["tensors", "on-disk"])
@pytest.mark.thorough
def test_it_gives_the_runs_own_figure_or_refuses_another_training_set(hpcdl, trained, form):
    expected = trained(form)
    for source in ("out", "saved"):
        evaluate = f"evaluate split.py --from {source}"
        assert metrics(hpcdl(evaluate))["test_loss"] == expected
        assert "and 10 test samples" in hpcdl(f"{evaluate} --tests 10").stdout
        for other, cause in ("--data 1", "trained on other samples"), ("--seed 4", "trained with --seed 3"):
            refusal = hpcdl(f"{evaluate} {other}", 2).stderr
            assert cause in refusal and "--allow data" in refusal
    assert metrics(hpcdl(f"{evaluate} --data 1 --allow data"))["test_loss"] != expected


GROWING = """
import os, torch
class OnDisk(torch.utils.data.Dataset):
    def __len__(self): return int(os.environ["SAMPLES"])
    def __getitem__(self, index): return torch.ones(2), 0
def model(): return torch.nn.Linear(2, 2)
def data(): return OnDisk(), OnDisk()
"""


@pytest.mark.ranks(2)
def test_a_training_set_that_has_grown_is_refused_although_it_begins_alike(hpcdl, comm, folder, monkeypatch):
    if comm.rank == 0:
        (folder / "growing.py").write_text(GROWING)
    monkeypatch.setenv("SAMPLES", "16")
    hpcdl("train growing.py --epochs 1 --batch-size 4 --output grown")
    hpcdl("evaluate growing.py --from grown")
    monkeypatch.setenv("SAMPLES", "20")
    assert "trained on other samples" in hpcdl("evaluate growing.py --from grown", 2).stderr


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_an_older_record_is_used_as_far_as_it_goes_and_a_damaged_one_is_refused(hpcdl, trained, comm, folder):
    expected = trained()
    record = folder / "out/.hpcdl-training.json"
    options = json.loads(record.read_text())["task_options"]

    def rewrite(text):
        comm.Barrier()
        if comm.rank == 0:
            record.write_text(text) if text else record.unlink()
        comm.Barrier()

    rewrite(json.dumps({"format": "hpcdl-training-1", "seed": 3, "task_options": options}))
    assert metrics(hpcdl("evaluate split.py --from out"))["test_loss"] == expected
    assert "trained with --tests 20" in hpcdl("evaluate split.py --from out --tests 10", 2).stderr
    assert "trained with --seed 3" in hpcdl("evaluate split.py --from out --seed 4", 2).stderr
    by_hand = "evaluate split.py --from out --widths 5 --slope 0.5 --seed 3"
    for text in ("[", '{"format": "hpcdl-training-9"}'):
        rewrite(text)
        assert "cannot be read" in hpcdl(by_hand, 2).stderr
    assert metrics(hpcdl(f"{by_hand} --allow data"))["test_loss"] == expected
    rewrite(None)  # as up to 0.7.0
    assert metrics(hpcdl(by_hand))["test_loss"] == expected


@pytest.mark.ranks(2)
def test_without_a_source_it_scores_the_tasks_own_model(hpcdl):
    task = runpy.run_path("task.py")
    torch.manual_seed(5)
    model, (x, y) = task["model"]().eval(), task["data"]()[1]
    expected = torch.nn.functional.cross_entropy(model(x), y).item()
    assert metrics(hpcdl("evaluate task.py --seed 5"))["test_loss"] == pytest.approx(expected, rel=1e-6)


WITH_TOKENS = """
import torch
def model(): return torch.nn.Linear(2, 2)
def data(verdict_token="negative", hf_token=""):
    pair = torch.eye(2).repeat(8, 1), torch.arange(16) % 2 ^ (verdict_token == "positive")
    return pair, pair
"""


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_word_that_was_hidden_as_a_token_is_not_replaced_by_the_default(hpcdl, comm, folder):
    if comm.rank == 0:
        (folder / "tokens.py").write_text(WITH_TOKENS)
    comm.Barrier()
    hpcdl("train tokens.py --verdict-token positive --epochs 30 --lr 0.5 --batch-size 8 --output out")
    assert "--verdict-token" in hpcdl("evaluate tokens.py --from out --allow data", 2).stderr
    assert metrics(hpcdl("evaluate tokens.py --from out --verdict-token positive"))["accuracy"] == 1
