"""Real ranks that stop as people's programs do, with stand-ins for SLURM. cluster/stops.py has the whole table."""

import os
import signal
import sys

import pytest
from cluster.stops import LIGHTNING, NOT_AGREED, PRELUDE, WRONG_SAVE, program
from job_scripts import Run, finished, template
from limits import HANG_S

from hpcdl.jobs.job_report import REQUESTS
from hpcdl.jobs.reporter import has_signal
from hpcdl.launch.torchrun.launcher import _on_this_node
from hpcdl.testing import run_ranks
from hpcdl.testing.launch import is_open_mpi

pytestmark = [pytest.mark.real_start, pytest.mark.thorough]

STAND_INS = {
    "srun": 'while [[ $1 = -* ]]; do shift; done; echo $$ >> tasks; exec "$@"',
    "squeue": """[[ $* != *PreemptTime ]] || exec echo 7 2027-01-01T00:00:00
        [ -e ending ] || exec echo 7 RUNNING 1:00:00 1:00:00
        [[ $* = *%r ]] && echo 7 TimeLimit || echo 7 COMPLETING 1:00:00 0:00""",
    "scontrol": '[ "$1" = show ] && echo "KillWait = 10 sec" || echo "$@" >> scontrol.log',
}
NOT_PREEMPTED = {"squeue": "[[ $* = *PreemptTime ]] && echo 7 N/A || echo 7 RUNNING 1:00:00 1:00:00"}
QUEUED = ["requeue 7"]
IMPATIENT = "import hpcdl.launch.ending, hpcdl.diagnostics.watch\nhpcdl.diagnostics.watch.STUCK_S = 0\n"


class Job(Run):
    """A job of one node, whose ranks hpcdl start launches by mpiexec. With LAUNCH="srun" it has one rank."""

    def __init__(self, folder, text, ranks=2, programs=None, **env):
        self.ranks = ranks
        (folder / "my.py").write_text(text)
        env = {"LAUNCH": "", "SLURM_JOB_NUM_NODES": "1", "SLURM_TASKS_PER_NODE": str(ranks)} | env
        script = template("run", "unset SLURM_JOB_NODELIST")
        super().__init__(folder, script, "my.py", programs=STAND_INS | (programs or {}), **env)

    def until_ready(self):
        self.until(lambda: len([*self.folder.glob("at-?")]) == self.ranks)

    def ask(self):
        self.until_ready()
        self.process.send_signal(signal.SIGUSR1)

    def signal_steps(self, number):
        """Signal the tasks of the job's steps, once the idle one listens."""

        def tasks():
            return [*map(int, (self.folder / "tasks").read_text().split())]

        self.until_ready()
        self.until((self.folder / "tasks").exists)
        self.until(lambda: any(all(has_signal(pid, "SigCgt", each) for each in REQUESTS) for pid in tasks()))
        for pid in reversed(tasks()):  # the idle task first, since it ends with the rank
            os.kill(pid, number)

    @property
    def result(self):
        return self.status, self.requeued, (self.folder / "saved-0").exists()


DDP = """
import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
"""
SPAWNS = """
import torch

def work(index):
    global rank
    rank = index
    torch.distributed.init_process_group("gloo", rank=index, world_size=2)
    handle()
    if index:
        torch.distributed.barrier()
    until(lambda: asked)
    save()
    sys.exit(75)

if __name__ == "__main__":
    torch.multiprocessing.spawn(work, nprocs=2)
"""
PEERS = {
    "allreduce": program("own_flag"),
    "handler": program("exiting_handler"),
    "subprocess": program("subprocess"),
    "os_exit": program("own_flag").replace("sys.exit", "os._exit"),
    "exit_0": program("own_flag").replace("exit(75)", "exit()"),
    "large": PRELUDE + NOT_AGREED.format(step="hpcdl.allreduce(numpy.ones(1 << 21))"),
    "object": f"{PRELUDE}import hpcdl.torch\n" + NOT_AGREED.format(step="hpcdl.torch.broadcast_object(None)"),
    "backward": PRELUDE + DDP + NOT_AGREED.format(step="model(torch.ones(2)).sum().backward()"),
    "recv": PRELUDE + DDP + NOT_AGREED.format(step="torch.distributed.recv(torch.ones(2), 0)"),
    "one_handler": program("own_flag").replace("\nhandle()", "\nready() if rank else handle()"),
    "one_handler_exit_0": program("own_flag")
    .replace("\nhandle()", "\nready() if rank else handle()")
    .replace("exit(75)", "exit()"),
    "preemption_of_one_rank": program("preemption")
    .replace("preemption()", "preemption(MPI.COMM_SELF)")
    .replace("\nsave()", "\nhpcdl.allreduce(values) if rank else save()"),
    "spawn": PRELUDE.replace("MPI.COMM_WORLD.rank", "None") + SPAWNS,
    "destroyed": PRELUDE
    + DDP
    + NOT_AGREED.format(step="torch.distributed.barrier()").replace(
        "save()", "torch.distributed.destroy_process_group(); save(4)"
    ),
}


@pytest.mark.exhaustive(but=["allreduce", "subprocess", "preemption_of_one_rank"])
@pytest.mark.parametrize("case", PEERS)
def test_a_job_continues_though_its_ranks_do_not_agree_on_a_step(tmp_path, case):
    with Job(tmp_path, PEERS[case]) as job:
        job.ask()
        assert job.result == (75, QUEUED, True), job.log


# Rank 0 leaves at once, rank 1 waits for it in a collective, and rank 2 saves until both have given up.
THREE = f"""{IMPATIENT}{PRELUDE}
import atexit
hpcdl.launch.ending.STOPPING_S = 0
handle()
if rank == 1:
    atexit.register(pathlib.Path("given up").touch)
    hpcdl.allreduce(values)
until(lambda: asked)
if rank == 2:
    until(lambda: "rank 2: not stopped" in open("log").read() and os.path.exists("given up"))
    save(SECONDS)
sys.exit(75)
"""


@pytest.mark.parametrize(
    ("seconds", "result"), [("2", (75, QUEUED, True)), ("1 / 0", (1, [], False))], ids=["saves", "fails"]
)
@pytest.mark.exhaustive
def test_a_slow_save_decides_the_job_while_a_third_rank_waits_in_a_collective(tmp_path, seconds, result):
    with Job(tmp_path, THREE.replace("SECONDS", seconds), ranks=3) as job:
        job.ask()
        assert job.result == result, job.log


@pytest.mark.exhaustive(but="unasked")
@pytest.mark.parametrize("case", ["unasked", "failed_save", "killed"])
def test_a_rank_that_has_left_excuses_no_failure(tmp_path, case):
    text = {
        "unasked": PRELUDE + "ready()\nif rank: hpcdl.allreduce(values)",
        "failed_save": PRELUDE + NOT_AGREED.format(step="try: hpcdl.allreduce(values)\n    finally: save(1 / 0)"),
        "killed": program("own_flag").replace("sys.exit(75)", "os.kill(os.getpid(), 9)"),
    }
    with Job(tmp_path, text[case]) as job:
        if case != "unasked":
            job.ask()
        assert job.status not in (0, 75) and not job.requeued, job.log


CHECKPOINT = 'hpcdl.torch.save_checkpoint("saved", model=torch.nn.Linear(2, 1), step=1)'
MISTAKES = {
    **{way: program(way) for way in ("wrong_save", "mistake_after_save", "mistake_without_handler")},
    "checkpoint": f"{PRELUDE}import torch, hpcdl.torch" + WRONG_SAVE.format(collective=CHECKPOINT),
    "torch": PRELUDE + DDP + WRONG_SAVE.format(collective="torch.distributed.gather_object(0, [0, 0])"),
    "caught": PRELUDE + WRONG_SAVE.format(collective="try: hpcdl.allreduce(values)\n    finally: sys.exit(75)"),
}


@pytest.mark.exhaustive(but=["wrong_save", "mistake_without_handler"])
@pytest.mark.parametrize("case", MISTAKES)
def test_a_request_excuses_unequal_calls_only_in_a_program_with_its_own_handler(tmp_path, case):
    with Job(tmp_path, MISTAKES[case]) as job:
        job.ask()
        assert job.status not in (0, 75) and not job.requeued and 'my.py", line' in job.log, job.log


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["wrong_save", "mistake_without_handler"])
def test_unequal_calls_fail_a_container_job_too(tmp_path, way):
    (tmp_path / "my.py").write_text(program(way).replace('f"at-{rank}")', 'f"at-{rank}"); signal.raise_signal(10)'))
    run = finished(tmp_path, template("container"), "my.py", LAUNCH="srun")
    assert run.status not in (0, 75) and not run.requeued and 'my.py", line' in run.log, run.log


@pytest.mark.exhaustive(but="killed")
@pytest.mark.parametrize("at_limit", ["killed", "deaf"])
def test_peers_in_mpi4pys_calls_are_named_at_once_and_the_job_is_queued_at_its_limit(tmp_path, at_limit):
    action = {"killed": "SIG_DFL", "deaf": "SIG_IGN"}[at_limit]
    text = program("own_flag_mpi4py").replace("sys.exit", f"signal.signal(signal.SIGTERM, signal.{action}); sys.exit")
    with Job(tmp_path, text, shell=("env", "--default-signal=HUP", "bash")) as job:  # the tests may run under nohup
        job.ask()
        job.until(lambda: "rank 0: stopped; rank 1: not stopped" in job.log)
        assert not job.requeued
        (tmp_path / "ending").touch()
        job.process.terminate()
        if at_limit == "deaf":
            job.until(lambda: job.requeued)
            job.process.send_signal(signal.SIGHUP)
        assert job.result == (75, QUEUED, True) and "a save may be incomplete" in job.log, job.log


UPLOADS = program("preemption").replace("sys.exit(75)", "until(lambda: rank)\nsys.exit(75)")


@pytest.mark.exhaustive(but="0")
@pytest.mark.parametrize("earlier_stops", [0, 2])
def test_a_job_whose_rank_still_uploads_at_the_limit_is_queued_but_not_a_third_time(tmp_path, earlier_stops):
    (tmp_path / ".hpcdl-7.unconfirmed").write_text(str(earlier_stops))
    programs = {"squeue": STAND_INS["squeue"].replace("2027-01-01T00:00:00", "N/A")}
    with Job(tmp_path, UPLOADS, programs=programs, shell=("env", "--default-signal=HUP", "bash")) as job:
        job.ask()
        job.until(lambda: "rank 0: not stopped; rank 1: stopped" in job.log)
        (tmp_path / "ending").touch()
        job.process.terminate()
        job.until(lambda: job.requeued or "is not requeued" in job.log)
        job.process.send_signal(signal.SIGHUP)
        assert job.status != 0 and job.requeued == QUEUED * (earlier_stops < 2), job.log


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["run", "container"])
def test_a_job_whose_saving_rank_is_left_waiting_ends_after_its_third_run(tmp_path, name):
    text = program("saver_stopped_first").replace('f"at-{rank}")', 'f"at-{rank}"); signal.raise_signal(10)')
    (tmp_path / "my.py").write_text(text)
    for _ in range(3):
        run = finished(tmp_path, template(name), "my.py", LAUNCH="srun")
    assert (run.status, run.requeued, run.leftovers) == (75, QUEUED * 2, []) and "preemption()" in run.log, run.log


EXITS_WITH_0 = f"{PRELUDE}handle()\nuntil(lambda: asked)\nraise SystemExit"
KILLED_AT_EXIT = """import atexit, signal
atexit.register(lambda: (signal.signal(signal.SIGTERM, signal.SIG_DFL), signal.raise_signal(signal.SIGTERM)))
"""
PREEMPTED = {
    "asyncio-srun": (program("asyncio"), (75, QUEUED, True)),
    "killed_at_exit-srun": (KILLED_AT_EXIT + program("agreed_flag"), (75, QUEUED, True)),
    "exit_0-mpiexec": (EXITS_WITH_0, (75, QUEUED, False)),
    "exit_0-srun": (EXITS_WITH_0, (75, QUEUED, False)),
    "no_handler-srun": (program("no_handler"), (75, QUEUED, False)),
    "finishes-mpiexec": (
        f"{PRELUDE}ready()\nuntil(sys.modules['hpcdl.preemption'].stop_request)\nsave()",
        (0, [], True),
    ),
    "ignores-srun": (
        "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)" + program("no_handler"),
        (0, [], True),
    ),
}


@pytest.mark.exhaustive(but=["asyncio-srun", "exit_0-mpiexec", "finishes-mpiexec"])
@pytest.mark.parametrize("case", PREEMPTED)
def test_a_preempted_job_continues_unless_it_has_finished(tmp_path, case):
    text, result = PREEMPTED[case]
    with Job(tmp_path, text, 1, LAUNCH="srun" * case.endswith("srun")) as job:
        job.signal_steps(signal.SIGTERM)
        if case.startswith("ignores"):
            (tmp_path / "finish").touch()
        assert job.result == result and "hpcdl-signals" not in job.log, job.log


WARNED = {
    "exit_0-mpiexec": (EXITS_WITH_0, (0, [], False)),
    "exit_0-srun": (EXITS_WITH_0, (0, [], False)),
    "no_handler-srun": (program("no_handler"), (143, [], False)),
    "os_exit-srun": (program("agreed_flag").replace("sys.exit", "os._exit"), (75, QUEUED, True)),
    "killed_at_exit-srun": PREEMPTED["killed_at_exit-srun"],
}


@pytest.mark.exhaustive(but=["exit_0-srun", "os_exit-srun"])
@pytest.mark.parametrize("case", WARNED)
def test_after_sigterm_without_preemption_only_a_job_that_has_stopped_continues(tmp_path, case):
    text, result = WARNED[case]
    with Job(tmp_path, text, 1, NOT_PREEMPTED, LAUNCH="srun" * case.endswith("srun")) as job:
        job.signal_steps(signal.SIGTERM)
        assert job.result == result and "a preemption" not in job.log, job.log


@pytest.mark.exhaustive(but="warned-0")
@pytest.mark.parametrize("code", [0, 75])
@pytest.mark.parametrize("cause", ["warned", "preempted"])
def test_after_a_warning_a_rank_that_is_left_waiting_does_not_requeue_a_finished_job(tmp_path, cause, code):
    text = program("own_flag").replace("exit(75)", f"exit({code})")
    with Job(tmp_path, text, programs=NOT_PREEMPTED if cause == "warned" else {}) as job:
        job.signal_steps(signal.SIGTERM)
        assert job.result == (75, QUEUED * (cause == "preempted" or code == 75), True), job.log


@pytest.mark.exhaustive(but="own_flag")
@pytest.mark.parametrize("way", ["own_flag", "asyncio"])
def test_under_srun_a_signal_to_one_rank_is_a_request(tmp_path, way):
    with Job(tmp_path, program(way), 1, LAUNCH="srun") as job:
        job.until_ready()
        os.kill(int((tmp_path / "at-0").read_text()), signal.SIGUSR1)
        assert job.result == (75, QUEUED, True), job.log


def test_the_log_says_why_the_idle_step_has_ended(tmp_path):
    programs = {"srun": "echo srun: error: More processors requested than permitted >&2; exit 1"}
    with Job(tmp_path, program("no_handler"), 1, programs) as job:
        job.until(lambda: "scancel --signal may be missed: srun: error: More processors" in job.log)
        (tmp_path / "finish").touch()
        assert job.status == 0


@pytest.mark.exhaustive(only="asyncio")
@pytest.mark.parametrize("case", ["private", "asyncio", "exit_0"])
def test_a_stopped_container_job_ends_with_75(tmp_path, case):
    text = {"private": program("preemption"), "asyncio": program("asyncio"), "exit_0": EXITS_WITH_0}[case]
    (tmp_path / "my.py").write_text(text.replace('f"at-{rank}")', 'f"at-{rank}"); signal.raise_signal(signal.SIGTERM)'))
    (tmp_path / "private").mkdir()
    # The same path names another folder inside the container.
    launch = "HPCDL_REPORT=$PWD/private/${HPCDL_REPORT#$PWD/} " * (case == "private") + 'exec "$@"'
    run = finished(tmp_path, template("container"), "my.py", programs={"launch": launch})
    assert (run.status, run.requeued, run.leftovers) == (75, QUEUED * (case != "private"), []), run.log


def test_a_container_job_is_queued_though_srun_terminates_a_rank_that_is_exiting(tmp_path):
    text = """import atexit, signal, sys
atexit.register(signal.raise_signal, signal.SIGTERM)
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75))
signal.raise_signal(signal.SIGUSR1)
"""
    run = finished(tmp_path, template("container"), "-c", text, programs={"launch": 'exec "$@"'})
    assert (run.status, run.requeued) == (75, QUEUED), run.log


OWN_HANDLER = f"""{IMPATIENT}{PRELUDE}
hpcdl.launch.ending.STOPPING_S = 0
assert signal.set_wakeup_fd(-1) == -1  # or trio warns
handle(handler := lambda *_: None)
assert signal.getsignal(signal.SIGTERM) is signal.signal(signal.SIGTERM, signal.SIG_DFL) is handler
if sys.argv[1] == "asked":
    signal.raise_signal(signal.SIGUSR1)
if rank == 0:
    time.sleep(2 if sys.argv[1] == "asked" else 9999)
    print("saved")
sys.exit(75)
"""


@pytest.mark.exhaustive(but="asked")
@pytest.mark.parametrize("case", ["asked", "unasked"])
def test_outside_a_job_a_handlers_request_spares_a_slow_save_and_a_lone_75_ends_the_ranks(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = run_ranks(2, "-m", "hpcdl.run", "-c", OWN_HANDLER, case, timeout_s=HANG_S)
    assert (run.returncode, "saved" in run.stdout) == (75, case == "asked"), run.stderr


def test_two_runs_in_one_job_need_no_step(tmp_path):
    meet = (
        "import os, sys, time\nopen(sys.argv[1], 'w').close()\nwhile not os.path.exists(sys.argv[2]): time.sleep(0.1)"
    )
    (tmp_path / "meet.py").write_text(meet)
    run = f"{sys.executable} -m hpcdl run --standalone --nproc-per-node 1 meet.py"
    job = {} if is_open_mpi() else {"SLURM_NODELIST": "h1", "SLURM_NNODES": "1", "SLURM_JOBID": "7"}
    script = f"set -e; export SLURM_TASK_PID=$$; {run} a b & {run} b a; wait $!"
    done = finished(tmp_path, script, programs={"srun": "exit 9"}, **job)
    assert done.status == 0, done.log


def test_sallocs_shell_leaves_it_to_hydra_to_find_the_jobs_node(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("SLURM_TASK_PID", raising=False)
    assert _on_this_node("MPICH", 2, []) == ["-ppn", "2"]


@pytest.mark.skipif(not LIGHTNING.exists(), reason="make test-all installs Lightning")
@pytest.mark.exhaustive
def test_the_manuals_lightning_program_saves_and_continues(tmp_path):
    text, path = (
        program("lightning_as_in_the_manual"),
        os.pathsep.join([str(LIGHTNING), os.environ.get("PYTHONPATH", "")]),
    )
    with Job(tmp_path, text, PYTHONPATH=path) as job:
        job.signal_steps(signal.SIGTERM)
        assert job.result == (75, QUEUED, True), job.log
    steps = [int(line.split()[1]) for line in job.lines if line.startswith("step ")]
    (tmp_path / "finish").touch()
    with Job(tmp_path, text, PYTHONPATH=path) as job:
        assert job.status == 0 and [line for line in job.lines if line.startswith("step ")] == [f"step {steps[-1] + 1}"]
