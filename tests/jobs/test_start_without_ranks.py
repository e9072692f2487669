"""What hpcdl start does with its options, signals and files, inside the test's process: no rank is started."""

import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from job_scripts import ARRAY, JOB, install

from hpcdl.cli.main import main
from hpcdl.jobs import job, ranks, start, survivors
from hpcdl.jobs.choice import OPEN_MPI, Launch
from hpcdl.jobs.idle_step import idle_step
from hpcdl.jobs.outcome import Outcome
from hpcdl.jobs.site import JobError, Mpi
from hpcdl.jobs.supervisor import SIGNALS, Supervisor, lasted

pytestmark = pytest.mark.real_start


@pytest.fixture(autouse=True)
def inside_a_job(tmp_path, monkeypatch):
    install(
        tmp_path / "bin", srun=":", launch=":", squeue="echo 7 RUNNING 1:00:00 1:00:00", scontrol='echo "$@" >> log'
    )
    for name, value in (JOB | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "LAUNCH": "launch"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("PYTHON", raising=False)
    monkeypatch.chdir(tmp_path)
    handlers = {number: signal.signal(number, signal.SIG_DFL) for number in SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def started(monkeypatch):
    """Run the command with ranks that end as given. Return its status, and what it has done."""

    def choose(variables, launcher_args, **options):
        return Launch(["launch", *launcher_args], variables, 4, Mpi("MPICH"), [])

    def run(words, outcome=Outcome(0)):  # noqa: B008
        done = SimpleNamespace(ranks=Mock(return_value=outcome), requeue=Mock(return_value=True), alarm=Mock())
        monkeypatch.setattr(start, "choose", choose)
        monkeypatch.setattr(start, "run_ranks", done.ranks)
        monkeypatch.setattr(start, "_stop_file", Mock())
        monkeypatch.setattr(job, "requeue", done.requeue)
        monkeypatch.setattr(job.Clock, "alarm", done.alarm)
        done.status = main(["start", *words])
        return done

    return run


@pytest.mark.parametrize(("words", "margin_s"), [("", 120), ("--stop-before 0s", 0), ("--stop-before=5min", 300)])
def test_the_margin_is_the_users_or_else_the_default(started, words, margin_s):
    (margin,) = started([*words.split(), "my.py"]).alarm.call_args.args
    assert margin(job.Record("RUNNING", 3600, 3600)) == margin_s


@pytest.mark.parametrize(
    ("words", "line", "can_save"),
    [
        ("my.py --dry-run", "launch PYTHON -m hpcdl.run my.py --dry-run", True),
        ("--launcher-args=-v my.py", "launch -v PYTHON -m hpcdl.run my.py", True),
        ("-m hpcdl bench", "launch PYTHON -m hpcdl bench", False),
        ("--batch-per-rank 8 -m hpcdl train", "launch PYTHON -m hpcdl.run -m hpcdl train --batch-size 32", True),
        (
            "--batch-per-rank 8 -m hpcdl train --mode=local",
            "launch PYTHON -m hpcdl.run -m hpcdl train --mode=local",
            True,
        ),
    ],
)
def test_only_programs_that_can_save_are_asked_to_stop(started, words, line, can_save):
    done = started(words.split())
    _, launcher, python_command, *_ = done.ranks.call_args.args
    assert " ".join([*launcher, *python_command]) == line.replace("PYTHON", sys.executable)
    assert done.alarm.called == can_save


@pytest.mark.parametrize(
    ("outcome", "epilog", "status", "is_queued"),
    [
        (Outcome(75, True), "true", 75, True),
        (Outcome(75, False), "true", 75, False),
        (Outcome(75, True), "exit 4", 4, False),
        (Outcome(0), "false | true", 1, False),
        (Outcome(0), "kill -9 $$", 137, False),
        (Outcome(3), "exit 4", 3, False),
    ],
)
def test_a_failed_epilog_fails_the_job_unless_the_ranks_have(started, outcome, epilog, status, is_queued):
    done = started(["--epilog", epilog, "my.py"], outcome)
    assert (done.status, done.requeue.called) == (status, is_queued)


@pytest.mark.parametrize(("variables", "name"), [({}, "7"), (ARRAY, "7_1"), (ARRAY | {"SLURM_JOB_ID": "9"}, "7_1")])
def test_only_this_task_of_an_array_is_requeued(tmp_path, monkeypatch, variables, name):
    for each in variables.items():
        monkeypatch.setenv(*each)
    assert job.requeue(lambda: False) and (tmp_path / "log").read_text() == f"requeue {name}\n"


@pytest.mark.parametrize("number", SIGNALS)
def test_only_the_users_two_signals_do_not_cancel_the_job(number):
    supervisor = Supervisor()
    signal.raise_signal(number)
    is_cancelled = number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    assert supervisor.is_cancelled == is_cancelled
    if is_cancelled:
        assert supervisor.run(["touch", "started"], os.environ) == 143 and not os.path.exists("started")


def test_a_signal_that_nohup_ignores_stays_ignored():
    for number in signal.SIGHUP, signal.SIGUSR1:
        signal.signal(number, signal.SIG_IGN)
    Supervisor()
    assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN != signal.getsignal(signal.SIGUSR1)


def test_a_condition_counts_from_when_it_was_first_seen(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("hpcdl.jobs.supervisor.time", clock)
    has_lasted, found = lasted(lambda: now in (5, 9), 10), []
    for now in (0, 5, 9, 14, 15):  # noqa: B007
        found.append(has_lasted())
    assert found == [False, False, False, False, True]


@pytest.mark.parametrize(
    ("version", "variable", "daemon"),
    [("4.1.4", "OMPI_MCA_orte_launch_agent", "orted"), ("5.0.11", "PRTE_MCA_prte_launch_agent", "prted")],
)
def test_open_mpis_daemons_are_shielded_under_their_own_names(version, variable, daemon, monkeypatch):
    tool = ranks.python_tool  # a space in its paths, as this checkout may have, turns the shield off
    monkeypatch.setattr(ranks, "python_tool", lambda *words: [word.replace(" ", "_") for word in tool(*words)])
    supervisor = Mock(is_asked=False, is_cancelled=False, run=Mock(return_value=0))
    mpi = Mpi(OPEN_MPI, f"Open MPI v{version}")
    ranks.run_ranks(
        supervisor, ["mpiexec", "--wdir", "lossrun"], ["python", "my.py", "--name", "srun"], {}, mpi, Mock()
    )
    *_, signals, program = supervisor.run.call_args.args[1][variable].split()
    assert program == daemon and {*map(int, signals.split(","))} == {signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM}


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({}, "SHIELD"),
        (
            {"HYDRA_BOOTSTRAP": "slurm", "HYDRA_LAUNCHER_EXTRA_ARGS": "--external-launcher"},
            "--external-launcher SHIELD",
        ),
        ({"HYDRA_LAUNCHER": "ssh"}, ""),
    ],
)
def test_mpichs_daemons_are_shielded_only_where_srun_starts_them(variables, words, monkeypatch):
    monkeypatch.setattr(ranks, "python_tool", lambda *words: ["SHIELD"])
    supervisor = Mock(is_asked=False, is_cancelled=False, run=Mock(return_value=0))
    ranks.run_ranks(supervisor, ["mpiexec"], ["python", "my.py"], variables, Mpi("MPICH"), Mock(), is_plain=True)
    assert supervisor.run.call_args.args[1].get("HYDRA_LAUNCHER_EXTRA_ARGS", "") == words


SURVIVORS = {
    "finished": ("echo 3 > $STATUS", 3, 1),
    "never connected": (":", "no rank has come to the end", survivors.TRIES),
    "all lost": (": > $HPCDL_BEGUN", "no rank has come to the end", 1),
    "wrong usage": ("exit 2", "mpiexec ended with status 2", 1),
    "no number": ("echo done > $STATUS", "has written 'done'", 1),
}


@pytest.mark.parametrize("case", SURVIVORS)
def test_survivors_give_the_status_of_this_run_and_not_of_an_earlier_one(tmp_path, monkeypatch, case):
    script, expected, tries = SURVIVORS[case]
    monkeypatch.setenv("LIMIT", "0")
    (tmp_path / "status").write_text("0")
    command = ["sh", "-c", f"echo $SLURM_NO_KILL >> tries; {script}"]
    try:
        found = survivors.run_survivors(Supervisor(), command, {"STATUS": "status"}, OPEN_MPI)
    except JobError as error:
        found = str(error)
    assert found == expected or expected in found
    assert (tmp_path / "tries").read_text().split() == ["set"] * tries and not [*tmp_path.glob("status*")]


@pytest.mark.parametrize("name", ["hpcdl-9.stop", "hpcdl-7_1.stop"])
def test_a_task_of_an_array_has_a_stop_file_under_either_of_its_names(tmp_path, monkeypatch, name):
    for each in (ARRAY | {"SLURM_JOB_ID": "9", "SLURM_SUBMIT_DIR": str(tmp_path)}).items():
        monkeypatch.setenv(*each)
    for file in name, "hpcdl-7_2.stop":
        (tmp_path / file).touch()
    monkeypatch.setattr(start, "time", SimpleNamespace(sleep=Mock(side_effect=StopIteration)))
    monkeypatch.setattr(start.threading, "Thread", thread := Mock())
    is_requested = start._stop_file()
    with pytest.raises(StopIteration):  # after the thread's first look
        thread.call_args.kwargs["target"]()
    assert [is_requested(), is_requested()] == [True, False]
    assert [file.name for file in tmp_path.glob("*.stop")] == ["hpcdl-7_2.stop"]


@pytest.mark.parametrize(("options", "reports"), [([], True), (["--with-ft", "ulfm"], False)])
def test_ranks_report_unless_one_may_die_without_failing_the_job(options, reports):
    supervisor = Mock(is_asked=False, is_cancelled=False, run=Mock(return_value=0))
    ranks.run_ranks(supervisor, ["srun", *options], ["python", "my.py", "--with-ft"], {}, Mock(), Mock())
    assert ("HPCDL_REPORT" in supervisor.run.call_args.args[1]) == reports


@pytest.mark.parametrize("launcher", ["srun", "mpiexec"])
@pytest.mark.parametrize("may_filter", [False, True])
def test_a_request_waits_for_ranks_that_are_sure_to_listen_however_slowly_they_start(launcher, may_filter, monkeypatch):
    monkeypatch.setattr(ranks, "PATIENCE_S", 0)
    supervisor = Mock(is_asked=False, is_cancelled=False, run=Mock(return_value=0))
    ranks.run_ranks(
        supervisor, [launcher], ["python", "my.py"], {}, Mock(), Mock(), is_plain=True, may_filter=may_filter
    )
    assert supervisor.run.call_args.kwargs["is_ready"]() == may_filter


def test_the_idle_step_gets_none_of_the_ranks_options(tmp_path):
    install(tmp_path / "bin", srun="env > new; mv new variables; cat")
    names = "SLURM_CPUS_PER_GPU SLURM_GPUS_PER_NODE SLURM_NTASKS_PER_GPU SLURM_TRES_PER_TASK SLURM_GPU_BIND SRUN_OUTPUT"
    with idle_step(os.environ | dict.fromkeys(names.split(), "2"), print, lambda: True):
        while not (tmp_path / "variables").exists():
            time.sleep(0.01)
    passed = {line.partition("=")[0] for line in (tmp_path / "variables").read_text().splitlines()}
    assert "SLURM_JOB_ID" in passed and not passed & {*names.split()}


def test_a_shielded_program_outlives_the_signal():
    command = [
        *ranks.python_tool("shield.py", signal.SIGUSR1),
        sys.executable,
        "-Sc",
        "import os; os.kill(os.getpid(), 10); os._exit(3)",
    ]
    assert subprocess.run(command).returncode == 3
