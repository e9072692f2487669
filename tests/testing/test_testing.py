"""Tests on ranks in somebody else's project: what fails on one rank, hangs or crashes is reported, and nothing else.

The project is a copy of tests/outside/: files with tests, and not a line of configuration.
"""

import os
import re
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest
from limits import HANG_S
from pages import ROOT, copied

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import Job, environment

Outcomes = dict[str, tuple[str, str]]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return Path(shutil.copytree(ROOT / "tests" / "outside", tmp_path / "project"))


def outcomes(project: Path, *words: str) -> Outcomes:
    """What a person's `pytest` says of each test: passed, failure, skipped; and its text."""
    report = project / "report.xml"
    command = [sys.executable, "-m", "pytest", f"--junitxml={report}", *words]
    run = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=HANG_S)
    assert run.returncode in (0, 1), run.stdout + run.stderr
    told = {}
    for case in ET.parse(report).iter("testcase"):
        results = [child for child in case if child.tag in ("failure", "error", "skipped")]
        assert len(results) <= 1
        name = re.sub(r"\[np\d\]", "", case.get("name", ""))
        told[name] = (results[0].tag, results[0].text or "") if results else ("passed", "")
    return told


def under_mpiexec(project: Path, *words: str) -> "subprocess.CompletedProcess[str]":
    return run_ranks(3, "-m", "pytest", "--color=no", *words, timeout_s=HANG_S, cwd=project)


@pytest.mark.thorough
def test_a_failure_on_one_rank_fails_its_test_alone_with_its_output_once(project: Path) -> None:
    told = outcomes(project, "one_rank.py", "crash.py")
    assert {name: kind for name, (kind, _) in told.items()} == {
        "test_before": "passed",
        "test_fails_on_rank_1": "failure",
        "test_fails_on_all_ranks": "failure",
        "test_fails_in_teardown_on_rank_1": "failure",
        "test_is_skipped_on_rank_1": "failure",
        "test_is_skipped_everywhere": "skipped",
        "test_is_expected_to_fail": "skipped",
        "test_rank_1_leaves": "failure",
        "test_between": "passed",
        "test_rank_2_is_killed": "failure",
        "test_after": "passed",
    }
    text = told["test_fails_on_rank_1"][1]
    assert "Rank 1 of 3 failed" in text and "assert 1 != 1" in text and "rank 1 was here" in text
    assert "rank 0 was here" not in text
    text = told["test_fails_on_all_ranks"][1]
    assert text.count("def test_fails_on_all_ranks") == 1
    assert "Rank 2 failed there, too: assert 2 > 5" in text
    assert "rank 1 skipped" in told["test_is_skipped_on_rank_1"][1]
    assert "together" in told["test_is_skipped_everywhere"][1]
    assert "ended while this test ran, with status" in told["test_rank_2_is_killed"][1]


@pytest.mark.thorough
def test_a_hang_ends_at_its_limit_with_all_stacks_and_the_next_tests_run(project: Path) -> None:
    told = outcomes(project, "hang.py")
    assert [kind for kind, _ in told.values()] == ["passed", "failure", "passed", "failure", "passed"]
    stuck = told["test_all_wait_for_a_message_that_nobody_sends"][1]
    one_failed = told["test_rank_1_fails_while_the_others_wait_for_it"][1]
    for rank in range(3):
        assert f"Rank {rank} was here" in stuck
    assert stuck.count("in test_all_wait_for_a_message_that_nobody_sends") == 3
    assert "rank 1 has a reason" in one_failed
    assert one_failed.count("in test_rank_1_fails_while_the_others_wait_for_it") >= 2


@pytest.mark.thorough
def test_ranks_start_mpi_where_nothing_else_may(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPI4PY_RC_INITIALIZE", "0")
    assert outcomes(project, "one_rank.py", "-k", "after") == {"test_after": ("passed", "")}


@pytest.mark.thorough
def test_ranks_may_begin_while_other_tests_run(project: Path) -> None:
    passed = {"test_alone": ("passed", ""), "test_on_ranks": ("passed", "")}
    assert outcomes(project, "ahead.py", "-o", "ranks_ahead=true") == passed


COUNTED = """
from unittest.mock import Mock
import pytest
from hpcdl.testing import starter

starter.ranks_of = Mock(wraps=starter.ranks_of)

@pytest.mark.parametrize("case", range(200))
def test_alone(case):
    assert starter.ranks_of.call_count < 20 * 200

def test_on_ranks(comm):
    assert comm.size == 2
"""


@pytest.mark.thorough
def test_starting_ranks_ahead_does_not_scan_all_cases_before_each_test(project: Path) -> None:
    (project / "counted.py").write_text(COUNTED)
    assert [*outcomes(project, "counted.py", "-o", "ranks_ahead=true").values()] == [("passed", "")] * 201


@pytest.mark.thorough
def test_ranks_jobs_is_how_many_numbers_of_ranks_run_at_once(project: Path) -> None:
    passed = {"test_together": ("passed", ""), "test_third": ("passed", "")}
    assert outcomes(project, "jobs.py", "-o", "ranks_ahead=true", "-o", "ranks_jobs=2") == passed
    assert len([*project.glob("ended-*")]) == 2


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("jobs", "ahead", "error"),
    [
        ("2", "false", "ranks_jobs = 2 requires ranks_ahead = true"),
        ("0", "true", "ranks_jobs must be a positive integer, got '0'"),
        ("auto", "true", "ranks_jobs must be a positive integer, got 'auto'"),
    ],
)
def test_ranks_jobs_that_cannot_be_honoured_is_refused(project: Path, jobs: str, ahead: str, error: str) -> None:
    command = [sys.executable, "-m", "pytest", "jobs.py", "-o", f"ranks_jobs={jobs}", "-o", f"ranks_ahead={ahead}"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=HANG_S)
    assert (done.returncode, done.stderr.strip()) == (4, f"ERROR: {error}")


RESTARTED = """
import os, time, pytest

@pytest.mark.ranks(1)
def test_first(comm):
    with open("runs", "a") as runs:
        runs.write("1")

@pytest.mark.ranks(2)
@pytest.mark.parametrize("seconds", [None, 0, 3])
def test_later(comm, seconds):
    os._exit(1) if seconds is None else time.sleep(seconds)
"""


@pytest.mark.thorough
def test_finished_tests_do_not_run_again_after_a_crash_on_more_ranks(project: Path) -> None:
    (project / "restarted.py").write_text(RESTARTED)
    found = outcomes(project, "restarted.py", "-o", "ranks_ahead=true")
    assert [kind for kind, _ in found.values()] == ["passed", "failure", "passed", "passed"]
    assert (project / "runs").read_text() == "1"


@pytest.mark.thorough
def test_a_launcher_that_is_not_there_is_named_in_one_line(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPIEXEC", "nothere --fast")
    command = [sys.executable, "-m", "pytest", "one_rank.py"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=HANG_S)
    said = "ERROR: MPIEXEC=nothere --fast names a launcher that is not here: nothere"
    assert (done.returncode, done.stderr.strip()) == (4, said)


@pytest.mark.thorough
def test_what_a_person_asks_of_pytest_reaches_the_ranks(project: Path) -> None:
    assert outcomes(project, "one_rank.py", "-k", "before or after or fails_on_rank_1", "-x").keys() == {
        "test_before",
        "test_fails_on_rank_1",
    }
    assert outcomes(project, "one_rank.py", "--lf").keys() == {"test_fails_on_rank_1"}
    (project / "conftest.py").write_text("def pytest_addoption(parser): parser.addoption('--colour')\n")
    assert outcomes(project, "covered.py", "--colour=green")["test_the_options_reach_the_ranks"][0] == "passed"


@pytest.mark.thorough
@pytest.mark.skipif(not find_spec("pytest_cov"), reason="pytest-cov is not installed")
@pytest.mark.parametrize("ranks", [0, 2])
def test_coverage_measures_all_ranks(project: Path, ranks: int) -> None:
    words = ["-m", "pytest", "covered.py", "-k", "both", "--cov=covered", "--cov-report=term-missing"]
    if ranks:
        run = run_ranks(ranks, *words, cwd=project, timeout_s=HANG_S)
    else:
        run = subprocess.run([sys.executable, *words], cwd=project, capture_output=True, text=True, timeout=HANG_S)
    # The line of the other test's body is the only one that no rank has run.
    assert re.search(r"^covered\.py +10 +1 +90% +17$", run.stdout, re.MULTILINE), run.stdout + run.stderr


@pytest.mark.thorough
def test_by_hand_rank_0_speaks_for_all(project: Path) -> None:
    run = under_mpiexec(project, "one_rank.py")
    assert run.returncode != 0
    assert "4 failed, 2 passed, 1 skipped, 1 xfailed" in run.stdout
    assert run.stdout.count("test session starts") == 1
    failures = run.stdout.partition("short test summary")[0]  # with CI set, pytest repeats the messages behind it
    assert failures.count("assert 1 != 1") == 1
    assert "rank 1 was here" in run.stdout


@pytest.mark.thorough
def test_by_hand_a_hang_ends_at_its_limit_with_all_stacks(project: Path) -> None:
    run = under_mpiexec(project, "hang.py", "-k", "nobody_sends")
    assert run.returncode != 0
    for rank in range(3):
        assert f"Rank {rank} of 3 is still at" in run.stderr
    assert run.stderr.count("in test_all_wait_for_a_message_that_nobody_sends") == 3


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("file", "words", "told"),
    [
        ("hang.py", "rank_1_fails", "rank 1 has a reason"),
        ("crash.py", "is_killed", "crash.py::test_rank_2_is_killed[np3]"),
        ("lost.py", "", "rank 1 lacks a library"),
    ],
)
def test_by_hand_a_rank_that_is_lost_is_named_and_nobody_waits_for_it(
    project: Path, file: str, words: str, told: str
) -> None:
    run = under_mpiexec(project, file, "-v", "-k", words)
    assert run.returncode != 0
    assert told in run.stdout + run.stderr


@pytest.mark.thorough
def test_where_no_test_asks_for_ranks_the_plugin_loads_nothing_and_changes_nothing(project: Path) -> None:
    (project / "test_plain.py").write_text(
        "import sys\ndef test_nothing_is_loaded(): assert not {'hpcdl', 'numpy', 'mpi4py'} & sys.modules.keys()\n"
    )
    assert outcomes(project, "test_plain.py") == {"test_nothing_is_loaded": ("passed", "")}
    run = under_mpiexec(project, "test_plain.py")
    assert run.returncode == 0 and run.stdout.count("1 passed") == 3


@pytest.mark.thorough
@pytest.mark.parametrize("page", ["test-your-own-mpi-code.md", "write-your-own.md"])
def test_a_reader_of_the_page_comes_to_the_same(page: str, tmp_path: Path) -> None:
    here = {name: value for name, value in environment().items() if not name.startswith("HPCDL_")}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    copied(ROOT / "docs" / "how-to" / page, tmp_path, here | {"PATH": path})


def test_run_ranks_gives_status_and_output() -> None:
    # One write each: print may write the line and its end apart, and the launcher mixes what the ranks write.
    run = run_ranks(2, "-c", r"import os; os.write(1, b'out\n'); os.write(2, b'err\n')", timeout_s=HANG_S)
    assert run.returncode == 0
    assert run.stdout.split() == ["out", "out"]
    assert run.stderr.split() == ["err", "err"]


@pytest.mark.thorough
def test_run_ranks_leaves_nothing_behind_after_its_limit() -> None:
    code = "from mpi4py import MPI; import os, time; print(f'pid={os.getpid()}', flush=True)"
    code += "; print(*(line for line in open('/proc/self/maps') if '/dev/shm/' in line), flush=True); time.sleep(1e6)"
    with pytest.raises(TimeoutError, match="still running after 4 s") as caught:
        run_ranks(2, "-c", code, timeout_s=4)
    for pid in re.findall(r"pid=(\d+)", str(caught.value)):
        commands = Path(f"/proc/{pid}/cmdline")
        assert not commands.exists() or commands.read_text() == ""  # gone, or not yet collected by its parent
    assert not [*filter(os.path.exists, re.findall(r"/dev/shm/(?:mpich_shm_|sm_segment)\S+", str(caught.value)))]


def test_a_job_leaves_a_file_that_another_process_holds_open() -> None:
    with ExitStack() as stack:
        with Job(1, "-c", "pass") as job:
            job.process.wait(HANG_S)
            held = stack.enter_context(NamedTemporaryFile(dir="/dev/shm", prefix="mpich_shm_"))
        assert os.path.exists(held.name)
