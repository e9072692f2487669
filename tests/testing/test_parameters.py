"""Each rank runs its own parameter values, as under mpiexec without the plugin; and snapshots are kept."""

import re
from importlib.util import find_spec

import pytest
from testing.projects import run, write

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
@pytest.mark.parametrize("x", [world.rank, 1 - world.rank])
def test_turned(x): assert not is_common(x)
@pytest.mark.parametrize("x", [random.random(), random.random()])
def test_drawn(x): assert not is_common(x)
@pytest.fixture(params=[{"rank": world.rank}])
def settings(request): return request.param
def test_fixture(comm, settings): assert is_local(settings["rank"])
@pytest.mark.parametrize("word", {*"abcdef"})
def test_set(word, request): assert is_common(word) and f"[{word}-" in request.node.name
@pytest.mark.parametrize("pair", {(word, 1) for word in "abcdef"})
def test_set_of_pairs(pair): assert is_common(pair)
WORDS, KINDS = {*"ghijkl"}, {type(word, (), {}) for word in sorted("mnopqr", reverse=world.rank)}
@pytest.mark.parametrize("word", list(WORDS))
def test_listed_set(word): assert is_common(word)
@pytest.fixture(params=KINDS)
def kind(request): return request.param
def test_set_of_a_fixture(kind): assert is_common(kind.__name__)
def test_hashes_differ(): assert not is_common(hash("a"))

@pytest.mark.parametrize("x", range(1 + world.rank))
def test_lacking(x): pass
@pytest.mark.parametrize("b", ["doubling-sum", "sum"])
@pytest.mark.parametrize("a", ["halving", "halving-doubling"])
def test_twins(a, b): assert (a, b) != ("halving", "doubling-sum")
@pytest.mark.parametrize("role", ["sender", "receiver"][:: 1 - 2 * world.rank])
def test_roles(role): assert not is_common(role)
@pytest.mark.parametrize("x", [{"word": word} for word in {*"abcdefghijkl"}])
def test_from_set(x): assert is_common(x)
"""


@pytest.mark.parametrize("ranks", [0, 2], ids=["started", "mpiexec"])
def test_each_rank_runs_its_own_values_and_a_case_that_one_lacks_fails(tmp_path, ranks):
    write(tmp_path, test_it=TESTS)
    words = ["-p", "hpcdl", "-rf", "-o", "filterwarnings=ignore::DeprecationWarning"]
    done = run(tmp_path, *words, ranks=ranks, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTHONHASHSEED="random")
    # Only a listing job, with its one seed, can tell the last two apart.
    refused = ["test_roles"] * 2 + ["test_from_set"] * 12 if ranks else []
    failed = ["test_lacking", "test_twins", *refused]
    assert re.findall(r"(?m)^FAILED test_it.py::(\w+)", done.output) == failed, done.output
    assert f"{len(failed)} failed, {50 - len(refused)} passed in" in done.output, done.output
    assert not ranks or "Rank 1: the values of role are in another order" in done.texts["test_roles[sender-np2]"]
    assert "Rank 0: this case was not collected; the rank has 1 of the 2 cases" in done.texts["test_lacking[1-np2]"]


SNAPSHOTS = """
import pytest
def test_ordinary(snapshot): assert "plain" == snapshot
@pytest.mark.ranks(1, 2)
def test_on_ranks(comm, snapshot): assert comm.allreduce(1) == snapshot
"""


@pytest.mark.skipif(not find_spec("syrupy"), reason="syrupy is not installed; tests/ci/suite.sh oldest has it")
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
