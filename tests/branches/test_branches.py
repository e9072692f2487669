"""The choice of the tests that CI leaves out."""

import ast
import random
import re
import runpy
from pathlib import Path

import numpy as np
import pytest
from pages import ROOT

HERE = Path(__file__).parent
BRANCHING = """
def sign(x):
    if x < 0:
        x = -1
    return x
"""


def test_every_listed_test_still_exists():
    listed = {each.partition("[")[0] for each in (HERE / "redundant.txt").read_text().splitlines()}
    for test in listed:
        path, *_, name = test.split("::")
        assert re.search(rf"def {name}\(", (ROOT / path).read_text()), f"remove {test} from redundant.txt"


@pytest.mark.parametrize("seed", range(3))
def test_the_remaining_tests_take_every_branch(seed, monkeypatch):
    monkeypatch.syspath_prepend(HERE)
    draw = random.Random(seed)
    seconds = {f"test_{function}[{case}]": draw.uniform(0, 6) for function in range(20) for case in range(3)}
    branches = {test: np.array(draw.sample(range(60), 4)) for test in seconds}
    required = set(draw.sample(sorted(seconds), 10))
    chosen = runpy.run_path(str(HERE / "choose.py"))["choose"](seconds, branches, required)
    assert chosen and not chosen & required
    remaining = {each for test in seconds.keys() - chosen for each in branches[test]}
    assert remaining == {each for taken in branches.values() for each in taken}


def test_a_condition_that_does_not_hold_has_a_probe_of_its_own():
    probes, reached = runpy.run_path(str(HERE / "probes.py"))["Probes"](), {}
    probes.file = "sign.py"
    code = compile(probes.visit(ast.parse(BRANCHING)), "sign.py", "exec")
    for x in (-5, 5):
        scope = {"_probes": reached.setdefault(x, {})}
        exec(code, scope)
        assert scope["sign"](x) == max(x, -1)
    only = {x: [probes.places[each] for each in reached[x].keys() - reached[-x].keys()] for x in reached}
    assert only == {-5: ["sign.py:4"], 5: ["sign.py:3, else"]}


def test_a_module_of_constants_has_a_probe_for_its_import(tmp_path):
    probes = runpy.run_path(str(HERE / "probes.py"))["Probes"]()
    (module := tmp_path / "constants.py").write_text('"""Text."""\nfrom __future__ import annotations\nX = 1\n')
    probes.compile(module)
    assert [each.rpartition(", ")[2] for each in probes.places] == ["imported"]


def test_the_collectives_get_probes_although_their_folder_is_a_link():
    assert ROOT / "src/hpcdl/collectives/algorithms/ring.py" in runpy.run_path(str(HERE / "probes.py"))["SOURCES"]
