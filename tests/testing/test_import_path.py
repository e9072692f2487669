"""Tests on ranks import the copy of a package that ordinary tests import."""

import pytest
from testing.projects import run, write

pytestmark = pytest.mark.thorough
TESTS = """
import pytest, solver
def test_ordinary(): assert solver.COPY == {0!r}
@pytest.mark.ranks(1)
def test_on_ranks(): assert solver.COPY == {0!r}
"""
MAIN = "import pytest; raise SystemExit(pytest.main())"
WAYS = {
    # How pytest is started, its arguments, further files in the checkout, and the copy that is imported.
    "plain": (None, [], {}, "installed"),
    "plugin": (None, ["-p", "solver"], {}, "installed"),
    "coverage": (None, ["--cov=solver"], {}, "installed"),
    "module": (["-m", "pytest"], [], {}, "checkout"),
    "pythonpath": (None, ["-o", "pythonpath=."], {}, "checkout"),
    "conftest": (None, [], {"conftest": ""}, "checkout"),
    "other_file": (None, ["test_top.py"], {"test_top": ""}, "checkout"),
    "appended": (None, ["--import-mode=append"], {"conftest": ""}, "installed"),
    "importlib": (None, ["--import-mode=importlib"], {"conftest": ""}, "installed"),
}


@pytest.mark.exhaustive(but=["plugin", "module", "other_file", "appended"])
@pytest.mark.parametrize("way", WAYS)
def test_ranks_import_what_ordinary_tests_import(tmp_path, way):
    start, words, files, copy = WAYS[way]
    write(tmp_path / "bin", main=MAIN)
    write(tmp_path / "installed", solver="COPY = 'installed'")
    write(checkout := tmp_path / "checkout", solver="COPY = 'checkout'", **files)
    write(checkout / "tests", test_it=TESTS.format(copy))
    start = start or [tmp_path / "bin/main.py"]
    done = run(checkout, *words, "tests", start=start, PYTHONPATH=str(tmp_path / "installed"))
    assert done.verdicts == {"test_ordinary": "passed", "test_on_ranks[np1]": "passed"}, done.output
