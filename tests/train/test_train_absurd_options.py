"""An absurd option trains at once, or is refused in one line with status 2."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, RandomSampler, TensorDataset  # noqa: E402

from hpcdl.train import Recipe, Task, TrainConfig  # noqa: E402
from hpcdl.train.loop import Run  # noqa: E402

pytestmark = [pytest.mark.ranks(2)]
TASK = """
import torch
def model(): return torch.nn.Linear(4, 2)
def data(): return (torch.randn(64, 4), torch.arange(64) % 2), (torch.randn(8, 4), torch.arange(8) % 2)
"""
LARGE = 10**12
TRAINED = [
    f"--epochs {LARGE} --schedule cosine",
    f"--schedule step --milestones {LARGE}",
    f"--schedule cyclic --cycle-epochs {LARGE}",
    f"--epochs {LARGE} --schedule linear --mode federated --clients 2",
    f"--schedule step --milestones {LARGE} --grow-batch 256 --mode backup-workers --backups 0",
]
REFUSED = {
    f"--warmup-epochs {LARGE}": "--warmup-epochs must not be longer than the run",
    f"--epochs {10**400} --schedule cosine": "--epochs must be at most",
    "--threads 100000": "--threads must be at most",
    f"--workers {LARGE}": "--workers must be at most",
    "--mode diloco --outer-lr 1e300": "--outer-lr must be at most",
    "--mode federated --drop-out 0.9999999999": "--drop-out must be at most",
    f"--mode local --compress powersgd --compress-rank {LARGE}": "--compress-rank must be at most",
    "--lr 1e300": "--lr must be at most",
    "--step-time 1e30s": "--step-time must be",
    "--config /dev/zero": "/dev/zero is not data",
    f"--compress qsgd --compress-bucket {LARGE}": "--compress-bucket must be at most",
    f"--compress onebit --compress-column {LARGE}": "--compress-column must be at most",
    f"--compress signsgd --compress-feedback --compress-block {LARGE}": "--compress-block must be at most",
}


@pytest.mark.thorough
def test_absurd_options_train_or_are_refused_in_one_line(comm, folder, command, monkeypatch):
    # Its note would be a second line on one core.
    monkeypatch.setattr("hpcdl.cli.collective_errors.crowding", lambda _: None)
    if comm.rank == 0:
        (folder / "task.py").write_text(TASK)
    comm.Barrier()
    for words in [*TRAINED, *REFUSED]:
        done = command("train", f"{folder}/task.py", "--max-steps", "2", *words.split())
        assert done.returncode == (2 if words in REFUSED else 0), (words, done.stderr)
        assert words in TRAINED or (REFUSED[words] in done.stderr and len(done.stderr.splitlines()) == 1), done.stderr


@pytest.mark.parametrize("has_sampler", [False, True])
@pytest.mark.thorough(but="False")
def test_the_steps_of_any_number_of_epochs_are_counted(comm, has_sampler):
    data = TensorDataset(torch.ones(50, 4), torch.arange(50) % 2)
    loader = DataLoader(data, 5, sampler=RandomSampler(data, True, 50) if has_sampler else None)
    recipe = Recipe(max_steps=2, schedule="step", milestones=(2, 3), gamma=0.5, grow_batch=20)
    steps_in = Run(Task("t", lambda: torch.nn.Linear(4, 2), loader), TrainConfig(recipe=recipe), comm).strategy.steps_in
    assert [*map(steps_in, (0, 0.5, 2, 2.4, 3, 5))] == [0, 5, 20, 22, 25, 31]
    assert steps_in(LARGE) == 25 + 3 * (LARGE - 3)
