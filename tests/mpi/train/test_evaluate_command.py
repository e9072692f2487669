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
        done = hpcdl(f"evaluate task.py --width 5 --from {source} --eval-batch-size {size} --predictions {file}")
        assert metrics(done) == expected and "trained with" not in done.stderr
    rows = [json.loads(line) for line in (folder / "p.jsonl").read_text().splitlines()]
    assert [row["name"] for row in rows] == torch.load("p.pt")["name"] == [f"class {each}" for each in labels.tolist()]
    for found in (torch.tensor([row["scores"] for row in rows]), torch.load("p.pt")["scores"]):
        torch.testing.assert_close(found, scores)
    assert metrics(hpcdl("evaluate task.py --width 5 --from saved/checkpoint-000001")) != expected


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_mistake_gets_one_message(hpcdl):
    hpcdl("train task.py --epochs 1 --checkpoint saved --output out")
    assert "was trained with --slope 0.1" in hpcdl("evaluate task.py --from saved --slope 0.5").stderr
    for words, status, line in (
        ("task.py --checkpoint saved", 2, "--from must name one checkpoint"),
        ("task.py --from nowhere", 2, "--from nowhere: there is no such folder"),
        ("task.py --from .", 2, "has neither a checkpoint nor a model"),
        ("task.py --from out --width 2", 2, "size mismatch for 0.weight"),
        ("task.py --from saved --width 2", 2, "0.weight is float32 (6, 4), in the model it is float32 (2, 4)"),
        ("task.py --from out --lr 1", 2, "does not take --lr"),
        ("task.py --from out --no-tested", 2, "has no test set"),
        ("task.py --from out --predictions p.csv", 2, "must name one .jsonl or .pt file"),
        ("task.py --from out --predictions no/p.pt", 2, "no/p.pt cannot be written"),
        ("default.py --from out --predictions p.jsonl", 1, "returned 19 rows for 23 samples"),
    ):
        assert hpcdl(f"evaluate {words}", status).stderr.count(line) == 1, words


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_an_output_records_the_seed_and_the_options_and_opens_without_them(hpcdl, comm, folder):
    hpcdl("train task.py --epochs 1 --seed 3 --slope 0.5 --output out")
    assert "was trained with --slope 0.5 --seed 3" in hpcdl("evaluate task.py --from out").stderr
    record = folder / "out/.hpcdl-training.json"
    if comm.rank == 0:
        record.write_text("[")
    assert "the seed and the options are not checked" in hpcdl("evaluate task.py --from out").stderr
    if comm.rank == 0:
        record.unlink()  # as up to 0.7.0
    assert "warning" not in hpcdl("evaluate task.py --from out").stderr
