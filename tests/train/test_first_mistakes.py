"""A mistake in a task gets one message, with the task's line and the signature that is wanted."""

import re

import pytest
from mpi4py import MPI

pytest.importorskip("torch", reason="torch is not installed")

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

TASK = """import torch
x = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
def model(): return torch.nn.Linear(8, 3)
def data(tested=False): return (x, x[:, :3].argmax(1)), (x, x[:, :3].argmax(1)) if tested else None
"""
LOSS, OPTIMIZER = "hpcdl calls loss(model, batch)", "hpcdl calls optimizer(parameters)"
NARROW = "def model(): return torch.nn.Sequential(torch.nn.Linear(8, 6), torch.nn.Tanh(), torch.nn.Linear(7, 3))"
MISTAKES = [
    ("loss = torch.nn.CrossEntropyLoss(label_smoothing=0.1)", "", "task.py:5: TypeError in loss()", LOSS),
    ("loss = torch.nn.CrossEntropyLoss()", "--tested", "task.py:5: TypeError in ", LOSS),
    ("loss = torch.nn.CrossEntropyLoss()", "--mode parameter-server", "task.py:5: TypeError in loss()", LOSS),
    ("def loss(batch): pass", "", "task.py:5: TypeError in loss(): loss() takes 1", LOSS),
    ("def loss(model, batch):\n return model(batch[0])", "", "task.py:5: TypeError in loss(): loss() must", LOSS),
    ("def loss(scores, y):\n return (scores - y).sum()", "--shard optimizer", "6 | return (scores - y).sum()", LOSS),
    ("def loss(model, x, y): pass", "", "requires --y", LOSS),
    ("def optimizer(net): return torch.optim.SGD(net.parameters())", "", "task.py:5: AttributeError", OPTIMIZER),
    ("def optimizer(): pass", "", "task.py:5: TypeError in optimizer()", OPTIMIZER),
    ("def scheduler(optimizer): return optimizer.lr", "", "task.py:5: AttributeError", "calls scheduler(optimizer)"),
    ("def model(): return torch.nn.Linear(7, 3)", "", "task.py:5: RuntimeError in the model: addmm", "model() must"),
    (NARROW, "--tested", "the model fails on the first test samples", "layer 2, Linear(in_features=7, "),
    (NARROW, "", "task.py:5: RuntimeError in the model", "bias=True) got ["),
    (
        f"{NARROW}\ndef loss(model, batch): model(batch[0])",
        "--tested",
        "task.py:6: RuntimeError",
        "layer 2, Linear(",
    ),
    ("", "--nproc-per-node 2", "unrecognised option --nproc-per-node", "mpiexec -n 2 hpcdl train"),
]


@pytest.fixture
def train(comm, command, tmp_path, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    monkeypatch.setattr("hpcdl.cli.main.die", lambda error: 1)  # which would end the ranks
    monkeypatch.setattr("hpcdl.cli.train.first_step.PATIENCE_S", 60)
    monkeypatch.chdir(tmp_path)

    def run(source, words=""):
        (tmp_path / "task.py").write_text(TASK + source)
        return command("train", "task.py", "--epochs", 2, *words.split())

    return run


@pytest.mark.thorough
def test_a_mistake_gets_one_message(train):
    for source, words, where, wanted in MISTAKES:
        done = train(source, words)
        said = re.sub(r".*note: .*\bcores?\b.*\n", "", done.stderr)
        assert done.returncode == 2 and said.count("hpcdl: ") == 1 and said.count("\n") <= 5, (source, said)
        assert where in said and wanted in said, said


def test_a_later_error_keeps_its_traceback(train):
    source = (
        "def loss(model, batch):\n assert getattr(model, 'steps', 0) < 1\n model.steps = int(torch.is_grad_enabled())\n"
    )
    assert train(f"{source} return model(batch[0]).mean()").returncode == 1


def test_a_scheduler_that_takes_the_epoch_is_refused_before_the_first_step(train):
    source = """
class Halving:
    def __init__(self, optimizer): self.optimizer = optimizer
    def step(self, epoch): pass
    state_dict = load_state_dict = dict
def scheduler(optimizer, interval=""): return {"scheduler": Halving(optimizer), "interval": interval}
"""
    for interval in ("step", "epoch"):
        done = train(source, f"--interval {interval}")
        assert done.returncode == 2 and "hpcdl: return one of torch's schedulers" in done.stderr
