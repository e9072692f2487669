"""What takes a SLURM to see of jobs/, on four nodes: `tests/tools/ci/suite.sh cluster`; the rest is in tests/jobs."""

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from job_scripts import template
from limits import HANG_S
from pages import ROOT, SPEED_UPS
from startup import fork_server
from ulfm import PYTHON, needs_ulfm

from cluster.hosts import NAMES
from cluster.slurm import Job, Slurm, missing, until
from hpcdl.cli.job import sbatch_quote
from hpcdl.testing import run_ranks
from hpcdl.testing.launch import is_open_mpi, marked_pids

JOBS = ROOT / "jobs"
WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"
pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs these: a minute or two"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    pytest.mark.thorough,
]
OPEN_MPI = WANTED and is_open_mpi()
needs_mpich = pytest.mark.skipif(OPEN_MPI, reason="shown with MPICH alone")

# At 1 Gbit/s from host to host an epoch of sixteen steps takes a third of a second on any machine.
EPOCHS = 12
NODES = 3  # the fewest whose sum depends on its order
TRAINING = ("--epochs", str(EPOCHS), "--data", "mnist5k", "--batch-size", "256")
OFI = {"MPIR_CVAR_CH4_NETMOD": "ofi"}  # for MPICH under srun: see jobs/choice.py
ONE_A_NODE = "--ntasks-per-node=1"
RUN = JOBS / "run.sbatch"
TRAIN = (RUN, "-m", "hpcdl", "train", "--checkpoint=saved", "--checkpoint-every=5", "--resume", *TRAINING)


@pytest.fixture(scope="module")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Slurm]:
    with Slurm(4, tmp_path_factory.mktemp("slurm")) as slurm:
        yield slurm


def variables(**more: str) -> dict[str, str]:
    """All that a job is given; nothing that would help one template on this machine alone."""
    ours = {"PATH": os.environ["PATH"], "HOME": os.environ["HOME"], "PYTHON": sys.executable, "HPCDL_TUNING": "0"}
    # More ranks than cores, on several hosts: else each message takes milliseconds.
    return ours | SPEED_UPS | {"OMPI_MCA_mpi_yield_when_idle": "1"} | more


def trained(job: Job) -> tuple[dict[int, str], dict[str, bytes]]:
    """What a training came to: each epoch's line without its speed, and the last checkpoint's parameters."""
    import torch

    line = rf"^ +(\d+)/{EPOCHS} +(\d+(?: +\S+){{3}} +\S+%)"
    found = re.findall(line, job.log(), re.MULTILINE)
    newest = max(job.cwd.glob("saved/checkpoint-*"))
    assert json.loads((newest / "manifest.json").read_text())["ranks"] == NODES
    state = torch.load(newest / "model.pt", weights_only=True)["model"]
    return {int(epoch): line for epoch, line in found}, {name: each.numpy().tobytes() for name, each in state.items()}


@pytest.mark.exhaustive
def test_a_training_goes_on_to_the_same_bits_after_its_limit_and_after_the_loss_of_a_node(
    slurm: Slurm, tmp_path: Path
) -> None:
    env = variables(**fork_server.variables())
    job = slurm.submit(f"--nodes={NODES}", ONE_A_NODE, *TRAIN, cwd=tmp_path, env=env)
    job.wait_for(f" +1/{EPOCHS} ")
    slurm.on(1, "scancel", "--batch", "--signal=USR1", str(job.number))
    job.wait("PENDING")
    (stop,) = re.findall(r"stopped at step (\d+) by SIGUSR1", job.log())

    job.begin_now()
    done = len(trained(job)[0])
    job.wait_for(f" +{done + 2}/{EPOCHS} ")
    slurm.lose_node(NODES)
    job.wait("PENDING")
    slurm.bring_back(NODES)

    job.begin_now()
    job.wait("COMPLETED")
    first, second = map(int, re.findall(r"resuming from .*, step (\d+)", job.log()))
    assert first == int(stop) < second and job.log().count("stopped at step") == 1
    found = trained(job)
    assert sorted(found[0]) == list(range(1, EPOCHS + 1))
    if not OPEN_MPI:
        (tmp_path / "undisturbed").mkdir()
        job = slurm.submit(f"--nodes={NODES}", ONE_A_NODE, *TRAIN, cwd=tmp_path / "undisturbed", env=env)
        job.wait("COMPLETED")
        assert trained(job) == found


@needs_mpich
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "machines", [((2, 1), (1, 1)), ((3, 1), (2, 1), (2, 2)), ((4, 1), (3, 1), (4, 2))], ids=["2", "4", "8"]
)
def test_a_training_goes_on_on_as_many_ranks_as_there_are(slurm: Slurm, tmp_path: Path, machines) -> None:
    def losses_in(text: str) -> dict[int, float]:
        return {int(epoch): float(loss) for epoch, loss in re.findall(r"^ +(\d+)/\d+ +\S+ +\S+ +(\S+)", text, re.M)}

    env, losses = variables(**fork_server.variables()), dict[int, float]()
    for (nodes, each), epochs in zip(machines, (2, 4, 6), strict=False):
        machine = f"--nodes={nodes}", f"--ntasks-per-node={each}"
        words = *TRAIN, "--epochs", str(epochs)
        job = slurm.submit(*machine, *words, cwd=tmp_path, env=env)
        job.wait("COMPLETED")
        assert f"hpcdl train: ranks {nodes * each}, " in job.log()
        assert [*losses_in(job.log())] == [epochs - 1, epochs]
        losses |= losses_in(job.log())
    alone = run_ranks(1, "-m", "hpcdl", "train", *TRAINING, "--epochs", str(epochs), timeout_s=HANG_S)
    assert losses == pytest.approx(losses_in(alone.stdout), rel=0.01)


@pytest.mark.exhaustive
def test_a_cancelled_training_leaves_no_process_and_is_not_queued_again(slurm: Slurm, tmp_path: Path) -> None:
    mark = f"HPCDL_TEST_JOB={tmp_path}"
    words = ["--nodes=2", ONE_A_NODE, *TRAIN, "--epochs", "10000"]
    job = slurm.submit(*words, cwd=tmp_path, env=variables(HPCDL_TEST_JOB=str(tmp_path)))
    job.wait_for(" *1/10000 ")
    assert len(marked_pids(mark)) > 2
    slurm.on(1, "scancel", str(job.number))
    job.wait("CANCELLED")
    until(lambda: not marked_pids(mark), job.logs, "no process is left")
    assert job.states() == ["CANCELLED"]
    # Open MPI's daemons end at SLURM's SIGTERM, and the ranks with them.
    assert OPEN_MPI or "by SIGTERM" in job.log(), job.logs()


WHERE = """
import os, hpcdl
os.write(1, f"of {hpcdl.size()}, {hpcdl.local_size()} here, {os.environ['OMP_NUM_THREADS']} thread\\n".encode())
assert "mask_cpu" not in str(os.environ)
assert [int(os.environ[f"SLURM_{name}"]) for name in ("PROCID", "NTASKS", "NNODES")] == [hpcdl.rank(), 4, 2]
assert hpcdl.local_rank() == hpcdl.rank() % 2
"""


@pytest.mark.exhaustive
def test_a_job_is_what_its_file_says_also_from_an_interactive_session(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "where.py").write_text(WHERE)
    session = ["srun", "--mpi=pmi2", "-n1", "-c3", "--mem=100", "--cpu-bind=mask_cpu:0x1"]
    line = [*session, "sbatch", "--parsable", "--mem-per-cpu=200", str(RUN), "where.py"]
    job = Job(slurm, int(slurm.on(1, *line, cwd=tmp_path, env=variables()).split()[-1]), tmp_path)
    job.wait("COMPLETED")
    assert job.log().count("of 4, 2 here, 1 thread") == 4, job.log()


PLACES = """
import os, socket, hpcdl
os.write(1, f"rank {hpcdl.rank()} on {socket.gethostname()} sees {os.environ.get('CUDA_VISIBLE_DEVICES')}\\n".encode())
"""


@needs_mpich
@pytest.mark.exhaustive
def test_the_distribution_and_the_gpu_binding_that_sbatch_is_given_hold(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "places.py").write_text(PLACES)
    options = "--distribution=cyclic", "--gpus-per-node=2", "--gpu-bind=map_gpu:1,0"
    job = slurm.submit(*options, RUN, "places.py", cwd=tmp_path, env=variables())
    job.wait("COMPLETED")
    places = {f"rank {rank} on {NAMES}{rank % 2 + 1} sees {1 - rank // 2}" for rank in range(4)}
    assert places <= set(job.log().splitlines()), job.log()


@pytest.mark.exhaustive
def test_ranks_that_start_alone_end_the_job(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "places.py").write_text(PLACES)
    job = slurm.submit(RUN, "places.py", cwd=tmp_path, env=variables(LAUNCH="srun --mpi=none"))
    job.wait("FAILED")
    assert "says 4 processes, but MPI says this is rank 0 of 1" in job.log() and " sees " not in job.log(), job.log()


@needs_mpich
def test_hpcdl_job_writes_a_job_that_sbatch_takes_and_tells_of_one_that_it_does_not(slurm: Slurm) -> None:
    command = sys.executable, "-m", "hpcdl", "job", "--device=gpu"
    written = slurm.on(1, *command)
    assert "\n#SBATCH --cpus-per-task=2 " in written and "\n#SBATCH --partition" not in written
    assert "hpcdl: warning" not in written
    assert "Invalid feature specification" in slurm.on(1, *command, "--constraint=a|b")


@pytest.mark.exhaustive
def test_a_loop_of_ones_own_is_stopped_queued_again_and_finished(slurm: Slurm, tmp_path: Path) -> None:
    env = variables(**fork_server.variables())
    job = slurm.submit(ONE_A_NODE, RUN, ROOT / "examples" / "own_loop.py", "--epochs=8", cwd=tmp_path, env=env)
    job.wait_for("epoch 1: ")
    slurm.on(1, "scancel", "--batch", "--signal=USR1", str(job.number))
    job.wait("PENDING")
    job.begin_now()
    job.wait("COMPLETED")
    assert re.findall(r"^epoch (\d)", job.log(), re.M) == [*"12345678"] and "is queued again" in job.log(), job.log()


ON_THREE_RANKS = """
import pytest
pytestmark = pytest.mark.ranks(3)
def test_passes(comm): assert comm.allreduce(1) == 3
def test_fails_on_rank_1(comm): assert comm.rank != 1
def test_is_skipped(comm): pytest.skip("on all ranks")
"""


@needs_mpich
@pytest.mark.exhaustive
def test_srun_tests_on_the_ranks_that_it_has(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(ON_THREE_RANKS)
    (script := tmp_path / "test.sbatch").write_text(f"#!/bin/bash\nsrun --mpi=pmi2 {sys.executable} -m pytest\n")
    job = slurm.submit("--nodes=3", ONE_A_NODE, "--output=test-%j.log", script, cwd=tmp_path, env=variables(**OFI))
    job.wait("FAILED")
    assert job.log().count("1 failed, 1 passed, 1 skipped") == 1 and "Rank 1 of 3 failed" in job.log(), job.log()


@pytest.mark.exhaustive
@needs_mpich
def test_a_sweep_has_a_log_for_each_value_in_one_folder(slurm: Slurm, tmp_path: Path) -> None:
    env, words = variables(VALUES="ring halving"), "-m hpcdl train --epochs 1 --algorithm {} --log-dir by-{}"
    env |= fork_server.variables()
    job = slurm.submit("--array=0-1", "--nodes=1", RUN, *words.split(), cwd=tmp_path, env=env)
    job.wait("COMPLETED")
    logs = [*tmp_path.glob("by-*/log.jsonl")]
    found = [json.loads(log.read_text().splitlines()[0])["settings"] for log in sorted(logs)]
    assert [(each["algorithm"], each["ranks"]) for each in found] == [("halving", 2), ("ring", 2)]


@pytest.mark.exhaustive
def test_a_training_on_two_nodes_sums_its_short_arrays_in_the_checks_messages(slurm: Slurm, tmp_path: Path) -> None:
    env, words = variables(HPCDL_TRACE=str(tmp_path / "trace.json")), ("--epochs=1", "--model=cnn")
    env |= fork_server.variables()
    job = slurm.submit("--nodes=2", "--ntasks-per-node=2", JOBS / "train.sbatch", *words, cwd=tmp_path, env=env)
    job.wait("COMPLETED")
    assert re.search(r"hpcdl train: ranks 4, (.*\n)+batch 128, ", job.log()), job.log()
    assert [*tmp_path.glob(f"checkpoints-{job.number}/checkpoint-*")]
    assert '"radix"' in (tmp_path / "trace.json").read_text()


@needs_mpich
def test_sbatch_reads_a_quoted_value_as_it_was_given(slurm: Slurm, tmp_path: Path) -> None:
    value = '-my "lab" #1 \'s \\ $HOME `id` %j é\\'
    (script := tmp_path / "job").write_text(f"#!/bin/sh\n#SBATCH --comment={sbatch_quote(value)}  # why\ntrue\n")
    job = slurm.submit(script, cwd=tmp_path, env=variables())
    assert slurm.on(1, "squeue", "-h", "--states=all", f"--jobs={job.number}", "-o", "%k") == f"{value}\n"


@pytest.mark.exhaustive
@needs_mpich
def test_each_rank_takes_the_gpu_of_its_local_rank(slurm: Slurm, tmp_path: Path) -> None:
    """SLURM's GPUs are not real here, and a job that cannot use those that it was given fails."""
    job = slurm.submit("--gpus-per-node=2", RUN, "-m", "hpcdl.cli.gpu_example", cwd=tmp_path, env=variables())
    job.wait("FAILED")
    for rank in range(4):
        host, local = rank // 2 + 1, rank % 2
        line = f"rank {rank} on {NAMES}{host}: local rank {local}, CUDA_VISIBLE_DEVICES 0,1, would take cuda:{local}"
        assert line in job.log().splitlines(), job.log()
    assert "the job was given GPUs" in job.log() and ": right" not in job.log()


@needs_ulfm
@pytest.mark.exhaustive
def test_the_others_finish_the_training_when_a_node_is_lost(slurm: Slurm, tmp_path: Path) -> None:
    # Ranks on few cores may be silent for long, above all while they start.
    env = variables(SILENT="10", INTERFACE="eth0", PYTHON=str(PYTHON))
    job = slurm.submit("--nodes=3", JOBS / "fault_tolerant.sbatch", *TRAINING, cwd=tmp_path, env=env)
    job.wait_for(f" +2/{EPOCHS} ")
    slurm.lose_node(3)
    job.wait("COMPLETED")
    slurm.bring_back(3)
    log = job.log()
    assert re.search(r"ranks 2, 5 were lost in .*; 4 ranks continue$", log, re.MULTILINE), log
    assert re.search(r", lost ranks 2, left 4; largest difference of a parameter between ranks: 0$", log, re.MULTILINE)
    assert f" {EPOCHS}/{EPOCHS} " in log and not list(tmp_path.glob(".*.status"))


LOSES = """
import os, time, numpy as np, hpcdl
from mpi4py import MPI
hpcdl.allreduce(np.ones(3))
time.sleep(2)
if MPI.COMM_WORLD.rank == 3:
    os.kill(os.getpid(), 9)
hpcdl.allreduce(np.ones(3))
"""


@needs_mpich
@pytest.mark.exhaustive
def test_a_lost_rank_that_slurm_was_told_to_ignore_is_noticed_by_the_others(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "loses.py").write_text(LOSES)
    script = 'srun --mpi=pmi2 --kill-on-bad-exit=0 "$PYTHON" loses.py'
    options = ("--nodes=2", "--ntasks-per-node=2", "--output=log", f"--wrap={script}")
    job = slurm.submit(*options, cwd=tmp_path, env=variables(**OFI))
    job.wait("FAILED")
    log = (tmp_path / "log").read_text()
    # MPICH may crash in the MPI_Wait of a rank that waits for the lost one's message: then that rank is gone as well.
    gone = {"3", *re.findall(r"task (\d): Segmentation fault", log)}
    named = re.search(rf"hpcdl: rank (\d) \({NAMES}\d\) is gone \(killed, or exited abruptly\), and is awaited", log)
    assert named and named[1] in gone, log


@pytest.mark.parametrize("launch", ["", "srun --mpi=pmi2"][: 1 if OPEN_MPI else 2])
@pytest.mark.exhaustive(only="srun --mpi=pmi2")
def test_the_ranks_get_the_jobs_environment_whatever_sbatch_exports(slurm: Slurm, tmp_path: Path, launch: str) -> None:
    edit = f"export FROM_A_MODULE=1 MPIR_CVAR_CH4_NETMOD=ofi LAUNCH='{launch}'; PYTHON={sys.executable}"
    (tmp_path / "run.sbatch").write_text(template("run", edit))
    program = "import os; print('has', {'FROM_A_MODULE', 'OMP_NUM_THREADS'} <= {*os.environ})"
    job = slurm.submit("--export=NONE", ONE_A_NODE, "run.sbatch", "-c", program, cwd=tmp_path, env=variables())
    job.wait("COMPLETED")
    assert job.log().count("has True") == 2, job.log()


GROUP = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1))
print("rank", dist.get_rank(), "sum", int(x), os.uname().nodename, os.environ["SLURM_PROCID"], flush=True)
dist.destroy_process_group()
"""
LAUNCHERS = """#!/bin/bash
nodes=( $( scontrol show hostnames $SLURM_JOB_NODELIST ) )
head_node_ip=$(srun --nodes=1 --ntasks=1 -w "${nodes[0]}" hostname --ip-address)
srun $PYTHON -m hpcdl run --nnodes 2 --nproc_per_node 2 --rdzv_id 101 --rdzv_backend c10d \\
    --rdzv_endpoint "$head_node_ip:29500" -m group || exit
srun --nodes=1 --ntasks=1 -w "${nodes[1]}" $PYTHON -m hpcdl run --standalone --nproc_per_node=2 -m group
"""


@pytest.mark.exhaustive
def test_srun_may_start_one_launcher_a_node_as_for_torchtitan(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "group.py").write_text(GROUP)
    (script := tmp_path / "launchers.sbatch").write_text(LAUNCHERS)
    options = "--nodes=2", "--ntasks=2", "--gpus-per-task=2", "--cpus-per-task=2", "--output=%x-%j.log"
    env = variables(HOME=str(tmp_path), PYTHONPATH=os.environ.get("PYTHONPATH", ""), UCX_TLS="tcp,self,posix,cma")
    job = slurm.submit(*options, script, cwd=tmp_path, env=env)
    job.wait("COMPLETED")
    both = [f"rank {rank} sum 4 {NAMES}{1 + rank // 2} {rank}" for rank in range(4)]
    one = [f"rank {rank} sum 2 {NAMES}2 {rank}" for rank in range(2)]
    assert sorted(re.findall("^rank . sum.*", job.log(), re.MULTILINE)) == sorted(both + one), job.log()


STOPS_ONCE = """
import os, sys, time, hpcdl
if os.environ["SLURM_ARRAY_TASK_ID"] == "1":
    with hpcdl.preemption() as stop:
        print("running", flush=True)
        while not stop():
            time.sleep(0.05)
    sys.exit(75)
"""


@pytest.mark.exhaustive
def test_the_last_task_of_an_array_requeues_no_other(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "my.py").write_text(STOPS_ONCE)
    job = slurm.submit("--array=0-1", "--nodes=1", ONE_A_NODE, RUN, "my.py", cwd=tmp_path, env=variables())
    until(lambda: "running" in job.log() and "COMPLETED" in job.states(), job.logs, "only the last task runs")
    slurm.on(1, "scancel", "--batch", "--signal=USR1", f"{job.number}_1")
    until(lambda: not {"RUNNING", "COMPLETING"} & {*job.states()}, job.logs, "it has stopped")
    assert sorted(job.states()) == ["COMPLETED", "PENDING"]


def test_a_crash_fails_the_job_after_its_clean_up_and_holds_its_successor(slurm: Slurm, tmp_path: Path) -> None:
    (tmp_path / "my.py").write_text("1 / 0")
    (tmp_path / "mine.sbatch").write_text(template("run", "trap 'echo cleaned' EXIT", "\necho goes on"))
    job = slurm.submit("--nodes=1", ONE_A_NODE, "mine.sbatch", "my.py", cwd=tmp_path, env=variables())
    after = slurm.on(1, "sbatch", "--parsable", f"--dependency=afterok:{job.number}", "--wrap=true", cwd=tmp_path)
    job.wait("FAILED")
    assert "cleaned" in job.log().splitlines()
    assert Job(slurm, int(after.split()[-1]), tmp_path).states() == ["PENDING"]
