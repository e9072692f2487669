"""The study of every interface runs, and its page has what was measured."""

import json
import os
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

sys.path.append(str(ROOT))

from benchmarks.speed.wide import commands, report, run


def cell(group, name, our_s):
    return {"group": group, "name": name, "peer": "a peer", "input": "small", "our_s": our_s, "peer_s": 2e-6}


def test_a_run_replaces_only_its_own_cells_and_the_page_shows_a_loss(tmp_path):
    run.store("mpich", [cell("arrays", "old", 1), cell("backend", "loser", 4e-6)], tmp_path)
    run.store("openmpi", [cell("arrays", "winner", 1e-6)], tmp_path)
    run.store("mpich", [cell("arrays", "winner", 2.5e-7)], tmp_path)
    page = (tmp_path / "wide.md").read_text(encoding="utf-8")
    assert f"| {report.CALLS} | 0.50 |  |  | 3 |" in page
    assert "| All calls | MPICH | 0.50 | 1 of 2 | 2.0: loser, small |" in page
    assert "| `winner` | a peer | 0.12 (0.25 µs) | 0.50 (1 µs) |" in page


@pytest.mark.parametrize(
    ("words", "least"),
    [pytest.param(["gather"], 8, marks=pytest.mark.thorough), pytest.param([], 67, marks=pytest.mark.exhaustive)],
)
def test_the_chosen_cases_are_timed(tmp_path, words, least):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    options = "--inputs", "small", "--seconds", "0", "--output", str(tmp_path / "cells.json")
    done = run_ranks(2, str(report.HERE / "ranks.py"), *words, *options, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    cells = json.loads((tmp_path / "cells.json").read_text())
    assert f"torch {torch.__version__}" in report.page([cells[0] | {"mpi": "mpich", "commit": "", "machine": ""}])
    assert len({each["name"] for each in cells if report.ratio_of(each) > 0}) >= least


def test_commands_keep_their_bytecode_as_a_users_do(monkeypatch):
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    assert "PYTHONDONTWRITEBYTECODE" not in run.environment_of("mpich")


def test_a_commands_start_up_is_subtracted(monkeypatch):
    seconds = {"ours": 5, "our start": 4, "theirs": 7, "their start": 3}
    monkeypatch.setattr(commands, "seconds_of", lambda line, *_: seconds[line])
    case = commands.Case("steps", "", commands.Command("ours", "our start"), commands.Command("theirs", "their start"))
    assert [*map(report.ratio_of, commands.cells([case], 1, os.environ))] == [0.25]
