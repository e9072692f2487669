"""hpcdl train: what only a start of its own shows."""

from __future__ import annotations

import signal
import time
from importlib.util import find_spec
from pathlib import Path

import pytest
from idx import write_images
from limits import HANG_S

from hpcdl.testing import Job, run_ranks

needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")


@needs_torch
@pytest.mark.parametrize("mode", ["sync", "gossip", "parameter-server"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="gossip")
def test_a_signal_to_the_launcher_stops_all_with_status_75(tmp_path: Path, mode: str) -> None:
    data, folder = write_images(tmp_path / "data"), tmp_path / "checkpoints"
    run = f"-m hpcdl train --data {data} --mode {mode} --epochs 100000 --checkpoint {folder}"
    with Job(2, *run.split()) as job:
        end = time.monotonic() + HANG_S
        # Any of them: where disks are quick, the first is replaced by the newest before one looks.
        while not any(folder.glob("checkpoint-*/manifest.json")):
            assert time.monotonic() < end and job.process.poll() is None
            time.sleep(0.05)
        job.process.send_signal(signal.SIGUSR1)
        assert job.process.wait(HANG_S) == 75


KILLED = """
import os, sys
from hpcdl.cli.main import main
from hpcdl.train.strategies.sync import SyncStrategy

step = SyncStrategy.step

def killed(strategy, *arguments):
    if strategy.run.progress.step == 13 and strategy.comm.rank == 1:
        os.kill(os.getpid(), 9)
    return step(strategy, *arguments)

SyncStrategy.step = killed
sys.exit(main(["train", *sys.argv[1:]]))
"""


@needs_torch
@pytest.mark.thorough
def test_a_rank_that_is_killed_ends_the_job_which_resumes(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints"
    run = f"--data {write_images(tmp_path / 'data')} --batch-size 64 --epochs 3 --resume"
    run += f" --checkpoint {folder} --checkpoint-every 2"
    assert run_ranks(2, "-c", KILLED, *run.split(), timeout_s=HANG_S).returncode != 0
    done = run_ranks(2, "-m", "hpcdl", "train", *run.split(), timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    assert f"resuming from {folder}/checkpoint-000007, step 12" in done.stderr


ONE_RANK_FAILS = """import hpcdl, torch
def model(): return torch.nn.Linear(1, 1)
def data(): return torch.ones(8, 1), None
def loss(model, batch): return model(batch).mean() * (1 / (1 - hpcdl.rank()))
"""


@needs_torch
@pytest.mark.thorough
def test_a_first_mistake_of_one_rank_ends_the_job_with_one_message(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(ONE_RANK_FAILS)
    done = run_ranks(2, "-m", "hpcdl", "train", str(tmp_path / "task.py"), timeout_s=HANG_S)
    assert done.returncode != 0 and "Traceback" not in done.stderr, done.stderr
    assert done.stderr.count("task.py:4: ZeroDivisionError in loss()") == 1 and "[rank 1 on " in done.stderr
