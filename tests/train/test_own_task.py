"""hpcdl train on a file of the user's: every mode trains its model, or says in one line why not."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest
from mpi4py import MPI
from pages import ROOT

pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.train import MODES

pytestmark = pytest.mark.ranks(2)

TASK = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Unflatten(1, (1, 8)), nn.Conv2d(1, 4, 3), NORM, nn.ReLU(), nn.Flatten(), nn.Linear(144, 3))

class Made(torch.utils.data.Dataset):
    "Handed out one by one, by a mapping."
    def __init__(self, n, seed):
        self.x = torch.randn(n, 8, 8, generator=torch.Generator().manual_seed(seed))
    def __len__(self):
        return len(self.x)
    def __getitem__(self, number):
        x = self.x[number]
        return {"x": x, "y": x[:3, 0].argmax()}

def data():
    return Made(403, 0), Made(100, 1)

def loss(model, batch):
    return nn.functional.cross_entropy(model(batch["x"]), batch["y"])

def measure(model, batch):
    return {"accuracy": (model(batch["x"]).argmax(1) == batch["y"]).float().mean(), "ones": torch.ones(())}

def optimizer(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.5)
"""
Train = Callable[..., CompletedProcess[str]]


@pytest.fixture
def train(comm: MPI.Intracomm, command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> Train:
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    return lambda *words: command("train", *words)


def last_loss(done: CompletedProcess[str]) -> float:
    *_, row = re.findall(r"^ +\d+/\d+ .*", done.stdout, re.MULTILINE)
    return float(row.split()[4])


@pytest.mark.thorough
@pytest.mark.parametrize("norm", ["nn.BatchNorm2d(4)", "nn.GroupNorm(2, 4)"], ids=["batch norm", "group norm"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.exhaustive(only="group norm")
def test_every_mode_trains_a_users_model(train: Train, folder: Path, mode: str, norm: str) -> None:
    (task := folder / "task.py").write_text(TASK.replace("NORM", norm))
    more = {"backup-workers": ["--backups", 0], "pipeline": ["--allow", "batch-norm"]}.get(mode, [])
    done = train(task, "--mode", mode, "--epochs", 3, *more)
    assert done.returncode == 0, done.stderr
    assert "task task (403 training" in done.stdout and "SGD, lr 0." in done.stdout
    assert re.search(r"accuracy +ones +samples/s +communication\n.*% +1 +\d+ .*%\n", done.stdout)
    assert last_loss(done) < 1.09  # a guess comes to 1.10


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["cnn", "gpt"])
@pytest.mark.parametrize("limit", [["--max-steps", 4], pytest.param([], marks=pytest.mark.exhaustive)], ids=str)
def test_the_examples_are_trained_in_every_mode(train: Train, name: str, limit: list[object]) -> None:
    for mode in MODES:
        options = {"backup-workers": ["--backups", 0], "pipeline": ["--allow", "batch-norm"]}.get(mode, [])
        done = train(ROOT / "examples" / "tasks" / f"{name}.py", "--mode", mode, "--epochs", 1, *limit, *options)
        refused = name == "gpt" and mode == "pipeline"
        assert done.returncode == (2 if refused else 0), (mode, done.stderr)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("model = data = 1 / 0", "task.py:1: ZeroDivisionError: division by zero"),
        ("def model(): ...", "task.py has no function data: a task has model and data"),
        (
            "def model(): ...\ndef loss(): ...\ndef data(): return 1",
            "TypeError: data() must return the training set and the test set, got a int",
        ),
        ("def model(): ...\ndef loss(): ...\ndef data(): return [], []", "ValueError: no sample"),
    ],
)
@pytest.mark.thorough(but="model = data = 1 / 0")
def test_what_is_no_task_is_refused_on_all_ranks_with_the_line(
    train: Train, comm: MPI.Intracomm, folder: Path, text: str, why: str
) -> None:
    (mine := folder / str(comm.rank)).mkdir()
    (mine / "task.py").write_text(text if comm.rank == 1 else TASK.replace("NORM", "nn.Identity()"))
    done = train(mine / "task.py")
    assert done.returncode == 2 and done.stderr.count("hpcdl: ") >= 1 and why in done.stderr, done.stderr


@pytest.mark.ranks(2)
def test_a_task_keeps_an_option_of_its_own_that_is_called_device(comm, command, folder):
    source = """
import torch
def model():
    return torch.nn.Linear(2, 2)
def data(device="thermometer"):
    n = {"thermometer": 8, "barometer": 24}[device]
    return [(torch.ones(n, 2), torch.zeros(n).long())] * 2
"""
    file = folder / f"sensors{comm.rank}" / "sensors.py"
    file.parent.mkdir()
    file.write_text(source)
    for words, samples in (([], 8), (["--device", "barometer"], 24)):
        done = command("train", file, "--epochs", 1, *words)
        assert done.returncode == 0 and f"({samples} training" in done.stdout, done.stdout + done.stderr


def test_a_model_that_cannot_be_made_on_one_rank_is_refused_on_all(train: Train, folder: Path) -> None:
    (task := folder / "task.py").write_text(TASK.replace("NORM", "nn.Identity(1 / (1 - __import__('hpcdl').rank()))"))
    done = train(task)
    assert done.returncode == 2 and re.search(r"task.py:\d+: ZeroDivisionError", done.stderr), done.stderr
