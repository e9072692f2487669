"""Tests on ranks in another project: what fails on one rank, hangs or crashes is reported, and nothing else.

The project is a copy of tests/outside/. Starting ranks is the cost, so several functions read each run.
"""

import json
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from pages import ROOT, copied
from testing.projects import copy_outside, run, write

from hpcdl.testing.launch import environment

pytestmark = pytest.mark.thorough


@pytest.fixture
def project(tmp_path):
    return copy_outside(tmp_path)


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    """pytest starts three ranks, as on a login node where it must not start MPI itself."""
    words = ["-p", "hooks", "-o", "ranks_timeout=20000", "failing.py", "inside.py"]
    return run(copy_outside(tmp_path_factory.mktemp("started")), *words, MPI4PY_RC_INITIALIZE="0")


@pytest.fixture(scope="module")
def by_hand(tmp_path_factory):
    """The user starts three ranks."""
    words = ["-p", "hooks", "-o", "ranks_timeout=20000", "failing.py", "by_hand.py", "inside.py"]
    return run(copy_outside(tmp_path_factory.mktemp("by_hand")), *words, ranks=3)


@pytest.fixture(params=["started", "by_hand"])
def done(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def dying(tmp_path_factory):
    """pytest starts ranks, and new ones after each death. It waits only briefly for the exit of the first job."""
    project = copy_outside(tmp_path_factory.mktemp("dying"))
    conftest = """
from unittest.mock import patch
from hpcdl.testing import job
def wait(self, wait=job.RankJob.wait):
    with patch.object(job, "START_LIMIT_S", 0.5 if self.size == 1 else 900):
        return wait(self)
job.RankJob.wait = wait
"""
    write(project, conftest=conftest)
    return run(project, "dying.py", "-o", "ranks_ahead=true")


def is_by_hand(done):
    return done.folder.parent.name.startswith("by_hand")


def failure(done, name):
    """Return the text of a test that must have failed, once."""
    assert (done.status, done.verdicts.get(name)) == (1, "failed"), done.output
    return done.texts[name]


def test_tests_that_pass_skip_or_xfail_on_all_ranks_keep_their_verdict(done):
    expected = {
        "test_passes[np3]": "passed",
        "test_skips_a_subtest[np3]": "skipped",  # as JUnit files have it, although the test passes
        "test_skips_everywhere[np3]": "skipped",
        "test_fails_as_expected[np3]": "xfailed",
        "test_fails_as_expected_on_rank_1[np3]": "xfailed",
        "test_passes_unexpectedly[np3]": "failed",
        "TestFirst::test_method[np3]": "failed",
        "TestSecond::test_method[np3]": "passed",
        "test_deselected[np3]": None,
    }
    assert {name: done.verdicts.get(name) for name in expected} == expected, done.output
    assert "together" in done.texts["test_skips_everywhere[np3]"]
    assert 'name="no JSON" value="1j"' in next(done.folder.glob("report-*.xml")).read_text()


@pytest.mark.parametrize("rank", [0, 2])
def test_a_failure_on_one_rank_is_shown_once_with_the_output_of_each_rank(done, rank):
    text = failure(done, f"test_fails_on_rank_{rank}[np3]")
    assert re.findall(r"Rank (\d) of 3 failed \(call\)", text) == [str(rank)]
    assert f"assert {rank} != {rank}" in text
    shown = done.output.partition(f"_ test_fails_on_rank_{rank}[np3] _")[2].partition("\n____")[0]
    sections = re.findall(r"Captured stdout call(?: \(rank (\d)\))? -+\nrank (\d) was here", shown)
    assert sections == [("", str(rank)), *((other, other) for other in "012" if other != str(rank))]
    assert "skipped" not in text and "different tests" not in text


def test_failures_at_one_line_share_a_traceback_and_others_do_not(done):
    text = failure(done, "test_fails_on_all_ranks[np3]")
    assert text.count("def test_fails_on_all_ranks") == 1 and re.findall(r"in detail (\d)", text) == ["0"]
    assert re.findall(r"(?m)^Rank (\d) failed there, too: ValueError: \1 is wrong$", text) == ["1", "2"]
    text = failure(done, "test_fails_at_two_lines[np3]")
    assert re.findall(r"Rank (\d) of 3 failed", text) == ["1", "2"] and "there, too" not in text


@pytest.mark.parametrize("phase", ["setup", "teardown"])
def test_a_failure_in_a_fixture_names_its_rank_and_phase(done, phase):
    for rank in (0, 1):
        assert f"Rank {rank} of 3 failed ({phase})" in failure(done, f"test_fails_in_{phase}[{rank}-np3]")
        assert f"ERROR at {phase} of test_fails_in_{phase}[{rank}-np3]" in done.output


def test_each_failed_subtest_is_named(done):
    assert re.findall(r"(?m)^SUBFAILED\(number=(\d)\) failing.py::test_fails_in_subtests", done.output) == ["0", "2"]
    assert "contains 2 failed subtests" in done.texts["test_fails_in_subtests[np3]"]


def test_a_skip_on_some_ranks_is_a_failure_that_lists_all_ranks(done):
    text = failure(done, "test_skips_on_rank_0[np3]")
    assert re.search(r"Rank 0 of 3 skipped \(call\):\n.*failing\.py:\d+: Skipped: alone", text)
    assert "on all ranks or on none:\n  rank 0 skipped\n  rank 1 passed\n  rank 2 passed" in text
    assert "Rank 2 skipped there, too\n" in failure(done, "test_skips_on_two_ranks[np3]")
    assert re.findall(r"reason (\d)", failure(done, "test_skips_for_two_reasons[np3]")) == ["1", "2"]


def test_neither_a_skip_nor_an_expected_failure_hides_another_ranks_failure(done):
    text = failure(done, "test_skips_and_fails[np3]")
    assert "assert 1 != 1" in text and "on all ranks or on none" not in text
    text = failure(done, "test_fails_unexpectedly_on_rank_1[np3]")
    assert "ValueError: not expected" in text and "failed as expected" in text and "KeyError: 'foreseen'" in text


def test_ranks_that_run_different_tests_fail_them(done):
    assert "rank 0: failing.py::test_left[np3]\n  rank 1: failing.py::test_right" in failure(done, "test_left[np3]")
    assert "The ranks ran different tests" in failure(done, "test_right[np3]")


def test_ranks_give_each_test_a_communicator_and_a_time_limit(done):
    """The properties are the names in inside.py."""
    names = re.findall(r"(?m)^def (test_\w+)", (done.folder / "inside.py").read_text())[1:]
    skipped = ("test_imports_have", "test_results_arrive") if is_by_hand(done) else ()
    expected = {name: "skipped" if name.startswith(skipped) else "passed" for name in names}
    assert {name: done.verdicts.get(f"{name}[np3]") for name in names} == expected, done.output


def test_other_plugins_see_each_test_once_in_the_collected_order(done):
    reporter = "0" if is_by_hand(done) else "-1"
    assert [file.name for file in done.folder.glob("hooks*[0-9]")] == [f"hooks{reporter}"]
    events = re.findall(r"(?m)^(start|finish) .*?::(.*)", (done.folder / f"hooks{reporter}").read_text())
    assert events == [(event, name) for name in done.verdicts for event in ("start", "finish")]
    assert (done.folder / "finished").read_text().split() == [reporter]
    assert [*done.verdicts][:2] == ["test_passes[np3]", "test_fails_on_rank_0[np3]"]


def test_the_exit_of_the_ranks_has_a_limit(done):
    limits_s = [float(word) for word in (done.folder / "limits at exit").read_text().split()]
    assert limits_s and all(0 < each < 110 for each in limits_s)


def test_there_is_one_report_for_all_ranks(done):
    assert done.output.count("test session starts") == done.output.count("short test summary") == 1
    assert len([*done.folder.glob("report-*.xml")]) == 1


def test_last_failed_remembers_the_failures_on_ranks(started):
    remembered = json.loads((started.folder / ".pytest_cache/v/cache/lastfailed").read_text())
    failed = {name for name, verdict in started.verdicts.items() if "failed" in verdict.split()}
    assert {nodeid.partition("::")[2] for nodeid in remembered} == failed


def test_under_mpiexec_all_tests_run_on_its_ranks_unless_they_are_marked_for_other_counts(by_hand):
    for name in ("test_several_counts[np3]", "test_unmarked[np3]", "test_marked_parameter[3]"):
        assert by_hand.verdicts[name] == "passed"
    assert "Rank 1 of 3 failed" in failure(by_hand, "test_ordinary_fails_on_rank_1")
    assert by_hand.verdicts["test_other_counts[np3]"] == "skipped"
    assert "written for 2, 4 ranks, these are 3" in by_hand.texts["test_other_counts[np3]"]
    assert not [name for name in by_hand.verdicts if "np2" in name]


@pytest.mark.exhaustive
def test_after_a_death_the_remaining_tests_get_new_ranks_and_none_runs_twice(dying):
    assert re.search(
        r"The 2 ranks ended while this test ran, with status -?[1-9]", failure(dying, "test_rank_1_exits[np2]")
    )
    assert [dying.verdicts[f"test_{name}[np2]"] for name in ("before", "between", "after")] == ["passed"] * 3
    assert (dying.folder / "runs").read_text().split() == re.findall(r"test_\w+", " ".join(dying.verdicts))
    assert not [*(dying.folder / ".pytest_cache/d/ranks").iterdir()]


@pytest.mark.exhaustive
def test_a_hang_ends_at_its_limit_with_the_stacks_of_all_ranks(dying):
    text = failure(dying, "test_hangs[np2]")
    assert re.search(r"Rank 0 of 2 is still at dying.py::test_hangs\[np2\] after 2 s:\n.*in test_hangs\n", text)
    assert "Failed: Timeout (>2.0s)" in text and "Rank 1 of 2 failed" in text and "/pluggy/" not in text


@pytest.mark.exhaustive
def test_a_timeout_interrupts_ranks_that_are_not_in_mpi(dying):
    text = failure(dying, "test_sleeps[np2]")
    assert "Rank 1 failed there, too: Failed: Timeout (>2.0s)" in text and "ranks ended" not in text


@pytest.mark.parametrize("name", ["before_a_barrier_in_its_teardown", "while_rank_0_holds_the_interpreter"])
@pytest.mark.exhaustive
def test_a_stuck_rank_hides_no_failure(dying, name):
    text = failure(dying, f"test_fails_{name}[np2]")
    assert "AssertionError: rank 1 has a reason" in text and "not all ranks finished it" in text


@pytest.mark.exhaustive
def test_a_barrier_in_unittests_tear_down_hides_no_failure(dying):
    text = failure(dying, "TestUnittest::test_fails_before_a_barrier_in_tear_down[np2]")
    assert text.count("AssertionError: rank 1 has a reason") == 1 and "not all ranks finished it" in text


@pytest.mark.exhaustive
def test_ranks_that_have_all_failed_finish_a_slow_teardown(dying):
    assert "abnormally" not in failure(dying, "test_fails_everywhere_before_a_slow_teardown[np2]")


@pytest.mark.exhaustive
def test_a_hang_at_exit_fails_the_last_test(dying):
    assert dying.verdicts["test_skipped[np1]"] == "skipped"
    assert "had to be killed" in failure(dying, "test_hangs_at_exit[np1]")


@pytest.mark.exhaustive
def test_a_rank_that_has_failed_ends_the_job_with_its_error_and_the_others_stacks(dying):
    name = "test_fails_while_the_other_computes[np2]"
    assert dying.verdicts[name] == "skipped failed"  # its subtest, and itself
    text = dying.texts[name]
    assert "not all ranks finished it" in text and "ValueError: rank 0 has a reason" in text
    assert "on all ranks or on none" not in text
    stacks = text.partition("Rank 1 was here")[2]
    assert "in test_fails_while_the_other_computes" in stacks and "in sleep_for_ever" in stacks


@pytest.mark.exhaustive
def test_a_skip_on_one_rank_fails_without_a_timeout_and_a_slow_rank_may_still_skip(dying):
    assert dying.verdicts["test_skips_late[np2]"] == "skipped", dying.output
    text = failure(dying, "test_skips_while_the_other_waits[np2]")
    assert "Rank 1 of 2 skipped (call)" in text and "no data here" in text and "on all ranks or on none" in text


@pytest.mark.real_start
def test_under_mpiexec_a_hang_ends_at_its_limit_with_the_stacks_of_all_ranks(project):
    done = run(project, "dying.py::test_before", "dying.py::test_hangs", ranks=2)
    assert done.verdicts == {"test_before[np2]": "passed", "test_hangs[np2]": "failed"} and done.status, done.output
    assert "Rank 0 of 2 is still at dying.py::test_hangs[np2] after 2 s" in done.output
    assert "Rank 1 of 2 failed" in done.output and "1 failed, 1 passed" in done.output and "/pluggy/" not in done.output


@pytest.mark.real_start
@pytest.mark.parametrize("name", ["before_a_barrier_in_its_teardown", "while_rank_0_holds_the_interpreter"])
@pytest.mark.exhaustive
def test_under_mpiexec_a_stuck_rank_hides_no_failure(project, name):
    done = run(project, f"dying.py::test_fails_{name}", ranks=2)
    assert done.status != 0 and "AssertionError: rank 1 has a reason" in done.output, done.output


@pytest.mark.real_start
def test_under_mpiexec_a_rank_that_has_failed_ends_the_job_with_its_error_and_the_others_stacks(project):
    done = run(project, "dying.py", "-k", "other_computes", ranks=2)
    assert done.status != 0
    assert "test_fails_while_the_other_computes[np2]: not all ranks finished it" in done.output
    assert "ValueError: rank 0 has a reason" in done.output and "in sleep_for_ever" in done.output


def test_under_mpiexec_an_import_error_on_one_rank_stops_all_and_is_shown_once(project):
    done = run(project, "lost.py", ranks=2)
    assert done.status == pytest.ExitCode.INTERRUPTED and "Rank 1 of 2 failed (collect" in done.output
    assert done.output.count("E   ImportError: rank 1 lacks a library") == 1


def test_under_mpiexec_a_file_that_one_rank_skips_fails_its_tests(project):
    text = failure(run(project, "lost.py", ranks=2, SKIP="1"), "test_that_rank_0_could_run[np2]")
    assert "Rank 1: this test was not collected" in text and "rank 1 lacks a library" in text


@pytest.mark.skipif(not find_spec("pytest_cov"), reason="pytest-cov is not installed")
@pytest.mark.parametrize("ranks", [0, 2])
@pytest.mark.exhaustive(only="0")
def test_coverage_measures_all_ranks(project, ranks):
    done = run(
        project,
        "covered.py",
        "--cov=covered",
        "--cov-branch",
        "--cov-report=term-missing",
        "--cov-fail-under=80",
        ranks=ranks,
    )
    assert done.status == 0 and re.search(r"(?m)^covered\.py +6 +1 +4 +1 +80% +10$", done.output), done.output


@pytest.mark.parametrize("page", ["testing.md", "collectives/your-own.md"])
@pytest.mark.exhaustive
def test_the_commands_of_a_page_print_what_it_shows(page, tmp_path):
    here = {name: value for name, value in environment().items() if not name.startswith("HPCDL_")}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    copied(ROOT / "docs" / page, tmp_path, here | {"PATH": path})
