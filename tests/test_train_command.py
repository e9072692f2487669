"""hpcdl train: what its arguments come to, and what only a start of its own shows."""

from __future__ import annotations

import signal
import time
from importlib.util import find_spec
from pathlib import Path

import pytest
from idx import write_images

from hpcdl.cli.main import parse
from hpcdl.cli.train import owners, problem_of
from hpcdl.testing import Job, run_ranks

CONTRADICTIONS = {
    "--resume": "--resume is for --checkpoint",
    "--checkpoint-every 5": "--checkpoint-every is for --checkpoint",
    "--exchange flat": "--exchange is for --compress",
    "--compress-density 0.01": "--compress-density is for --compress dgc or topk or randomk",
    "--compress qsgd --compress-density 0.1": "--compress-density is for --compress dgc or topk or randomk, this",
    "--compress dgc --compress-rank 2": "--compress-rank is for --compress powersgd, this one is dgc",
    "--every 3": "--every is for --mode elastic or gossip or local",
    "--mode local --stages 2": "--stages is for --mode pipeline, this one is local",
    "--mode gossip --worker-timeout 3s": "--worker-timeout is for --mode parameter-server or backup-workers, this",
}


@pytest.mark.parametrize(("arguments", "line"), CONTRADICTIONS.items())
def test_what_contradicts_itself_is_refused(arguments: str, line: str) -> None:
    assert (problem_of(parse(["train", *arguments.split()])) or "").startswith(line)


def test_each_option_is_told_of_once_and_read_from_the_class_that_it_is_for() -> None:
    """Without torch, by the classes' sources."""
    known = owners()
    assert known["every"] == [(mode, "steps between two averages.", usual) for mode, usual in EVERY.items()]
    assert known["compress_rank"][0][::2] == ("powersgd", "4")
    chosen = parse(["train", "--mode", "parameter-server", "--stale-rate", "--skew", "labels:1", "--every=3"])
    assert (chosen.stale_rate, chosen.skew, chosen.every, chosen.servers) == (True, "labels:1", 3, None)


EVERY = {"elastic": "10", "gossip": "1", "local": "8"}


needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")


@needs_torch
@pytest.mark.parametrize("mode", ["sync", "gossip", "parameter-server"])
def test_a_signal_to_the_launcher_stops_all_with_status_75(tmp_path: Path, mode: str) -> None:
    data, folder = write_images(tmp_path / "data"), tmp_path / "checkpoints"
    run = f"-m hpcdl train --data {data} --mode {mode} --epochs 100000 --checkpoint {folder}"
    with Job(2, *run.split()) as job:
        end = time.monotonic() + 60
        # Any of them: where disks are quick, the first is replaced by the newest before one looks.
        while not any(folder.glob("checkpoint-*/manifest.json")):
            assert time.monotonic() < end and job.process.poll() is None
            time.sleep(0.05)
        job.process.send_signal(signal.SIGUSR1)
        assert job.process.wait(60) == 75


KILLED = """
import os, sys
from hpcdl.cli.main import main
from hpcdl.train.synchronous import Synchronous

step = Synchronous.step

def killed(trainer, *arguments):
    if trainer.steps == 13 and trainer.comm.rank == 1:
        os.kill(os.getpid(), 9)
    step(trainer, *arguments)

Synchronous.step = killed
sys.exit(main(["train", *sys.argv[1:]]))
"""


@needs_torch
@pytest.mark.thorough
def test_a_rank_that_is_killed_ends_the_job_which_resumes(tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints"
    run = f"--data {write_images(tmp_path / 'data')} --batch-size 64 --epochs 3 --resume"
    run += f" --checkpoint {folder} --checkpoint-every 2"
    assert run_ranks(2, "-c", KILLED, *run.split()).returncode != 0
    done = run_ranks(2, "-m", "hpcdl", "train", *run.split())
    assert done.returncode == 0, done.stderr
    assert f"going on from {folder}/checkpoint-000007, step 12" in done.stderr
