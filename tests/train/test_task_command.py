"""hpcdl train honours what a task file says about its data."""

import json

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

pytestmark = pytest.mark.ranks(3)

BASE = """
import numpy as np, torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, get_worker_info
EPOCHS = 1
X = torch.randn(35, 4)
Y = (X.sum(1) > 0).long()
def model():
    return nn.Linear(4, 2)
def data():
    return (X, Y), (X, Y)
"""


@pytest.fixture
def train(comm, command, folder, monkeypatch):
    """Return the last epoch's record in the log."""
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)

    def trained(source, *words):
        (mine := folder / str(comm.rank)).mkdir(exist_ok=True)
        (mine / "task.py").write_text(BASE + source)
        done = command("train", mine / "task.py", "--log-dir", folder / "log", *words)
        assert done.returncode == 0, done.stderr
        comm.Barrier()
        records = map(json.loads, (folder / "log" / "log.jsonl").read_text().splitlines())
        return [each for each in records if each["kind"] == "epoch"][-1]

    return trained


@pytest.mark.thorough
def test_the_loaders_batch_size_drop_last_and_workers_hold(train):
    source = """
def data():
    collate = lambda rows: (torch.stack(rows), get_worker_info() is not None)
    return DataLoader(X, 9, drop_last=True, num_workers=1, collate_fn=collate), None
def loss(model, batch):
    assert batch[1] and (len(batch[0]) == 3 or not model.training)
    return model(batch[0]).square().mean()
"""
    found = train(source)
    assert (found["step"], found["batch"]) == (3, 9) and "test_loss" not in found


@pytest.mark.thorough
def test_a_stream_of_dicts_trains_and_is_evaluated_in_micro_batches(train):
    source = """
def rows():
    return ({"x": x, "y": y} for x, y in zip(X, Y))
def data():
    return rows, {"x": X, "y": Y}
def loss(model, batch):
    assert len(batch["x"]) <= 2
    return cross_entropy(model(batch["x"]), batch["y"])
def predict(model, batch):
    return batch["y"]
def metrics(labels):
    return {"samples_seen": len(labels)}
"""
    found = train(source, "--batch-size", 8, "--micro-batch", 2)
    assert (found["step"], found["samples_seen"]) == (5, 35)


@pytest.mark.thorough
def test_batch_norm_gets_no_lone_sample_and_no_statistics_of_an_idle_rank(train):
    source = """
def model():
    return nn.Sequential(nn.BatchNorm1d(4, momentum=None), nn.Linear(4, 2))
def data():
    return DataLoader([*zip(X, Y)], 16), (X, Y)
def measure(model, batch):
    expected = (X[:16].mean(0) + X[16:32].mean(0) + X[32:].mean(0)) / 3
    return {"off": (model[0].running_mean - expected).abs().max()}
"""
    assert train(source, "--micro-batch", 16)["off"] < 1e-6
    assert train(source)["step"] == 3  # the last batch has 3 samples


@pytest.mark.thorough
def test_in_batch_negatives_learn_under_same_result(train):
    source = "def loss(model, b): return cross_entropy(model(b[0]) @ model(b[0] + 0.1).T, torch.arange(len(b[0])))"
    assert train(source, "--same-result", "--batch-size", 8, "--allow", "loss")["loss"] > 0


@pytest.mark.thorough
def test_a_datasets_own_generator_gives_the_same_result_with_and_without_workers(train):
    source = """
class Noisy(torch.utils.data.Dataset):
    def __init__(self): self.random = np.random.default_rng(0)
    def __len__(self): return 32
    def __getitem__(self, at): return torch.tensor(self.random.normal(at % 2, size=4)).float(), at % 2
def data():
    return Noisy(), (X, Y)
"""
    one, two = (train(source, "--same-result", "--batch-size", 16, "--workers", n)["test_loss"] for n in range(2))
    assert one == two
