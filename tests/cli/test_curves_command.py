"""hpcdl curves draws what the logs say."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from hpcdl.cli.main import main


def log(folder: Path, *lines: dict[str, Any], rest: str = "") -> Path:
    folder.mkdir()
    (folder / "log.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines) + rest)
    return folder


def epoch(number: int, step: int, loss: float | None) -> dict[str, Any]:
    return {"kind": "epoch", "step": step, "epoch": number, "loss": loss}


START: dict[str, Any] = {"kind": "start", "step": 0}


def test_two_runs_stand_side_by_side_and_what_was_taken_back_is_left_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    one = log(tmp_path / "one", START, epoch(1, 10, 8.0), epoch(2, 20, 99.0), START | {"step": 15}, epoch(2, 20, 0.0))
    two = log(tmp_path / "two", START, epoch(1, 5, 8.0), epoch(2, 10, 4.0), epoch(3, 15, None), rest='{"kind": "ep')
    assert main(["curves", str(one), str(two)]) == 0
    name, top, *rows, bottom, axis, scale, _, first, second = capsys.readouterr().out.splitlines()
    assert name == "loss"
    assert top.split() == ["8", "|", "b", "a"] and bottom.startswith("0 | ") and bottom.endswith("a")
    assert [row.strip(" |") for row in rows if "b" in row] == ["b"] and len(rows) == 10
    assert set(axis.strip()) == {"+", "-"} and scale.split() == ["0", "step", "20,", "epoch", "2"]
    assert (first, second) == (f"a  {one}", f"b  {two}")


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_steps_of_one_epoch_are_plotted_without_their_mean(tmp_path, capsys, has_ended):
    steps = [{"kind": "train", "step": step, "epoch": 1, "loss": 13 - step} for step in range(1, 13)]
    tests = [{"kind": "eval", "step": step, "epoch": 1, "test_loss": 9 - step} for step in (4, 8)]
    end = [epoch(1, 12, 6.5) | {"test_loss": 0}] * has_ended
    assert main(["curves", str(log(tmp_path / "run", START, *steps, *tests, *end))]) == 0
    loss, test_loss, _ = capsys.readouterr().out.split("\n\n")
    rows = [row.partition("| ")[2] for row in loss.splitlines()[1:-2]]
    assert rows == [" " * round(step / 12 * 66) + "a" for step in range(1, 13)]
    assert test_loss.startswith("test_loss\n5 | ") and test_loss.count("a") == 2 + has_ended


def test_only_points_of_different_runs_overlap(tmp_path, capsys):
    dense = log(tmp_path / "dense", *(epoch(step, step, 1.0) for step in range(1, 200)))
    for runs, marks in (([dense], {"a"}), ([dense, dense], {"*"})):
        assert main(["curves", *map(str, runs)]) == 0
        assert {*capsys.readouterr().out.splitlines()[1].removeprefix("1 | ")} == marks


def test_what_cannot_be_drawn_is_said(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    begun = log(tmp_path / "begun", START)
    for words, says in (
        ([str(tmp_path)], f"{tmp_path} has no log that can be read: No such file or directory; hpcdl train --log-dir"),
        ([str(begun)], f"{begun}: no step has been logged yet"),
    ):
        assert main(["curves", *words]) == 2
        assert capsys.readouterr().err.startswith(f"hpcdl: {says}")


@pytest.mark.parametrize(
    ("numbers", "titles"),
    [
        ({"mae": 2, "error": 1}, ["loss", "mae", "error"]),
        ({"ratio": 9, "error": 1, "plain_s": 1}, ["loss"]),
        ({"ratio": 9, "error": 1, "plain_reduction_s": 1}, ["loss"]),
    ],
    ids=["the task's", "the compression's", "the compression's in an old log"],
)
def test_the_tasks_metrics_are_plotted_and_the_runs_statistics_are_not(tmp_path, capsys, numbers, titles):
    record = {"kind": "epoch", "step": 1, "epoch": 1, "lr": 0.1, "loss": 1.0, "samples_per_s": 9, **numbers}
    (tmp_path / "log.jsonl").write_text(json.dumps(record))
    assert main(["curves", str(tmp_path)]) == 0
    assert [line for line in capsys.readouterr().out.splitlines() if line.isidentifier()] == titles
