"""A training loses ranks and goes on: each sample counts once an epoch, and the rate follows the batch."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Any

import own_algorithms
import pytest
from idx import write_images
from limits import HANG_S
from train_lines import printed as lines_of
from train_lines import request
from ulfm import IS_OURS, PYTHON, loses_ranks, open_mpi  # noqa: F401  open_mpi is a fixture

from hpcdl.survive import Fault
from hpcdl.testing import run_ranks

has_torch = find_spec("torch") if IS_OURS else [*PYTHON.parents[1].glob("lib/python*/site-packages/torch")]
needs_torch = pytest.mark.skipif(not has_torch, reason="torch is not installed beside Open MPI")
ULFM = ("--with-ft", "ulfm", "--prtemca", "state_base_recoverable", "1")


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_images(tmp_path_factory.mktemp("data")))


def trained(n: int, words: str, start: Sequence[str] = ("-m", "hpcdl")) -> Any:
    words = f"train --batch-size {16 * n} {words}"
    return run_ranks(n, *start, *words.split(), options=ULFM, timeout_s=HANG_S)


def lines(folder: Path, kind: str) -> list[Any]:
    found = [json.loads(line) for line in (folder / "log.jsonl").read_text().splitlines()]
    return [line for line in found if line["kind"] == kind]


@loses_ranks
@needs_torch
def test_where_rank_0_is_lost_another_one_prints_logs_and_saves(data: str, tmp_path: Path) -> None:
    words = f"--survive --data {data} --epochs 3 --lr 1e-9 --fault 0:100 --target-accuracy 0.9"
    done = trained(3, f"{words} --log-dir {tmp_path}/log --checkpoint {tmp_path}/saved --status {tmp_path}/new/status")
    assert done.returncode == 1, done.stderr
    assert re.search(r"^hpcdl: test accuracy \S+% is below the target of 90.00%$", done.stderr, re.MULTILINE)
    header, *printed = lines_of(done.stdout)
    assert "ranks 3, threads 1, exact sums of micro-batches of 6 among the survivors, task digits" in header
    assert "batch 48 in micro-batches of 6, SGD, lr 1e-09, momentum 0.9, seed 0, Open MPI" in header
    rows = [line.split()[:3] for line in printed if "/3 " in line]  # each who speaks has a head of its own above them
    assert rows == [[f"{epoch}/3", "48", "1e-09"] for epoch in (1, 2, 3)]
    assert re.fullmatch(r"[\d.]+ s, 27 steps, lost ranks 1, left 2; largest difference .* ranks: 0", printed[-2])
    (loss,) = re.findall(r"^\[rank 1 on \S+\] hpcdl: warning: rank 0 was lost in step \d+; (.*)", done.stderr, re.M)
    assert loss == "2 ranks continue"
    assert (tmp_path / "new" / "status").read_text() == "1\n"
    (logged,) = lines(tmp_path / "log", "loss")
    assert [each[0] for each in logged["lost"]] == [0] and logged["ranks"] == 2
    first, second = lines(tmp_path / "log", "start")
    assert (first["settings"]["ranks"], second["settings"]["ranks"]) == (3, 2) and second["step"] == logged["step"]
    assert first["settings"]["fault"][0]["message"] == 100
    newest = max((tmp_path / "saved").iterdir())
    assert json.loads((newest / "manifest.json").read_text())["step"] == lines(tmp_path / "log", "epoch")[-1]["step"]


OWN_STATES = """
import sys, torch
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit
from hpcdl.train.config import SurviveConfig

class Own(Callback):
    first_rank = None
    def on_start(self, run):
        self.first_rank = self.first_rank or run.strategy.group.rank + 1
    def state_dict(self):
        return {"first_rank": self.first_rank}
    def load_state_dict(self, state):
        self.first_rank = state["first_rank"]

task = Task("own", lambda: torch.nn.Linear(3, 2), train=(torch.ones(12, 3), torch.arange(12) % 2), test=None)
recipe = Recipe(max_steps=int(sys.argv[2]))
config = TrainConfig(recipe=recipe, batch_size=6, mode=SurviveConfig(), checkpoint=sys.argv[1], resume=True)
own = Own()
fit(task, config, callbacks=[own])
sys.stdout.write(f"first rank {own.first_rank}\\n")
"""


@loses_ranks
@needs_torch
def test_a_resume_on_other_ranks_continues_from_rank_0s_state_of_a_callback(tmp_path: Path) -> None:
    for ranks, steps, expected in (2, "2", ["1", "2"]), (3, "4", ["1", "1", "1"]):
        done = run_ranks(ranks, "-c", OWN_STATES, str(tmp_path), steps, options=ULFM, timeout_s=HANG_S)
        assert done.returncode == 0, done.stderr
        assert sorted(re.findall(r"first rank (\d)", done.stdout)) == expected


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_without_a_quorum_it_ends_with_status_1_and_can_be_resumed_by_fewer(data: str, tmp_path: Path) -> None:
    words = f"--survive --data {data} --epochs 4 --batch-size 128 --base-batch 128 --resume "
    words += f"--checkpoint {tmp_path}/saved --log-dir {tmp_path} --status {tmp_path}/status"
    broken = trained(4, f"{words} --fault 0:90 --fault 1:90 --checkpoint-every 3")
    assert broken.returncode == 1, broken.stdout + broken.stderr
    told = re.findall(r"^\[rank \d on \S+\] hpcdl: (.*)$", broken.stderr, re.MULTILINE)
    ends = [line for line in told if line.startswith("no quorum: of the last members, ranks 0, 1, 2, 3, only ")]
    assert len(ends) == 2 and all(line.endswith(f"; resume from {tmp_path}/saved with --resume") for line in ends), told
    assert not (tmp_path / "status").exists()

    done = trained(2, words)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "status").read_text() == "0\n"
    assert re.search(rf"hpcdl: note: resuming from {tmp_path}/saved/checkpoint-\d+, step \d+", done.stderr)
    assert "ranks 2, " in done.stdout and "lr 0.05, " in done.stdout
    assert {(line["batch"], line["lr"]) for line in lines(tmp_path, "epoch")} == {(128, 0.05)}

    refused = {
        "--seed 1": r"hpcdl: --resume: \S+ is of a run with seed 0, this one has 1$",
        "--algorithm halving": "hpcdl: --algorithm halving: any number of ranks may be left, which halving must ",
    }
    for other, message in refused.items():  # in turn, as they share a folder
        done = trained(2, f"{words} {other}")
        assert done.returncode == 2 and re.search(message, done.stderr, re.MULTILINE), done.stderr


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_lost_and_joining_ranks_and_stops_do_not_change_the_model(data: str, tmp_path: Path) -> None:
    words = f"--data {data} --batch-size 48 --checkpoint {tmp_path}"
    whole = trained(1, f"{words}/whole --epochs 3 --same-result")
    for ranks, epochs, how in ((2, 1, "--same-result"), (3, 2, "--survive --fault 1:150"), (2, 3, "--same-result")):
        done = trained(ranks, f"{words}/parts --resume --epochs {epochs} {how}")
        assert done.returncode == 0, done.stderr
    sha = [each.stdout.splitlines()[-1] for each in (whole, done)]
    assert sha[0].startswith("sha256 of the model: ") and sha[0] == sha[1]


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_whoever_is_killed_at_whatever_message_and_replaced_or_not_the_model_is_one(data: str) -> None:
    words, chance = f"--data {data} --batch-size 48 --epochs 3", Random(0)
    sha = trained(1, f"{words} --same-result").stdout.splitlines()[-1]
    for rank, more in enumerate(("", "--replace", "")):
        done = trained(3, f"{words} --survive {more} --fault {rank}:{chance.randrange(100)}")
        assert f"lost ranks 1, left {2 + bool(more)}" in done.stdout and sha in done.stdout, done


PLANTED = """
import sys
from hpcdl.cli.main import main
from hpcdl.train.strategies.survive import SurviveStrategy

def step(self, batch, step=SurviveStrategy.step):
    if self.learner.steps == 4 and self.survivors.rank == 1:
        WHAT
    return step(self, batch)

SurviveStrategy.step = step
sys.exit(main())
"""
RAISES = PLANTED.replace("WHAT", "raise KeyError('fed up')")
FLIPS = PLANTED.replace("WHAT", "next(self.model.parameters()).register_hook(lambda gradient: 1.0001 * gradient)")


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_a_rank_that_raises_ends_alone_with_its_traceback(data: str) -> None:
    done = trained(3, f"--survive --data {data} --epochs 1", ("-c", RAISES))
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("KeyError: 'fed up'") == 1
    assert re.search(r"rank 1 was lost in step 5; 2 ranks continue", done.stderr)
    assert re.search(r", lost ranks 1, left 2; largest difference .* ranks: 0$", done.stdout, re.MULTILINE)


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_a_rank_that_computes_wrong_numbers_leaves_the_others(data: str) -> None:
    done = trained(3, f"--survive --audit 0.1 --data {data} --epochs 3", ("-c", FLIPS))
    assert done.returncode == 0, done.stderr
    assert (
        len(re.findall(r"rank 1 on \S+ has silent data corruption: in step \d+ gradients of \S+ differed", done.stderr))
        == 1
    )
    assert re.search(r"rank 1 was lost in step \d+; 2 ranks continue", done.stderr)
    assert re.search(r", lost ranks 1, left 2; largest difference .* ranks: 0$", done.stdout, re.MULTILINE)


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_a_lost_rank_is_replaced_and_the_new_one_by_another(data: str, tmp_path: Path) -> None:
    words = f"--survive --data {data} --epochs 4 --replace --schedule onecycle --log-dir {tmp_path}"
    done = trained(3, f"{words} --fault 1:60 --fault 3:80")
    assert done.returncode == 0, done.stdout + done.stderr
    assert len([line for line in done.stderr.splitlines() if " ranks continue" in line]) == 4
    joined = [line for line in lines(tmp_path, "loss") if line["joined"]]
    assert joined[0]["joined"] == [3] < joined[1]["joined"]
    assert [line["ranks"] for line in joined] == [3] * 2
    assert re.search(r", lost ranks 2, left 3; largest difference .* ranks: 0$", done.stdout, re.MULTILINE)


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_a_replacement_sums_by_the_function_of_a_file(data: str) -> None:
    words = f"--survive --data {data} --epochs 4 --replace --algorithm {own_algorithms.named('star')}"
    done = trained(3, f"{words} --fault 1:40")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r", lost ranks 1, left 3; largest difference .* ranks: 0$", done.stdout, re.MULTILINE)


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_a_rank_that_cannot_begin_is_not_replaced_for_ever(data: str) -> None:
    done = trained(3, f"--survive --data {data} --epochs 2 --replace --fault 1:60 --fault 3:0")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "hpcdl: warning: lost ranks are not replaced any more: rank 3 ended before a first step\n" in done.stderr
    assert "joined" not in done.stderr
    assert re.search(r", lost ranks 2, left 2; largest difference .* ranks: 0$", done.stdout, re.MULTILINE)


@pytest.mark.ranks(2)
def test_without_ulfm_all_refuse_with_status_2(command: Callable[..., Any], folder: Path) -> None:
    pytest.importorskip("torch")
    done = command("train", "--survive", "--data", write_images(folder / "data"))
    assert done.returncode == 2
    (line,) = [line for line in done.stderr.splitlines() if "--survive" in line]
    assert line.startswith("hpcdl: --survive: ") and re.search("mpiexec --with-ft ulfm.*hpcdl job", line)


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("--replace", "--replace requires --survive"),
        ("--fault 1:2", "--fault requires --survive"),
        ("--status s", "--status requires --survive"),
        ("--fault 3", "--fault must be RANK:MESSAGE[:WHEN[:KIND[:TIME]]], such as 3:120:before:kill, got '3'"),
        ("--fault a:1", "--fault must be RANK:MESSAGE"),
        ("--fault 1:2:during", "got '1:2:during': when must be one of before, after, completion, got 'during'"),
        ("--fault 0:0:before:burn", "kind must be one of kill, stop, delay"),
        ("--fault 0:0:before:delay", "positive for a delay"),
        ("--fault 0:0:before:kill:1s", "positive for a delay"),
        ("--fault 1:2:after:delay:x", "expected a time"),
    ],
)
def test_what_contradicts_it_or_cannot_be_is_refused(arguments: str, line: str) -> None:
    with pytest.raises(ValueError, match=re.escape(line)):
        request(arguments)


def test_a_fault_counts_ranks_from_0() -> None:
    with pytest.raises(ValueError, match="must be non-negative"):
        Fault(-1, 0)


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_federated_rounds_lose_and_gain_ranks_and_resume_to_the_same_model(data: str, tmp_path: Path) -> None:
    words = f"--data {data} --batch-size 16 --mode federated --clients 6 --compress topk --checkpoint {tmp_path}"
    first = trained(3, f"{words}/parts --epochs 2 --survive --replace --fault 0:40")
    assert re.search(r"rank 0 was lost in round \d+", first.stderr) and "rank 3 joined" in first.stderr, first
    twice = f"import sys; from hpcdl.cli.main import main; main(); main([*sys.argv[1:-1], '{tmp_path}/whole'])"
    done = trained(1, f"--epochs 3 --same-result --resume {words}/parts", ("-c", twice))
    resumed, whole = re.findall("sha256 of the model: .*", done.stdout)
    assert "resuming from" in done.stderr and resumed == whole


@loses_ranks
@needs_torch
@pytest.mark.exhaustive
def test_compare_measures_the_ranks_that_are_left_also_if_one_fails_meanwhile(data: str, tmp_path: Path) -> None:
    start = ("-c", PLANTED.replace("== 4", "== 3").replace("WHAT", "raise KeyError('fed up')"))
    done = trained(4, f"--survive --compare --data {data} --max-steps 3 --fault 0:10 --status {tmp_path}/status", start)
    assert (tmp_path / "status").read_text() == "0\n" and "lost ranks 1, left 3" in done.stdout, done
    found = re.search(r"; 2 ranks \(after 2 failed\) trained (\S+) times .* (\d+) samples/s, not (\d+)$", done.stdout)
    assert found and float(found[1]) == pytest.approx(int(found[2]) / int(found[3]), abs=0.06), done
