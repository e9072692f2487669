"""The explorer and the fuzzer: a fixed, seeded sample of each in CI, and all of their cases with `--all`."""

import re
from functools import partial
from itertools import product
from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")

pytestmark = pytest.mark.thorough

FOLDER = Path(__file__).parent
SCENARIOS = re.findall(r"^def ([a-z]\w+)\(run\)", (FOLDER / "scenarios.py").read_text(), re.MULTILINE)
DRIVING = r"torch/backend/(progress|p2p_work|work|futures|messages)|runtime/(plan|chain|fast_paths)|torch/calls|locks"
"""The files in which threads and interrupts meet."""
PARTS = 8
"""A scenario's stops are dealt out to so many cases."""


def run(ranks, program, *arguments, nodes=""):
    words, env = map(str, arguments), {"HPCDL_NODES": nodes} if nodes else {}
    done = run_ranks(ranks, str(FOLDER / program), *words, env=env, timeout_s=3 * HANG_S)
    assert done.returncode == 0, done.stdout + done.stderr[-8000:]
    return done.stdout


def explore(names, *options, nodes=""):
    """Return by scenario how many stops were hit, and how many were seen."""
    printed = run(2, "explore.py", *names, *options, nodes=nodes)
    found = {name: (int(hit), int(seen)) for name, hit, seen in re.findall(r"(\w+): .* (\d+) of (\d+) stops", printed)}
    assert [*found] == names
    return found


def explore_a_sample(kind, runs):
    """Try a few stops of each scenario of this kind."""
    names = [name for name in SCENARIOS if name.startswith("interrupted") == (kind == "interrupted")]
    found = explore(names, "--runs", runs, "--only", DRIVING)
    assert sum(hit for hit, _ in found.values()) > len(names)


def explore_a_part(name, nodes, part):
    hit, seen = explore([name], "--rounds", 2, "--part", f"{part}/{PARTS}", nodes=nodes)[name]
    assert hit > seen / 4  # which thread passes a stop depends on the scheduler: a busy machine hits about half


SAMPLES = {kind: partial(explore_a_sample, kind, runs) for kind, runs in [("held", 15), ("interrupted", 30)]}
WHOLE = {
    f"{name}-on {nodes}-{part}": partial(explore_a_part, name, nodes, part)
    for name, nodes, part in product(SCENARIOS, ("2", "1+1"), range(PARTS))
}


@pytest.mark.exhaustive(but=[*SAMPLES])
@pytest.mark.parametrize("case", SAMPLES | WHOLE)
def test_no_stop_gives_a_wrong_result(case):
    (SAMPLES | WHOLE)[case]()


def test_no_stop_in_the_progress_of_messages_gives_a_wrong_result():
    """A sample may miss the one place where a task is seen as done too early, so all of this file's are tried."""
    hit, seen = explore(["messages"], "--rounds", 2, "--only", "backend/progress.py", nodes="2")["messages"]
    assert hit > seen / 4


@pytest.mark.parametrize(
    ("ranks", "nodes", "options"),
    [
        pytest.param(3, "", "--rounds 8", id="sample"),
        pytest.param(3, "2+1", "--first 8 --rounds 4 --shake 0.02 --oracle loop", id="shaken"),
        pytest.param(2, "", "--first 100 --rounds 100 --shake 0.02", id="two"),
        pytest.param(3, "", "--first 200 --rounds 100", id="three"),
        pytest.param(4, "2+2", "--first 300 --rounds 100 --oracle loop", id="four"),
    ],
)
@pytest.mark.exhaustive(but="sample")
def test_random_calls_give_the_results_of_gloo(ranks, nodes, options):
    printed = run(ranks, "fuzz_backend.py", *options.split(), nodes=nodes)
    assert int(re.search(r"(\d+) calls, \d+ by_gloo, 0 failures", printed)[1]) > 50
