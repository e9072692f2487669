"""Tests on ranks have the status, outcomes, messages and output that plain pytest gives the same tests."""

import re
from importlib.metadata import entry_points

import pytest
from testing import projects
from testing.projects import write
from testing.table import ACTIONS, ENDING, MODES, ONE, OPTIONS, PHASES, actors, all_pairs, oracle, run, source

pytestmark = pytest.mark.thorough
TESTS = [*PHASES][1:]
ROWS = [
    pytest.param(action, phases, who, mode, id=f"{action}-{phases[0] if len(phases) == 1 else 'tests'}-{who}-{mode}")
    for action in ACTIONS
    for phases in (
        [["collection"], ["setup_module"], ["call"], ["teardown_session"]]
        if action in ENDING
        else [["collection"], TESTS]
    )
    for who in actors(action)
    for mode in MODES
]
ROWS_IN_CI = ["fail-collection-1-starter", "sys_exit-collection-1-mpiexec", "pytest_exit-call-1-mpiexec"]
OPTIONS_IN_CI = ["x-starter", "W-starter", "timeout-mpiexec", "pdb-starter"]


@pytest.mark.parametrize("mode", MODES)
def test_all_pairs_of_an_action_a_phase_and_a_rank_in_one_run(mode):
    files = all_pairs()
    output, cells = run(mode, files, "-rA")
    expected = oracle(tuple(files.items()), "-rA", "")
    assert not {name: (cell, expected[name]) for name, cell in cells.items() if cell != expected[name]}, output[-3000:]


@pytest.mark.exhaustive(but=ROWS_IN_CI)
@pytest.mark.parametrize(("action", "phases", "who", "mode"), ROWS)
def test_an_action_in_a_run_of_its_own(action, phases, who, mode):
    # MPICH's mpiexec ignores a rank that exits before MPI_Init, so the other one waits out the plugin's limit.
    is_unnoticed = (action, phases, mode) == ("crash", ["collection"], "mpiexec")
    head = "from hpcdl_plugins import pytest_plugin; pytest_plugin.START_LIMIT_S = 2\n" if is_unnoticed else ""

    def project(who):
        later = {} if "teardown_session" in phases else {"then": source(body=ONE("", "pass"))}
        return {phase: head + source(action, who, PHASES[phase]) for phase in phases} | later

    output, cells = run(mode, project(who), "-rA")
    if action == "crash":  # plain pytest just dies
        assert cells[phases[0]]["status"] != 0, output
    else:
        assert cells == oracle(tuple(project("all").items()), "-rA", ""), output


@pytest.mark.exhaustive(but=OPTIONS_IN_CI)
@pytest.mark.parametrize(("name", "mode"), [(a, b) for a in OPTIONS for b in MODES if (a, b) != ("xdist", "mpiexec")])
def test_an_option_holds_or_is_refused_by_name(name, mode):
    options, tests, pattern = OPTIONS[name]
    if absent := {*re.findall(r"-p (\S+)", options)} - {each.name for each in entry_points(group="pytest11")}:
        pytest.skip(f"the plugin {absent.pop()} is not installed")
    files = {"it": source(body=tests)}
    output, cells = run(mode, files, options, pattern)
    if name == "pdb":
        assert cells["it"]["status"] == pytest.ExitCode.USAGE_ERROR and "--pdb cannot debug" in output, output
        return
    expected = oracle(tuple(files.items()), options, pattern)
    if (name, mode) == ("benchmark", "starter"):  # its table stays in the ranks
        expected = {"it": expected["it"] | {"shown": False}}
    assert cells == expected, output


ON_RANKS = "import os, sys, pytest\nif {'PMI_RANK', 'PMIX_RANK'} & os.environ.keys():\n    "
RAISE = "raise OSError('said-' + 'it!')"
DEATHS = {
    # Files that end the ranks before their first test.
    "import": {"conftest": ON_RANKS + RAISE},
    "configure": {"conftest": ON_RANKS + f"def pytest_configure(): {RAISE}"},
    "sessionstart": {"conftest": ON_RANKS + f"def pytest_sessionstart(): {RAISE}"},
    "late_sessionstart": {
        "conftest": ON_RANKS + f"@pytest.hookimpl(trylast=True)\n    def pytest_sessionstart(): {RAISE}"
    },
    "modifyitems": {"conftest": ON_RANKS + f"def pytest_collection_modifyitems(): {RAISE}"},
    "collection_finish": {"conftest": ON_RANKS + f"def pytest_collection_finish(): {RAISE}"},
    "usage": {"conftest": ON_RANKS + "def pytest_collection_modifyitems(): raise pytest.UsageError('said-' + 'it!')"},
    "exit": {"conftest": ON_RANKS + "def pytest_sessionstart(): pytest.exit('said-' + 'it!')"},
    "late_exit": {"conftest": ON_RANKS + "def pytest_collection_finish(): pytest.exit('said-' + 'it!')"},
    "mpi": {"mpi4py": RAISE},
}


@pytest.mark.exhaustive(but=["mpi-starter", "late_sessionstart-starter"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("death", DEATHS)
def test_ranks_that_die_before_their_first_test_show_the_reason(tmp_path, death, mode):
    """A starter shows it once, as plain pytest does. Under the user's mpiexec each rank may."""
    write(tmp_path, test_it="def test_a(comm): pass\ndef test_b(comm): pass", **DEATHS[death])
    ranks = 2 * (mode == "mpiexec")
    done = projects.run(tmp_path, "-p", "hpcdl", "-rN", ranks=ranks, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert done.status != 0 and "passed" not in done.verdicts.values(), done.output
    may_repeat = ranks or death == "exit"  # pytest itself says that twice, in lines that the ranks can interleave
    assert done.output.count("said-it!") == 1 or (may_repeat and "said-it!" in done.output), done.output
