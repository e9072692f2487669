"""Which values a rank runs where its parameters differ from another's, and cases that have the same id."""

import re

import pytest
from testing.projects import run, write

pytestmark = pytest.mark.thorough
TESTS = """
import os, threading, pytest
from mpi4py import MPI
world, on_ranks = MPI.COMM_WORLD, pytest.mark.ranks(2)
def is_local(value): return value == world.rank

@on_ranks
@pytest.mark.parametrize("equal", [[1], [2]])
@pytest.mark.parametrize("x", [[world.rank]])
def test_one_id(x, equal): assert is_local(*x)
@on_ranks
@pytest.mark.parametrize("x", [world.rank, world.rank + 1])
def test_other_ids(x, request): assert is_local(x - ("[1" in request.node.name))
@pytest.fixture(params=[{"rank": world.rank}])
def settings(request): return request.param
def test_fixture(comm, settings): assert is_local(settings["rank"])
@on_ranks
@pytest.mark.parametrize("word", {"a", "b", "c"})
def test_set(word): assert world.allgather(word) == [word, word]

@pytest.mark.parametrize("x", [(world.rank, threading.Lock())])
def test_ordinary(x): assert is_local(x[0])
@pytest.mark.parametrize("x", [world.rank])
def test_ordinary_ids(x): assert is_local(x)

@on_ranks
@pytest.mark.parametrize("b", ["doubling-sum", "sum"])
@pytest.mark.parametrize("a", ["halving", "halving-doubling"])
def test_twins(a, b): assert (a, b) != ("halving", "doubling-sum")
"""


@pytest.mark.exhaustive(but=["started-shared", "mpiexec-kept"])
@pytest.mark.parametrize("keeps", [False, True], ids=["shared", "kept"])
@pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
def test_ranks_share_one_process_s_values_with_a_warning_unless_they_are_to_keep_theirs(tmp_path, ranks, keeps):
    write(tmp_path, test_it=TESTS)
    words = ["-p", "hpcdl", "-o", f"ranks_keep_parameters={keeps}", "-o", "filterwarnings=error", "-rf"]
    done = run(tmp_path, *words, ranks=ranks, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    differing = {"test_one_id": "'x'", "test_other_ids": "'x'", "test_fixture": "'settings'"}
    failed = re.findall(r"(?m)^FAILED test_it.py::(\w+)", done.output)
    assert {*failed} == {"test_twins", *(() if keeps else differing)}, done.output
    assert ("1 failed, 13 passed" if keeps else "6 failed, 8 passed, 3 warnings") in done.output, done.output
    warnings = re.findall(r"test_it.py::(\w+): the values of (\S+) differ.*ranks_keep_parameters = true", done.output)
    assert sorted(warnings) == ([] if keeps else sorted(differing.items()))
