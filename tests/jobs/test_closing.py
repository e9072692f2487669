"""The closing line of a job's log, and the chain of --requeue-at-limit. SLURM and the launcher are stand-ins."""

import signal
from math import inf

import pytest
from job_scripts import NOTE, finished, template

from hpcdl.cli.main import main
from hpcdl.jobs import job_report
from hpcdl.jobs.failure import failure_in
from hpcdl.jobs.outcome import Report, is_cut_off
from hpcdl.jobs.report import Collector

pytestmark = pytest.mark.real_start

OUT_OF_MEMORY = "was killed by SIGKILL, which usually comes from the out-of-memory killer"


@pytest.mark.parametrize(
    ("line", "failure"),
    [
        ("h2: task 3: Killed", f"rank 3 on h2 {OUT_OF_MEMORY}"),
        ("h2: task 3: Segmentation fault (core dumped)", "rank 3 on h2 was killed by SIGSEGV"),
        ("h2: task 13: Out Of Memory", "rank 13 on h2 ran out of memory"),
        ("h[2-3]: tasks 2-3,5: Exited with exit code 4", "one of the ranks 2-3,5 on h[2-3] exited with status 4"),
        ("Node failure on h2", "rank 0 on h1 was killed by SIGTERM"),
    ],
)
def test_sruns_first_error_about_a_task_names_the_rank(line, failure):
    assert failure_in(f"step 1\nsrun: error: {line}\nsrun: error: h1: task 0: Terminated\n") == failure


@pytest.mark.parametrize("earlier", ["", "rank 2 on h3 ran out of memory"])
def test_only_the_first_failure_counts(earlier):
    collector = Collector(report := Report(), lambda: earlier)
    collector.record("h2:41/1", "failed", 1, text="raised ValueError")
    collector.record("h1:40/0", "failed", 139, text="was killed by SIGSEGV")
    assert report.failure == (earlier or "rank 1 on h2 raised ValueError")


def test_a_rank_reports_its_exceptions_type_and_not_its_text_which_may_quote_an_argument(monkeypatch):
    with Collector(report := Report()).serving(is_one_node=True) as destination:
        monkeypatch.setenv(job_report.RANK_VARIABLE, destination)
        monkeypatch.setattr(job_report, "local_addresses", {})
        try:
            int("hunter2")
        except ValueError:
            job_report.report_failure(1)
    assert report.failure.endswith(" raised ValueError")


@pytest.mark.parametrize(
    ("status", "report", "is_unfinished"),
    [
        (143, Report(failed_at=inf), True),
        (1, Report(failed_at=101), True),
        (1, Report(failed_at=99.9), True),
        (1, Report(failed_at=90), False),
        (0, Report(signals={signal.SIGTERM}), True),
        (0, Report(signals={signal.SIGTERM}, has_finished=True), False),
        (0, Report(signals={signal.SIGUSR1}), False),
    ],
)
def test_a_program_is_cut_off_unless_it_has_failed_or_finished_before_the_limit(status, report, is_unfinished):
    assert is_cut_off(report, status, terminated_at=100) == is_unfinished


SQUEUE = """[[ $* = *%r ]] && exec echo 7 $REASON
    [[ $* = *RestartCnt ]] && exec echo 7 $RESTARTS
    [ -e ending ] && exec echo 7 COMPLETING 1:00 0:00; echo 7 RUNNING 1:00:00 1:00:00"""
TERMINATED = "trap '' TERM; : > ending; kill $PPID; exit 143"
LAST = "The job is not queued again"
ENDINGS = {
    "finished": ("exit 0", "None", 0, f"finished. {LAST}."),
    "failed": (
        "report h2:9/3 failed '1 raised KeyError'; exit 1",
        "None",
        1,
        f"failed with status 1: rank 3 on h2 raised KeyError. {LAST}.",
    ),
    "limit": (TERMINATED, "TimeLimit", 75, "reached its time limit. The job is queued again (1 of at most 2 times)."),
    "cancelled": (TERMINATED, "None", 143, f"stopped from outside, as by scancel. {LAST}."),
}


@pytest.mark.thorough
@pytest.mark.parametrize("case", ENDINGS)
def test_a_chain_goes_on_only_at_the_limit_and_its_log_says_so(tmp_path, case):
    launch, reason, status, line = ENDINGS[case]
    options = {"programs": {"squeue": SQUEUE, "launch": launch}, "REASON": reason, "RESTARTS": "4"}
    run = finished(tmp_path, template("run"), "--requeue-at-limit", "2", "my.py", SLURM_RESTART_COUNT="4", **options)
    assert (run.status, run.closing, bool(run.requeued)) == (status, line, status == 75), run.log
    assert all(NOTE.match(each) and ", run 5: " in each for each in run.log.splitlines())


@pytest.mark.thorough
def test_the_log_knows_that_slurm_has_requeued_the_job(tmp_path):
    options = {"programs": {"squeue": SQUEUE, "launch": TERMINATED}, "REASON": "None", "RESTARTS": "1"}
    run = finished(tmp_path, template("run"), "my.py", **options)
    assert run.closing.startswith("stopped from outside. The job is queued again by SLURM") and not run.requeued


@pytest.mark.thorough
@pytest.mark.parametrize(("reason", "is_queued"), [("TimeLimit", True), ("None", False)])
def test_a_run_is_closed_before_slurm_kills_ranks_that_ignore_sigterm(tmp_path, reason, is_queued):
    launch = "trap '' TERM USR1; : > ending; kill $PPID; until grep -q 'The job is' log; do sleep 0.02; done; exit 137"
    scontrol = '[ "$1" = show ] && echo "KillWait = 1 sec" || echo "$@" >> scontrol.log'
    programs = {"squeue": SQUEUE, "launch": launch, "scontrol": scontrol}
    run = finished(tmp_path, template("run"), "--requeue-at-limit=2", "my.py", programs=programs, REASON=reason)
    assert run.log.count("The job is") == 1 and run.requeued == ["requeue 7"] * is_queued, run.log


@pytest.mark.thorough
def test_an_earlier_runs_error_in_the_log_is_not_this_runs(tmp_path):
    text = template("run", "echo 'srun: error: h1: task 0: Killed' >&2")
    programs = {"srun": "echo 'srun: error: h2: task 1: Bus error' >&2; exit 135"}
    run = finished(tmp_path, text, "my.py", programs=programs, LAUNCH="srun")
    assert run.closing == f"failed with status 135: rank 1 on h2 was killed by SIGBUS. {LAST}."


def test_hpcdl_job_writes_the_chain_into_a_script_of_the_same_length(monkeypatch, capsys):
    monkeypatch.setattr("hpcdl.cli.job.partitions", list)
    assert main(["job"]) == 0
    plain = capsys.readouterr().out
    assert main(["job", "--requeue-at-limit", "3"]) == 0
    assert capsys.readouterr().out == plain.replace('start "$@"', 'start --requeue-at-limit 3 "$@"') != plain
