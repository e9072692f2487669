"""The torchrun study's page has what was measured."""

import json
import sys

from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.training.torchrun.report import page


def test_the_page_is_made_from_the_stored_parts():
    results = ROOT / "benchmarks" / "results"
    assert page(json.loads((results / "torchrun.json").read_text())) == (results / "torchrun.md").read_text()


def part(name, hpcdl_ms, equal):
    row = {"about": name, "ms": {"gloo": [8, 8], "hpcdl": [hpcdl_ms] * 2, "none": [2, 2]}, "equal": equal}
    return {"commit": "abc", "machine": "2 cores", "versions": "torch", "found": {name: row}}


def test_each_layout_between_hosts_has_its_own_mean_and_congestion_control():
    one_rank, two_ranks = part("a", 4, True) | {"congestion": "bbr"}, part("a", 2, True) | {"congestion": "cubic"}
    text = page({"programs-hosts-1": one_rank, "programs-2x2-hosts-1": two_ranks})
    assert "/ over gloo |  | 0.50 | 0.25 | 1, 1 |" in text
    assert text.index("control BBR") < text.index("two hosts of two ranks") < text.index("control CUBIC")


def test_parts_are_joined_and_a_loss_or_other_weights_are_shown():
    text = page({"programs-1": part("quick", 1, True), "programs-2": part("slow", 16, False)})
    assert "| slow | 8.0 | 16.0 | 2.0 | 2.00 (2.00 to 2.00) | 0.25 |" in text
    assert "| geometric mean of the 2 |  |  |  | **0.50** | **0.25** |" in text
    assert "/ over gloo | 0.50 |  |  | 2 |" in text
    assert "differ from gloo's in slow." in text and "between two hosts" not in text
