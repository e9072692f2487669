"""hpcdl train in other modes than synchronous SGD: what it learns, what it tells, and what it refuses."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest
from idx import write_images
from mpi4py import MPI
from train_lines import printed, request

pytest.importorskip("torch", reason="torch is not installed")


from hpcdl.torch.backend import start
from hpcdl.train import MODES as EVERY_MODE
from hpcdl.train import ConfigError
from hpcdl.train.strategies.server_parts import WorkerStep

pytestmark = [pytest.mark.ranks(2, 3, 4), pytest.mark.usefixtures("no_advice")]

NUMBER = r"[\d.e-]+"
Train = Callable[..., CompletedProcess[str]]


@pytest.fixture
def train(comm: MPI.Intracomm, command: Train, folder: Path) -> Train:
    """hpcdl train on images that are easy to learn, with its words in one string."""
    if comm.rank == 0:
        write_images(folder / "images")
    comm.Barrier()
    return lambda words: command("train", "--data", folder / "images", *words.split())


def logged(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "log" / "log.jsonl").read_text().splitlines()]


APART = r"before .* differed by up to [\d.e-]+"
MODES = {
    2: [
        (
            "elastic --every 2 --micro-batch 4 --schedule cosine --precision bf16",
            "elastic averaging every 2 steps, alpha 0.45, all-reduce auto",
            APART,
        ),
        (
            "pipeline --model cnn --stages 1 --split 2 --pipeline-schedule gpipe --algorithm ring",
            r"1 replicas? x 1 stages? x .*2.*, gpipe with 2 micro-batches, ring",
            "",
        ),
    ],
    3: [
        ("local --every 4", "averaging every 4 steps, all-reduce auto", APART),
        (
            "diloco --every 4 --delay 3 --compress chunked --compress-density 0.25 --algorithm ring",
            "outer step every 4 steps, all-reduce ring, fragments 3, delay 3, .* compressed by chunked .density 0.25.",
            "",
        ),
        ("gossip --lr 0.1", "pairwise averaging every step", APART),
        (
            "federated --clients 8 --fraction 0.5 --local-epochs 2 --skew labels:0.5 --drop-out 0.2",
            r"8 clients of \d+ to \d+ samples \(skew labels:0.5\), 50% sampled per round, local epochs 2, "
            r"client dropout 20%",
            r"\d+ rounds, \d+ client dropouts?",
        ),
    ],
    4: [
        (
            "pipeline --micro-batch 6",
            "2 replicas x 2 stages.*, 1f1b with 3 micro-batches, auto",
            "",
        )
    ],
}
"""By number of ranks: what is asked for, what the first line says of it, and what one of the last ones does."""


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np4")
def test_each_mode_learns_and_says_what_it_did(comm: MPI.Intracomm, train: Train, folder: Path) -> None:
    for number, (mode, words, remark) in enumerate(MODES[comm.size]):
        log, batch = folder / str(number), 8 if mode.startswith("federated") else 8 * comm.size
        done = train(f"--mode {mode} --epochs 6 --batch-size {batch} --log-dir {log}/log --target-accuracy 0.9")
        assert done.returncode == 0, done.stdout + done.stderr
        lines = printed(done.stdout)
        assert re.search(f", mode {mode.split()[0]}: {words}, task digits ", lines[0]), lines[0]
        epochs = [line for line in logged(log) if line["kind"] == "epoch"]
        assert [line["epoch"] for line in epochs] == [1, 2, 3, 4, 5, 6] or mode.startswith("federated")
        assert epochs[-1]["epoch"] == 6 and epochs[-1]["loss"] < epochs[0]["loss"] / 2
        assert sum(bool(re.match(r" +\d+/6 ", line)) for line in lines) == len(epochs)
        assert not remark or re.fullmatch(remark, lines[-2]), lines[-2]
        assert re.fullmatch(r"\S+ s, \d+ steps; largest difference of a parameter between ranks: 0", lines[-1])
        if mode.startswith("pipeline"):
            assert int(re.search(r"parameters (\d+)", lines[0])[1]) > 3000  # type: ignore[index]  # of all stages


CHANGE_THE_MODEL = (
    *("--compress topk", "--precision bf16", "--optimizer adam", "--optimizer lars", "--clip-norm 0.01"),
    *("--weight-decay 0.1", "--base-batch 16", "--warmup-epochs 1", "--warmup-steps 3", "--max-steps 1"),
    *(f"--schedule {name}" for name in ("linear", "cosine", "cyclic", "onecycle", "step --grow-batch 256")),
)
OTHERS = (
    "--wire-dtype bfloat16 --bucket-cap-mb 1 --overlap on",
    "--compare",
    "--algorithm ring",
    "--micro-batch 16 --step-time 1ms --checkpoint {folder}/saved --checkpoint-every 2",
)


@pytest.mark.exhaustive
@pytest.mark.ranks(2)
@pytest.mark.parametrize("mode", EVERY_MODE)
def test_each_mode_honours_all_that_it_does_not_refuse(train: Train, folder: Path, mode: str) -> None:
    common = f"--epochs 2 --mode {mode} --log-dir {folder}/log" + " --backups 0" * (mode == "backup-workers")
    common += " --every 2" * (mode == "elastic")  # else its centre, which is evaluated, would not move in so few steps

    def final_loss(more: str) -> float | None:
        words = f"{common} {more.format(folder=folder)}"
        done, refusal = train(f"--hidden 16 {words}"), ""
        try:
            request(words)
        except ConfigError as error:
            refusal = str(error)
        assert done.returncode == (2 if refusal else 0) and refusal in done.stderr, f"{words}: {done.stderr}"
        return None if refusal else [line for line in logged(folder) if line["kind"] == "epoch"][-1]["test_loss"]

    plain = final_loss("")
    for more in CHANGE_THE_MODEL:
        if mode == "pipeline" and "--compress" in more:
            done = train(f"{common} {more}")
            assert done.returncode == 2 and "2 ranks are one replica" in done.stderr, done.stderr
        else:
            assert final_loss(more) != plain, more
    for more in OTHERS:  # a pipeline's --wire-dtype needs two replicas
        final_loss(more + " --stages 1" * (mode == "pipeline" and "--wire-dtype" in more))


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_parameter_server_trains_and_tells_how_stale_gradients_were(train: Train, folder: Path) -> None:
    words = f"--step-time 2ms --log-dir {folder}/log --target-accuracy 0.9"
    done = train(f"--mode parameter-server --epochs 8 --batch-size 64 --lr 0.02 {words}")
    assert done.returncode == 0, (done.stdout, done.stderr)
    lines = printed(done.stdout)
    assert "mode parameter-server: 1 server, 2 workers, " in lines[0]
    assert ", batch 32, " in lines[0] and "Pace(step_s=0.002" in lines[0]
    assert [line.split()[0] for line in lines[2:10]] == [f"{epoch}/8" for epoch in range(1, 9)]
    last = re.fullmatch(
        rf"{NUMBER} s, (\d+) updates, (\d+) samples/s; the server was busy {NUMBER}% of the time", lines[10]
    )
    assert last and 8 * 400 / 32 <= int(last[1]) <= 8 * 2 * 7
    assert re.fullmatch(rf"staleness: mean {NUMBER}, max \d+; distribution 0: {NUMBER}%, .*", lines[11])
    assert len(lines) == 12
    log = logged(folder)
    assert [line["kind"] for line in log if line["kind"] != "train"] == ["start", *["epoch"] * 8, "end"]
    assert sum(value for name, value in log[-1].items() if name.startswith("staleness_")) == int(last[1])


@pytest.mark.ranks(3, 4)
@pytest.mark.thorough
def test_servers_and_every_remedy_go_together(comm: MPI.Intracomm, train: Train) -> None:
    servers = comm.size - 2
    done = train(
        f"--mode parameter-server --epochs 2 --servers {servers} --fetch-every 2 --push-every 2 --staleness-bound 1 "
        "--softsync 1 --warm-start 3 --stale-rate --compensate adaptive --schedule cosine --optimizer adam"
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    for words in (
        f": {servers} server",
        "2 workers",
        "fetch every 2",
        "2 gradients per update",
        "delay compensation 2",
    ):
        assert words in printed(done.stdout)[0]
    assert "\nbatch 256, " in done.stdout


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_backup_workers_tell_who_was_late(comm: MPI.Intracomm, train: Train, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both workers begin step 0. Rank 1 then waits in step 1 until rank 2 has pushed its gradient of step 0."""
    workers, compute = comm.Split(comm.rank > 0), WorkerStep.__call__
    barriers = iter([1, 2] if comm.rank == 1 else [2, 1])

    def in_order(step: WorkerStep, number: int) -> Any:
        for _ in range(next(barriers, 0)):
            workers.Barrier()
        return compute(step, number)

    monkeypatch.setattr(WorkerStep, "__call__", in_order)
    done = train("--mode backup-workers --epochs 3 --target-accuracy 0.5 --step-time 4ms --slow-rank 2 --slow-factor 5")
    workers.Free()
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "mode backup-workers: 1 server, 2 workers, 1 of them backups\ntask digits" in done.stdout
    assert re.search(r"gradients that came too late: (rank 1: \d+, )?rank 2: \d+", done.stdout)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_training_that_diverges_ends_and_says_so(train: Train) -> None:
    for mode, first in (("parameter-server", r"update \d+ from rank 1"), ("federated", r"step \d+ on rank 0")):
        done = train(f"--mode {mode} --epochs 9 --lr 1e30")
        assert done.returncode == 1
        assert re.search(rf"diverged in epoch 1 \(loss (nan|inf), first at {first}", done.stderr), done.stderr


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_slow_rank_holds_up_synchronous_training(train: Train, folder: Path) -> None:
    done = train(f"--epochs 1 --log-dir {folder}/log --step-time 20ms --slow-rank 1 --jitter 0.2")
    assert done.returncode == 0, done.stderr
    assert "slow_rank=1, slow_factor=5.0, jitter=0.2" in printed(done.stdout)[0]
    (epoch,) = (line for line in logged(folder) if line["kind"] == "epoch")
    assert epoch["samples_per_s"] <= 128 / 0.08


REFUSED = {
    2: {
        "elastic --moving-rate 1.4": "moving_rate 1.4 on 2 ranks is alpha = 0.7, and",
        "pipeline --micro-batch 128": "1f1b on 2 stages needs 2 micro-batches or more",
        "federated --clients 500": "clients must be from 1 to the number of samples (400), got 500",
        "local --slow-rank 2 --step-time 1ms": "--slow-rank must be less than the number of ranks (2), got 2",
        "local --algorithm no": "no algorithm is called 'no'",
        "parameter-server --servers 2": "--mode parameter-server needs more ranks than servers (2), got 2: start",
        "backup-workers": "--backups must be less than the number of workers (1), got 1",
    },
    3: {
        "pipeline": "the number of ranks must be a multiple of --stages times --split (2), got 3",
        "pipeline --stages 3": "2 layers with parameters make 1 to 2 stages, not 3",
        "parameter-server --softsync 3": "--softsync must be at most the number of workers (2), got 3",
    },
}


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_what_cannot_begin_is_said_once_with_status_2(
    comm: MPI.Intracomm, train: Train, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where rank 0, which keeps the store in which all make their groups, is refused sooner than others come."""
    meet = start.wait_for_members

    def late(*arguments: Any) -> None:
        time.sleep(0.3 * (comm.rank > 1))
        meet(*arguments)

    monkeypatch.setattr(start, "wait_for_members", late)
    for words, line in REFUSED[comm.size].items():
        done = train(f"--mode {words}")
        assert done.returncode == 2 and not done.stdout, done.stdout + done.stderr
        (said,) = (each for each in done.stderr.splitlines() if each.startswith("hpcdl: ") and "note" not in each)
        assert said.startswith("hpcdl: ") and line in said, said


@pytest.mark.ranks(2)
@pytest.mark.parametrize("zero", ["0", "0s"])
@pytest.mark.thorough(but="0")
def test_a_worker_timeout_of_0_never_gives_up_a_worker(train: Train, zero: str) -> None:
    """Taken as a time, 0 would drop the worker during its first step."""
    done = train(f"--mode parameter-server --epochs 1 --step-time 5ms --worker-timeout {zero}")
    assert done.returncode == 0, done.stderr
    assert "silent" not in done.stdout + done.stderr
