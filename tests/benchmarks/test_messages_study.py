"""The study of messages runs, and its page has what was measured."""

import json
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

sys.path.append(str(ROOT))

from benchmarks.speed.messages import run


@pytest.mark.exhaustive
def test_each_call_is_timed_at_each_size():
    done = run_ranks(2, str(run.HERE / "ranks.py"), "0", timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert len({(row["calls"], row["nbytes"]) for row in rows if row["hpcdl_s"] > 0 < row["mpi4py_s"]}) == 12


def test_the_page_has_what_was_measured():
    rows = [{"calls": "send", "nbytes": nbytes, "mpi4py_s": 2e-6, "hpcdl_s": 5e-6 / nbytes} for nbytes in (1, 2)]
    assert "| send | MPICH 5 | 2.50 (5.0) | 1.25 (2.5) |" in run.page([{"mpi": "MPICH 5", "rows": rows}])
