"""The study of large batches asks what it says, trains what it asks for, and its report says what was found."""

import json
import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from idx import write_images

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks.techniques.large_batch import run as large_batch

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(not (find_spec("torch") and find_spec("matplotlib")), reason="needs torch and matplotlib"),
]


def pretended(accuracy: Callable[[Any], float]) -> Any:
    """A farm that trains nothing."""

    class Pretended(large_batch.Farm):
        def __init__(self, *_: object) -> None:
            self.outcomes = {}

        def train(self, runs: Iterable[Any]) -> None:
            for run in runs:
                found = [round(accuracy(run) - 1, 2), accuracy(run)]
                self.outcomes.setdefault(run, large_batch.Outcome(found, [1.0, 0.5], 1000 // (1 + 2 * run.grow), 1.0))

    return Pretended


def best_at(rate: float) -> Callable[[Any], float]:
    """The accuracy falls from that rate on to both sides; seeds differ by a tenth."""
    return lambda run: 90 - abs(math.log2(run.lr / rate)) + 0.1 * run.seed


def test_a_search_goes_on_on_the_better_side_and_linear_scaling_from_the_small_batch() -> None:
    for rate, found in ((0.1, 0.1), (0.2, 0.2), (0.3, 0.4), (5.0, 0.8)):
        farm = pretended(best_at(rate))()
        chosen = large_batch.study(farm, large_batch.plan_for(60000))
        methods = chosen["methods"]
        assert methods["SGD, tuned"][8192].lr == found  # of 0.2 and 0.4, and 0.1 or 0.8
        assert all(run.tuning for runs in chosen["tried"].values() for each in runs.values() for run in each)
        seeds = {run.seed for run in farm.outcomes if run.kind == "lars" and run.batch == 8192 and not run.tuning}
        assert seeds == {0, 1, 2}
        scaled = {batch: run.lr / batch for batch, run in methods["SGD, linear scaling"].items()}
        assert scaled == pytest.approx(dict.fromkeys((128, 1024, 8192, 16384), methods["SGD, tuned"][128].lr / 128))


@pytest.mark.parametrize("lars", [91.0, 80.0])
def test_the_report_has_what_was_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lars: float) -> None:
    from benchmarks.techniques.large_batch.report import write

    usual = best_at(0.05)
    monkeypatch.setattr(large_batch, "Farm", pretended(lambda run: lars if run.kind == "lars" else usual(run)))
    monkeypatch.setattr(large_batch, "sent_bytes", lambda precision, ranks: 1000 if precision == "fp32" else 500)
    numbers = json.loads(json.dumps(large_batch.measured(str(write_images(tmp_path / "images", train=3100)))))
    write(numbers, tmp_path)
    text = (tmp_path / "large-batch.md").read_text()
    rows = {line.split(" | ")[0].strip("| "): line for line in text.splitlines() if line.startswith("| ")}
    assert rows["LARS, tuned"].count(f"| {lars:.2f} ") == len(numbers["plan"]["batches"])
    assert f"at commit {numbers['commit']}" in text
    assert 0 < text.index("Goyal et al.") < text.index("nothing about ImageNet")
    assert "| 2 | 1,000 | 500 | 0.500 |" in text
    assert len(list((tmp_path / "large-batch-plots").glob("*.svg"))) == 3


def test_a_farm_trains_what_it_is_asked_for(tmp_path: Path) -> None:
    farm = large_batch.Farm(str(write_images(tmp_path)), 1)
    usual = large_batch.Run(epochs=3, batch=64)
    runs = {
        replace(usual, kind="lars", lr=5, warmup=1, exclude=0.01, tuning=True): 18,  # a part is held out
        replace(usual, schedule="step", grow=True): 21,
        replace(usual, schedule="onecycle", precision="bf16"): 21,
    }
    farm.train([*runs, replace(usual, lr=1e30)])
    assert {run: farm.outcomes[run].updates for run in runs} == runs
    assert [farm.outcomes[run].accuracy == 10.0 for run in farm.outcomes].count(True) == 1
