"""The page of training steps on a GPU compares whole times on one rank, and added times on two."""

import sys

from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.training.gpu_steps import run


def test_two_ranks_compare_what_communication_adds():
    seconds = {"alone": 0.010, "wrapper": 0.011, "gloo": 0.020}
    entries = [{"machine": "1 H200", "ranks": ranks, "network": "MLP", "s": seconds} for ranks in (1, 2)]
    page = run.page({"commit": "abc", "entries": entries})
    assert "| the wrapper / no wrapper | 1.10 (11.00 / 10.00) |" in page
    assert "| the wrapper | 0.10 (1.00 / 10.00) |" in page
    assert "| the wrapper with `SyncBatchNorm` |  |" in page
