"""The modes of hpcdl train: a run continues when a worker is killed."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from idx import write_images
from limits import HANG_S
from ulfm import IS_OURS, PYTHON, needs_ulfm, open_mpi  # noqa: F401  open_mpi is a fixture

from hpcdl.testing import run_ranks

# ---- lost workers ----------------------------------------------------------------------------------------------------

KILLS = """
import os, signal, sys
from mpi4py import MPI
from torch.nn import functional
steps, cross_entropy = 0, functional.cross_entropy
def counting(*given, **named):
    global steps
    steps += 1
    if MPI.COMM_WORLD.rank == WHO and steps == 12:
        os.kill(os.getpid(), signal.SIGNAL)
    return cross_entropy(*given, **named)
from hpcdl.train import Run
fit = Run.fit
def armed(run, **options):  # not sooner: the checks at the start call the loss too
    functional.cross_entropy = counting
    return fit(run, **options)
Run.fit = armed
from hpcdl.cli.main import main
sys.exit(main(sys.argv[1:]))
"""
ULFM = ("--with-ft", "ulfm")


def strike(folder: Path, ranks: int, who: int, kind: str, words: str, options: tuple[str, ...] = ULFM) -> Any:
    program = KILLS.replace("WHO", str(who)).replace("SIGNAL", kind)
    data = str(write_images(folder / "images"))
    return run_ranks(ranks, "-c", program, "train", "--data", data, *words.split(), options=options, timeout_s=HANG_S)


@pytest.mark.exhaustive
@needs_ulfm
@pytest.mark.usefixtures("open_mpi")
class TestLost:
    """Open MPI goes on without a lost rank."""

    pytestmark = pytest.mark.skipif(
        not (find_spec("torch") if IS_OURS else [*PYTHON.parents[1].glob("lib/python*/site-packages/torch")]),
        reason="torch is not installed beside Open MPI",
    )

    @pytest.mark.parametrize("mode", ["parameter-server", "backup-workers"])
    def test_a_killed_worker_is_named_and_the_others_go_on(self, mode: str, tmp_path: Path) -> None:
        words = f"--mode {mode} --epochs 6 --step-time 2ms --lr 0.02 --target-accuracy 0.5"
        done = strike(tmp_path, 4, 2, "SIGKILL", words)
        assert "rank 2 was lost: the others continue without it" in done.stderr, (done.stdout, done.stderr)
        lines = done.stdout.splitlines()
        assert lines[-1] == "rank 2 was lost"
        assert [line.split("/")[0].strip() for line in lines if re.match(r" +\d+/6 ", line)] == [*"123456"]
        assert "Traceback" not in done.stderr

    def test_where_no_worker_is_left_the_training_has_failed(self, tmp_path: Path) -> None:
        done = strike(tmp_path, 2, 1, "SIGKILL", "--mode parameter-server --epochs 400")
        assert "hpcdl: no worker is left after " in done.stderr, (done.stdout, done.stderr)
        assert done.stdout.splitlines()[-1] == "rank 1 was lost"

    def test_a_training_ends_with_its_server_and_each_worker_says_so(self, tmp_path: Path) -> None:
        """Rank 0 evaluates once an epoch, and is killed in that."""
        done = strike(tmp_path, 3, 0, "SIGKILL", "--mode parameter-server --epochs 400")
        assert done.stderr.count("rank 0, a server, has failed, which ends the run") == 2, done.stderr


@pytest.mark.thorough
@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
def test_a_frozen_worker_is_given_up_and_the_job_ends(tmp_path: Path) -> None:
    words = "--mode parameter-server --epochs 6 --step-time 2ms --lr 0.02 --worker-timeout 6s"
    done = strike(tmp_path, 4, 3, "SIGSTOP", words, options=())
    assert "rank 3 was silent for 6 s: the others continue without it" in done.stderr, (done.stdout, done.stderr)
    assert re.search(r"^ +6/6 ", done.stdout, re.MULTILINE), done.stdout
    assert done.stdout.splitlines()[-1] == "rank 3 was silent for 6 s"
