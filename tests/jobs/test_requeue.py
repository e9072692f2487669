"""An unconfirmed stop is queued again, but not a third time in a row: by hpcdl start and by container.sbatch."""

import os
from random import Random

import pytest
from job_scripts import ARRAY, JOB, Run, finished, template

from hpcdl.jobs import job
from hpcdl.jobs.closing import Closer
from hpcdl.jobs.outcome import CANCELLATION, LIMIT, Outcome
from hpcdl.jobs.requeue import Requeuer

pytestmark = pytest.mark.real_start

# A letter for each run: its stop is unconfirmed or confirmed, it is preempted, or it loses a node.
HISTORIES = ["uuu", "uucuuu", "uupuuu", "uuluuu", "pppp", "cccc"]
# Or it runs into its time limit, stops for that limit, finishes, fails, or is cancelled.
OUTCOMES = {
    "t": Outcome(143, ended_by=LIMIT),
    "s": Outcome(75, True, has_stopped_for_limit=True),
    "0": Outcome(0, has_stopped_for_limit=True),
    "1": Outcome(1, has_stopped_for_limit=True),
    "x": Outcome(143, ended_by=CANCELLATION),
}


def is_last(history):
    return history.endswith("uuu")


@pytest.fixture
def stop(tmp_path, monkeypatch):
    """Return a function that plays one run of hpcdl start, and returns whether the job is queued again."""
    monkeypatch.setattr(os, "environ", JOB | {"SLURM_SUBMIT_DIR": str(tmp_path)})
    monkeypatch.setattr(job, "requeue", lambda is_too_late: True)
    monkeypatch.setattr(job, "is_requeued", lambda: False)

    def play(letter, most_at_limit=0):
        requeuer = Requeuer(most_at_limit)
        monkeypatch.setattr(job, "was_preempted", lambda: letter == "p")
        if letter == "l":
            return True
        closer = Closer(requeuer)
        closer.close(OUTCOMES.get(letter, Outcome(75, True, is_confirmed=letter == "c")), lambda: False)
        return closer.is_queued

    return play


def test_only_the_third_unconfirmed_stop_in_a_row_ends_the_job(stop, tmp_path, capsys):
    random = Random(0)
    for history in HISTORIES + ["".join(random.choices("uuucpl", k=12)) + "c" for _ in range(30)]:
        for run, letter in enumerate(history, 1):
            assert stop(letter) != is_last(history[:run]), history
            log = capsys.readouterr().err
            assert ("is not requeued" in log, "preemption()" in log) == (is_last(history[:run]), letter == "u")
            if is_last(history[:run]):
                break
        assert not [*tmp_path.iterdir()]


def test_a_chain_ends_with_its_program_or_after_that_many_limits_whatever_else_has_requeued_it(stop, tmp_path, capsys):
    random = Random(0)
    for _ in range(200):
        most = random.randint(1, 4)
        history = "".join(random.choices("tttscpl", k=8)) + random.choice("01x")
        for restarts, letter in enumerate(history):
            os.environ["SLURM_RESTART_COUNT"] = str(restarts)
            is_used_up = sum(map(history[: restarts + 1].count, "ts")) > most
            goes_on = letter not in "01x" and not is_used_up
            assert stop(letter, most) == goes_on, (history, most)
            assert ("is used up" in capsys.readouterr().err) == is_used_up
            if not goes_on:
                break
        assert not [*tmp_path.iterdir()]


def test_without_the_option_only_a_program_that_stops_continues_past_the_limit(stop, capsys):
    assert stop("s") and not stop("t")
    assert "--requeue-at-limit N continues" in capsys.readouterr().err


def test_a_chain_whose_count_cannot_be_stored_still_ends(stop):
    os.environ["SLURM_SUBMIT_DIR"] += "/missing"
    for restarts in range(4):
        os.environ["SLURM_RESTART_COUNT"] = str(restarts)
        assert stop("t", 3) == (restarts < 3)


def test_the_tasks_of_an_array_are_counted_apart(stop):
    for task in "001122":
        os.environ.update(ARRAY, SLURM_ARRAY_TASK_ID=task)
        assert stop("u")


def test_where_the_count_cannot_be_stored_every_restart_counts(stop):
    os.environ["SLURM_SUBMIT_DIR"] += "/missing"
    for restarts in range(3):
        os.environ["SLURM_RESTART_COUNT"] = str(restarts)
        assert stop("u") == (restarts < 2)


@pytest.mark.parametrize("seems_preempted", [False, True])
def test_without_slurms_answer_the_signal_tells_a_preemption(stop, monkeypatch, seems_preempted):
    assert stop("u") and stop("u")
    monkeypatch.setattr(job, "was_preempted", lambda: None)
    outcome = Outcome(75, True, is_confirmed=False, seems_preempted=seems_preempted)
    assert Requeuer().requeue(outcome, lambda: False) == seems_preempted


LAUNCHES = {
    "u": 'cd "$HPCDL_REPORT"; touch requested stopped unconfirmed',
    "c": 'cd "$HPCDL_REPORT"; touch requested stopped',
    "p": "exit 143",
    "l": "kill -9 $PPID",
}


@pytest.mark.thorough
@pytest.mark.parametrize("history", HISTORIES)
def test_container_sbatch_has_the_same_rule(tmp_path, history):
    for number, letter in enumerate(history, 1):
        programs = {"launch": LAUNCHES[letter], "squeue": f"echo {'2027-01-01T00:00:00' if letter == 'p' else 'N/A'}"}
        (tmp_path / "scontrol.log").unlink(missing_ok=True)
        run = finished(tmp_path, template("container"), "my.py", programs=programs)
        assert bool(run.requeued) == (letter != "l" and not is_last(history[:number])), run.log
        assert ("preemption()" in run.log) == (letter == "u")
    assert not run.leftovers


@pytest.mark.parametrize(
    ("notes", "reason", "is_queued"),
    [
        ("requested stopped", "TimeLimit", True),
        ("requested agreed", "TimeLimit", True),
        ("requested stopped", "None", False),
        ("requested", "TimeLimit", False),
    ],
    ids=["one_stopped", "all_save", "cancelled", "runs_on"],
)
def test_container_sbatch_requeues_a_stop_that_the_limit_cuts_off(tmp_path, notes, reason, is_queued):
    launch = f'(cd "$HPCDL_REPORT"; touch {notes}); : > ready; exec sleep 9999'
    squeue = f"[[ $* = *%r ]] && echo {reason} || echo N/A"
    with Run(tmp_path, template("container"), "my.py", programs={"launch": launch, "squeue": squeue}) as run:
        run.until_ready()
        run.process.terminate()
        assert (run.status, run.requeued) == ((75, ["requeue 7"]) if is_queued else (143, [])), run.log
