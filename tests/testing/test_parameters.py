"""Each rank runs its own parameter values, as under mpiexec without the plugin; and snapshots are kept."""

import re
from importlib.util import find_spec

import pytest
from testing.projects import UNASKED, run, write

pytestmark = pytest.mark.thorough
TESTS = """
import os, random, threading, pytest
from mpi4py import MPI
world, pytestmark = MPI.COMM_WORLD, pytest.mark.ranks(2)
def is_local(value): return value == world.rank
def is_common(value): return world.allgather(value) == [value, value]

@pytest.mark.parametrize("equal", [[1], [2]])
@pytest.mark.parametrize("x", [(world.rank, threading.Lock())])
def test_one_id(x, equal): assert is_local(x[0])
@pytest.mark.parametrize("x", [world.rank, 10 + world.rank])
def test_own(x): assert is_local(x % 10)
@pytest.mark.parametrize("x", [random.random(), random.random()])
def test_drawn(x): assert not is_common(x)
@pytest.fixture(params=[{"rank": world.rank}])
def settings(request): return request.param
def test_fixture(comm, settings): assert is_local(settings["rank"])

@pytest.mark.parametrize("x", range(1 + world.rank))
def test_lacking(x): pass
@pytest.mark.parametrize("b", ["doubling-sum", "sum"])
@pytest.mark.parametrize("a", ["halving", "halving-doubling"])
def test_twins(a, b): assert (a, b) != ("halving", "doubling-sum")
@pytest.mark.parametrize("role", ["sender", "receiver"][:: 1 - 2 * world.rank])
def test_roles(role): pass
WORDS = {*"abcdefghijkl"}
@pytest.mark.parametrize("word", list(WORDS))
def test_set(word, request): assert is_common(word) and f"[{word}-" in request.node.name
@pytest.fixture(params=[{"word": word} for word in WORDS])
def made_from_set(request): return request.param
def test_from_set(made_from_set): assert is_common(made_from_set)
"""


@pytest.mark.exhaustive(only="unlisted")
@pytest.mark.parametrize(("ranks", "words"), [(0, []), (0, UNASKED), (2, [])], ids=["started", "unlisted", "mpiexec"])
def test_each_rank_runs_its_own_values_and_cases_that_one_lacks_or_has_in_another_order_fail(tmp_path, ranks, words):
    write(tmp_path, test_it=TESTS)
    words = ["-p", "hpcdl", "-rf", *words]
    if UNASKED[1] in words:  # there, further cases are an error of the collection
        write(tmp_path, test_it=TESTS.replace("range(1 + world.rank)", "[0]"))
    done = run(tmp_path, *words, ranks=ranks, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTHONHASHSEED="random")
    failed = ["test_lacking"] * (UNASKED[1] not in words) + ["test_twins"] + ["test_roles"] * 2
    if ranks:  # the user's own launcher gives each rank another seed
        failed += ["test_set"] * 12 + ["test_from_set"] * 12
    assert re.findall(r"(?m)^FAILED test_it.py::(\w+)", done.output) == failed, done.output
    assert [*done.verdicts.values()].count("passed") >= 7 + 24 * (not ranks), done.output
    text = done.texts["test_roles[sender-np2]"]
    assert "Rank 1: the values of role are in another order than on rank 0: sort them" in text
    if "test_lacking" in failed:
        assert "Rank 0: this case was not collected; the rank has 1 of the 2" in done.texts["test_lacking[1-np2]"]


SNAPSHOTS = """
import pytest
def test_ordinary(snapshot): assert "plain" == snapshot
@pytest.mark.ranks(1, 2)
def test_on_ranks(comm, snapshot): assert comm.allreduce(1) == snapshot
"""


@pytest.mark.skipif(not find_spec("syrupy"), reason="syrupy is not installed; tests/tools/ci/suite.sh oldest has it")
@pytest.mark.exhaustive
def test_an_update_writes_the_snapshots_of_ranks_and_none_deletes_them(tmp_path):
    write(tmp_path, test_it=SNAPSHOTS)
    stored = tmp_path / "__snapshots__/test_it.ambr"
    assert run(tmp_path, "--snapshot-update").status == 0
    text = stored.read_text()
    assert re.findall(r"name: test_(\S+)", text) == ["on_ranks[np1]", "on_ranks[np2]", "ordinary"]
    for words, ranks in (["-m", "not ranks"], 0), (["-n", "1"], 0), ([], 2):
        done = run(tmp_path, "--snapshot-update", *words, ranks=ranks)
        assert (done.status, stored.read_text()) == (0, text), done.output
    assert run(tmp_path).status == 0
