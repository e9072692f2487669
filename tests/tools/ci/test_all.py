"""`make test-all` resumes: it skips the parts that have passed on this tree, and says which are left."""

import os
import re
import shutil
import subprocess

import pytest
from limits import HANG_S
from pages import ROOT

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")]

# A step runs as `python3 cpu.py FILE COMMAND...`. This runs no command, but does $ACTION in place of the one in $AT.
PYTHON = """#!/bin/bash
echo 0 > "$2"
echo "${*:3}" >> build/commands
[ "${*:3}" != "${AT-}" ] || eval "$ACTION"
"""
STEP_OF_GPUS = "make test-nvrtc"


def git(tree, *words):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false", *words]
    return subprocess.check_output(command, cwd=tree, text=True, timeout=HANG_S)


@pytest.fixture
def tree(tmp_path):
    """A repository with the real scripts, whose steps do nothing."""
    shutil.copytree(
        ROOT / "tests/tools/ci", tmp_path / "tests/tools/ci", ignore=shutil.ignore_patterns("*.py", "__pycache__")
    )
    with open(tmp_path / "tests/tools/ci/steps.sh", "a") as steps:
        steps.write("compile_torch() { :; }\nci() { step make check; }\n")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python3").write_text(PYTHON)
    (tmp_path / "bin/python3").chmod(0o755)
    (tmp_path / ".gitignore").write_text("build/\n")
    (tmp_path / "source.py").write_text("")
    for command in "init", "add --all", "commit -m start":
        git(tmp_path, *command.split())
    return tmp_path


def run(tree, *parts, **variables):
    """Return the script's status, the parts that it has set out to run, and those that it says are left."""
    (tree / "build/commands").unlink(missing_ok=True)
    env = {"PATH": f"{tree}/bin:{os.environ['PATH']}", **variables}
    # A background job, as one of CI's two lanes is, ignores SIGINT.
    command = ["env", "--default-signal=INT", "bash", "tests/tools/ci/all.sh", *parts]
    done = subprocess.run(command, cwd=tree, env=env, capture_output=True, text=True, timeout=HANG_S)
    to_run = re.search(r"== parts to run: (.*)", done.stdout)
    left = re.search(r"== parts left on this tree: (.*)\n\Z", done.stdout)
    assert left, done.stdout + done.stderr
    return done.returncode, to_run[1].split() if to_run else [], left[1].split()


def commands(tree):
    return (tree / "build/commands").read_text().splitlines()


def test_only_the_part_that_has_failed_runs_again(tree):
    status, parts, left = run(tree, AT=STEP_OF_GPUS, ACTION="exit 1")
    assert (status, left) == (1, ["gpus"]) and {"ci", "gpus", "guests"} <= {*parts}

    assert run(tree) == (0, ["gpus"], ["none"])
    assert STEP_OF_GPUS in commands(tree) and not {"make check", "make test-arm"} & {*commands(tree)}

    assert run(tree) == (0, [], ["none"])
    assert not (tree / "build/commands").exists()


@pytest.mark.parametrize(("signal", "expected_status"), [("INT", 130), ("TERM", -15)])
@pytest.mark.exhaustive
def test_a_stopped_run_continues_with_the_part_that_it_was_in(tree, signal, expected_status):
    status, parts, left = run(tree, AT=STEP_OF_GPUS, ACTION=f"kill -{signal} $PPID")
    assert (status, left) == (expected_status, parts[parts.index("gpus") :])
    assert run(tree) == (0, left, ["none"])


def test_the_exhaustive_cases_have_one_name_and_pass_in_three_parts(tree):
    status, parts, left = run(tree, "exhaustive", AT="make test-gpu TIERS=exhaustive", ACTION="exit 1")
    assert (status, parts) == (1, ["ranks", "races", "launchers"]) and {*parts} & {*left} == {"races"}


def test_a_named_part_runs_although_it_has_passed(tree):
    assert "gpus" not in run(tree, "gpus")[2]
    status, parts, left = run(tree, "gpus", AT=STEP_OF_GPUS, ACTION="exit 1")
    assert (status, parts) == (1, ["gpus"]) and "gpus" in left


@pytest.mark.parametrize("change", ["echo >> source.py", "touch new.py", "rm source.py", "chmod +x source.py"])
def test_a_pass_counts_only_for_the_files_that_were_tested(tree, change):
    assert "ci" not in run(tree, "ci")[2]
    assert {"ci", "gpus"} <= {*run(tree, "gpus", AT=STEP_OF_GPUS, ACTION=change)[2]}


def test_a_pass_survives_the_commit_of_what_was_tested(tree):
    (tree / "new.py").write_text("")
    run(tree, "ci")
    assert git(tree, "status", "--short") == "?? new.py\n"
    git(tree, "add", "new.py")
    git(tree, "commit", "-m", "new")
    assert "ci" not in run(tree, "gpus")[2]


def test_a_pass_of_some_cases_does_not_count_for_all(tree):
    run(tree, "ci", ARGS="-k ring")
    assert "ci" in run(tree, "gpus")[2]


def test_without_git_no_part_is_skipped(tree):
    shutil.rmtree(tree / ".git")
    status, parts, left = run(tree)
    assert status == 0 and "ci" in parts and left == parts


def test_the_launchers_of_the_guest_take_turns_unless_all_cases_are_asked_for(tree):
    def launchers(seed):
        run(tree, "guests", SEED=seed)
        return next(each for each in commands(tree) if "cgroup" in each).partition("ARGS=")[2].split()

    assert sorted(name for seed in "123" for name in launchers(seed)) == sorted(launchers("all"))
    assert len(launchers("all")) == 3
