"""The page on slow links is that of its numbers."""

import json
import sys
from importlib.util import find_spec

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.techniques.slow_links import report
from benchmarks.techniques.slow_links.report import DILOCO, FAR, NEAR, ONE_NODE, POWERSGD, SLOW, SYNC, UNLIMITED

RESULTS = ROOT / "benchmarks" / "results"


def numbers(seconds, loss):
    """DiLoCo takes so long for 10 s of steps, and ends at this loss. The others end at 1 after 12 s."""
    options = {"lr": 1, "max_steps": 50, "batch_size": 4, "warmup_steps": 0, "step_time": 0.2, "powersgd": 4}

    def run(seconds, loss):
        found = {"options": options, "model": [1, 2, 3, 4], "parameters": 5, "steps": 50, "step_s": 0.2}
        return found | {"seconds": seconds, "bytes": 9, "settle_s": 1.8, "points": [[5, 1, 3.0], [50, seconds, loss]]}

    own, other = run(seconds, loss), run(12, 1.0)
    runs = {DILOCO: own, POWERSGD: other, SYNC: other}
    parts = {
        "share": {FAR: {DILOCO: own}, SLOW: {DILOCO: own}},
        "loss": {ONE_NODE: {f"{DILOCO}/0": own, f"{SYNC}/0": other}},
        "time": {UNLIMITED: {DILOCO: run(10, loss)}, FAR: runs, NEAR: runs},
    }
    return {name: {"links": links, "machine": "m", "date": "d", "commit": "c"} for name, links in parts.items()}


def test_the_page_is_that_of_the_stored_numbers():
    assert report.page(json.loads((RESULTS / "slow-links.json").read_text())) == (RESULTS / "slow-links.md").read_text()


@pytest.mark.parametrize(("loss", "gap", "time"), [(1.01, "+1.00%", "12.5 s"), (1.03, "+3.00%", "not reached in 12 s")])
def test_the_page_has_what_was_measured(loss, gap, time):
    page = report.page(numbers(12.5, loss))
    assert f"| {SLOW} | {DILOCO} | 50 | 80.0% |" in page and f"| {loss:.4f} | {gap} |" in page
    assert f"| {FAR} | {DILOCO} | {time} | 50 | 250 |" in page


@pytest.mark.thorough
@pytest.mark.skipif(not find_spec("matplotlib"), reason="matplotlib is not installed")
def test_the_plot_is_written(tmp_path):
    report.write(numbers(10.2, 1.01), tmp_path)
    assert "held-out loss" in (tmp_path / "slow-links.svg").read_text()


def test_the_page_names_the_parts_that_were_not_measured_and_claims_no_hosts_for_them():
    whole = numbers(12.5, 1.01)
    assert "Not measured" not in report.page(whole) and "Four hosts" in report.page(whole)
    page = report.page({"loss": whole["loss"]})
    assert "Not measured: the share of time" in page and "hosts" not in page and "PowerSGD" not in page
