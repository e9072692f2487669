"""A job of a script that spawns, on a real SLURM: a request to stop reaches the workers, and their status the job."""

import sys

import pytest
from job_scripts import template
from ulfm import IS_OURS, PYTHON

from cluster.slurm import LINUXPROC, PREEMPTION, TASKS, Slurm, missing, until
from cluster.test_jobs import OFI, WANTED, variables

pytestmark = [
    pytest.mark.real_start,
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs these"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    pytest.mark.skipif(IS_OURS, reason="the run under MPICH covers both MPIs"),
    pytest.mark.skipif(not PYTHON.exists(), reason="there is no Open MPI (make venv MPI=openmpi)"),
    pytest.mark.exhaustive,
]

PROGRAM = """
import os, pathlib, signal, sys, time
import torch, torch.distributed as dist

def work(index, way):
    dist.init_process_group("gloo", rank=int(os.environ["GROUP_RANK"]), world_size=2)
    rank, asked = dist.get_rank(), []
    ready = pathlib.Path(f"ready-{rank}-{dist.group.WORLD.name()}").touch
    if way in ("preemption", "wrong_save"):
        import hpcdl
        with hpcdl.preemption() as stop:
            ready()
            while not stop():
                time.sleep(0.2)
    else:
        signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
        ready()
        if way == "left_waiting" and rank == 1:
            dist.barrier()
        while not asked:
            time.sleep(0.2)
    if way == "wrong_save" and rank == 0:
        dist.barrier()
    time.sleep(3 * (rank == 0))  # a second signal would come, and a launcher would kill this worker
    assert len(asked) <= 1
    pathlib.Path(f"saved-{rank}").touch()
    sys.exit(75)

if __name__ == "__main__":
    torch.multiprocessing.spawn(work, sys.argv[1:], nprocs=1)
"""
CASES = {  # the tracker, the launcher, the ranks on each node, the program, the request, and who saves
    "mpich-file": (TASKS, "mpich", 2, "preemption", "file", "01"),
    "openmpi": (TASKS, "openmpi", 1, "own_flag", "file", "01"),
    "openmpi-preempted": (TASKS, "openmpi", 2, "own_flag", "preempt", "01"),
    "openmpi-left_waiting": (TASKS, "openmpi", 1, "left_waiting", "USR1", "0"),
    "mpich-wrong_save": (TASKS, "mpich", 1, "wrong_save", "USR1", "1"),
    "srun-preempted": (TASKS, "srun", 2, "preemption", "preempt", "01"),
    "srun-all_are_signalled": (LINUXPROC, "srun", 1, "own_flag", "USR1", "01"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_request_reaches_the_workers_and_their_status_the_job(tmp_path, tmp_path_factory, case):
    tracker, launcher, per_node, way, request, savers = CASES[case]
    (tmp_path / "my.py").write_text(PROGRAM)
    (tmp_path / "job.sbatch").write_text(template("run"))
    env = variables(PYTHON=str(PYTHON) if launcher == "openmpi" else sys.executable, GLOO_SOCKET_IFNAME="eth0")
    if launcher == "srun":
        env |= OFI | {"LAUNCH": "srun --mpi=pmi2 --kill-on-bad-exit=1"}
    options = ["--nodes=2", f"--ntasks-per-node={per_node}", "--output=job-%j.log", "--requeue", "--time=30"]
    options += ["--partition=low", "--gres=seat"] if request == "preempt" else []
    with Slurm(2, tmp_path_factory.mktemp("slurm"), cpus=8, more=PREEMPTION, tracker=tracker) as slurm:
        job = slurm.submit(*options, "job.sbatch", "my.py", way, cwd=tmp_path, env=env)

        def has_ended():
            return job.states()[0] not in ("RUNNING", "COMPLETING", "SIGNALING")

        until(lambda: [*tmp_path.glob("job-*.log")], job.logs, "the job has started")
        until(lambda: len([*tmp_path.glob("ready-*")]) == 2 or has_ended(), job.logs, "the workers are ready")
        if request == "file":
            (tmp_path / f"hpcdl-{job.number}.stop").touch()
        elif request == "preempt":
            slurm.on(1, "sbatch", "--nodes=2", "--gres=seat", "--output=/dev/null", "--wrap=true")
        else:
            slurm.on(1, "scancel", f"--signal={request}", str(job.number))
        until(has_ended, job.logs, "the job has ended")
        state, log = job.states()[0], job.log()
    backend = "gloo" if launcher == "openmpi" else "hpcdl"  # Open MPI starts in workers on one node only
    assert (tmp_path / f"ready-0-{backend}").exists() and log.count("stays with gloo") == (backend == "gloo"), log
    assert sorted(file.name[-1] for file in tmp_path.glob("saved-?")) == [*savers], log
    if way == "wrong_save":
        assert state == "FAILED" and "is queued again" not in log, log
    else:
        assert state == "PENDING" and "is queued again" in log, log
