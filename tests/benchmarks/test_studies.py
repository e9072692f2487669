"""The studies of compression and of the modes train what they say, and their reports have what was measured."""

from __future__ import annotations

import json
import math
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from idx import write_images
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

sys.path.append(str(ROOT))

from benchmarks.techniques.compression import run as compression
from benchmarks.techniques.compression.report import write
from benchmarks.techniques.recommended import run as recommended
from benchmarks.techniques.sgd_variants import run as sgd_variants

# ---- compression -----------------------------------------------------------------------------------------------------


def speeds(step_s: float, exchange_s: float) -> dict[str, Any]:
    """The ring takes a second, and its exchange half of it."""
    ring = {"step_s": [0.9, 1.0, 9.0], "exchange_s": [0.5], "compressing_s": []}
    dgc = {"step_s": [step_s], "exchange_s": [exchange_s], "compressing_s": [0.1], "sent_bytes": 2, "dense_bytes": 500}
    return {"ways": {"ring": ring, "dgc": dgc}}


def test_the_compression_page_has_what_was_measured(tmp_path: Path) -> None:
    runs = []
    for run in (*compression.IMAGES, *compression.TEXT):
        figures = () if run.method == "dense" else (300.0, 0.9, 12.0, 0.1)
        outcome = compression.Outcome([50.0, 86.9 if run.method == "dgc" else 88.0], [3.0, 2.0], 1.0, *figures)
        runs.append({**compression.asdict(run), **compression.asdict(outcome)})
    numbers = {
        "runs": runs,
        "matrix": {"float16": 333.0, "float32": 250.0},
        "courses": {name: compression.asdict(course) for name, course in compression.COURSES.items()},
        "machine": "2 cores",
        "date": "today",
        "commit": "abc1234",
        "images": "fashion",
        "selection": 0.4,
        "seconds": {"accuracy": 500.0, "speed": 60.0},
        "speed": {"100mbit": speeds(0.05, 0.005), "1gbit": speeds(0.5, 0.02), "one node": speeds(2.0, 1.0)},
    }
    write(json.loads(json.dumps(numbers)), tmp_path)
    text = (tmp_path / "compression.md").read_text()
    assert text.index("Lin et al.") < text.index("## Time of a step") < text.index("## Reading")
    assert "nan" not in text
    for part in ("at commit abc1234", "| 86.90 | -1.10 | 2.000 | 300x |", "1/333 with float16", "takes 0.40 of"):
        assert part in text
    assert "| dgc | 50.0 | 5.0 | 100.0 | 20.00 | 100.0 | 250x |" in text


WORK = """
import sys
from pathlib import Path
sys.path.append(sys.argv[1])
from benchmarks.techniques.compression import run as compression
from hpcdl.tasks import digits, images
from hpcdl.train.task.definition import Samples, Task
found = images.load(sys.argv[2])
task = Task("images", lambda: digits.model(data=sys.argv[2]), *map(Samples, digits.numbers(found)))
compression.task_of = lambda run: task
compression.COURSES = {"images": compression.Course(16, 2)}
runs = [compression.Run("images", name, 0.05) for name in ("dense", "dgc", "qsgd")]
compression.work([*runs, compression.Run("images", "topk", 1e30)], Path(sys.argv[3]))
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
def test_what_is_asked_for_is_trained(tmp_path: Path) -> None:
    images, results = write_images(tmp_path / "images", train=300), tmp_path / "results.jsonl"
    words = ["-c", WORK, str(ROOT), str(images), str(results)]
    done = run_ranks(2, *words, timeout_s=HANG_S, env={"HPCDL_NODES": "1+1"})
    assert done.returncode == 0, done.stderr
    first, *lines = map(json.loads, results.read_text().splitlines())
    assert 480 < first["matrix"]["float32"] < 510 and 650 < first["matrix"]["float16"] < 670  # of 2 ranks
    assert [line["method"] for line in lines] == ["dense", "dgc", "qsgd", "topk"]
    assert [len(line["accuracies"]) for line in lines[:3]] == [2, 2, 2]
    assert math.isnan(lines[0]["ratio"]) and 3 < lines[2]["ratio"] < 5
    assert not math.isfinite(lines[3]["losses"][-1])


# ---- the modes -------------------------------------------------------------------------------------------------------


def outcome(per_s: float, accuracies: list[float], busy: float = 0.2) -> dict[str, Any]:
    return {
        "accuracies": accuracies,
        "per_s": per_s,
        "seconds": [1000 * (number + 1) / per_s for number in range(len(accuracies))],
        "epochs": list(range(1, len(accuracies) + 1)),
        "busy": [busy, 0.3, 0.3, 0.3],
        "header": "hpcdl train: ranks 4",
    }


def test_the_page_on_modes_has_what_was_measured() -> None:
    runs = {
        "sync": {"even": outcome(1000, [80.0, 84.0, 86.0]), "slow": outcome(205, [80.0, 84.0, 86.0])},
        "parameter-server": {"even": outcome(1000, [80.0, 85.0]), "slow": outcome(590, [80.0, 83.0], 0.9)},
        "backup-workers": {"even": outcome(900, [85.0]), "slow": outcome(890, [85.0])},
    }
    found = {"machine": "m", "date": "d", "data": "x", "epochs": 3, "target": 0.84, "minutes": 1, "runs": runs}
    page = sgd_variants.report(found | {"commit": "abc1234"})
    assert "| parameter-server | 590 | 59% | - | - | 83.00 | 90% 30% 30% 30% |" in page
    assert "| sync: all-reduce of every gradient | 1000 | 2 | 2.0 | 86.00 |" in page


@pytest.mark.exhaustive
@pytest.mark.skipif(not (find_spec("torch") and find_spec("mlxtend")), reason="torch or mlxtend is not installed")
def test_a_variant_is_trained_and_timed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sgd_variants, "STEP_MS", 1)
    found = sgd_variants.train(sgd_variants.VARIANTS[0], True, "mnist5k", 1)
    assert len(found.accuracies) == len(found.seconds) == 1 and found.accuracies[0] > 20
    assert len(found.busy) == 4 and all(0 < share < 2 for share in found.busy)
    assert "slow_rank=2, slow_factor=5.0" in found.header


# ---- the recommended system ------------------------------------------------------------------------------------------


def test_the_recommended_systems_page_has_what_was_measured() -> None:
    results = ROOT / "benchmarks" / "results"
    numbers = json.loads((results / "recommended.json").read_text())
    assert recommended.page(numbers) == (results / "recommended.md").read_text()
    for run in numbers["ways"]["dense LARS"]:
        run["accuracies"][-1] = 95.0
    assert "| dense LARS | 95.00 +- 0.00 |" in recommended.page(numbers)
