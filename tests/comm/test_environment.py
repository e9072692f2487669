"""Who has started this process, and how many: read from what launchers and SLURM put into the environment."""

import os
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.comm import launch as environment
from hpcdl.comm.launch import (
    BATCH,
    HYDRA,
    INTEL,
    NOBODY,
    OPEN_MPI,
    OWN_RUN_ID,
    SHELL,
    SRUN,
    TORCHRUN,
    UNKNOWN,
    classify,
    crowded,
    rank_variable_warning,
    singleton_error,
    under_launcher,
    world_size_warning,
)

# As they were found inside jobs of SLURM, MPICH 5.0, Open MPI 5.0 and Intel MPI 2021.
JOB = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NAME": "train",
    "SLURM_NTASKS": "4",
    "SLURM_NTASKS_PER_NODE": "2",
    "SLURM_JOB_NUM_NODES": "2",
    "SLURM_TASKS_PER_NODE": "2(x2)",
}
SALLOC = JOB | {"SLURM_JOB_NAME": "interactive"}
SBATCH = JOB | {"SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_TASK_PID": "99"}
STEP = SBATCH | {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3"}
PMI2 = STEP | {"PMI_FD": "11", "PMI_JOBID": "7.0", "PMI_RANK": "3", "PMI_SIZE": "4"}
PMIX = STEP | {"PMIX_RANK": "3", "PMIX_NAMESPACE": "slurm.pmix.7.0"}
MPICH = {"PMI_FD": "9", "PMI_RANK": "1", "PMI_SIZE": "4", "MPI_LOCALNRANKS": "4", "MPI_LOCALRANKID": "1"}
IMPI = MPICH | {"I_MPI_HYDRA_UUID": "c3", "HYDRA_BSTRAP_NODE_ID": "0"}
OMPI = {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "4", "PMIX_RANK": "1"}
# mpiexec starts one process a node by srun, and those start the ranks.
IN_SLURM = STEP | MPICH | {"SLURM_NTASKS": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_TASKS_PER_NODE": "1(x2)"}
TORCH = {"TORCHELASTIC_RUN_ID": "x", "RANK": "1", "WORLD_SIZE": "8", "LOCAL_RANK": "1"}


@pytest.mark.parametrize(
    ("environ", "by", "size", "rank", "pmi"),
    [
        ({}, NOBODY, None, None, ""),
        (MPICH, HYDRA, 4, 1, "pmi1"),
        ({"PMI_RANK": "1", "PMI_SIZE": "4"}, HYDRA, 4, 1, "pmi1"),
        (IMPI, INTEL, 4, 1, "pmi1"),
        (OMPI, OPEN_MPI, 4, 1, "pmix"),
        ({"PMIX_RANK": "2"}, OPEN_MPI, None, 2, "pmix"),
        (SALLOC, SHELL, 4, None, ""),
        (SALLOC | {"SLURM_JOB_NAME": "bash"}, SHELL, 4, None, ""),
        (SALLOC | {"SLURM_STEP_ID": "4294967290", "SLURM_STEP_NUM_TASKS": "1"}, SHELL, 4, None, ""),
        (SBATCH, BATCH, 4, None, ""),
        (SBATCH | {"SLURM_JOB_NAME": "interactive"}, BATCH, 4, None, ""),
        (STEP, SRUN, 4, 3, ""),
        (STEP | {"SLURM_JOB_NAME": "bash"}, SRUN, 4, 3, ""),
        (PMI2, SRUN, 4, 3, "pmi2"),
        (PMIX, SRUN, 4, 3, "pmix"),
        (PMIX | OMPI, OPEN_MPI, 4, 1, "pmix"),
        (IN_SLURM, HYDRA, 4, 1, "pmi1"),
        (TORCH, TORCHRUN, 8, 1, ""),
        (PMI2 | TORCH, TORCHRUN, 8, 1, ""),
        (MPICH | {"PMI_SIZE": "many", "PMI_RANK": "-1"}, HYDRA, None, None, "pmi1"),
    ],
)
def test_whoever_started_this_process_is_recognised(
    environ: dict[str, str], by: str, size: int | None, rank: int | None, pmi: str
) -> None:
    assert classify(environ) == (by, size, rank, pmi)
    assert under_launcher(environ) == (by in environment.LAUNCHERS)


def test_one_variable_has_the_environment_left_alone() -> None:
    for environ in (MPICH, OMPI, SALLOC, SBATCH, STEP, PMI2 | TORCH):
        off = environ | {"HPCDL_DETECT": "0", "RANK": "99"}
        assert classify(off).by == UNKNOWN
        assert not under_launcher(off)
        assert world_size_warning(1, off) is rank_variable_warning(0, 1, off) is None


@pytest.mark.parametrize(
    ("size", "environ", "name"),
    [
        (1, {"PMI_SIZE": "4"}, "PMI_SIZE says 4"),
        (1, {"OMPI_COMM_WORLD_SIZE": "2"}, "OMPI_COMM_WORLD_SIZE says 2"),
        (1, {"SLURM_NTASKS": "8", "SLURM_PROCID": "0"}, "SLURM_NTASKS says 8"),
        (1, STEP, "SLURM_STEP_NUM_TASKS says 4"),
        (1, IN_SLURM, "PMI_SIZE says 4"),
        (1, {"PMI_SIZE": "1", "SLURM_NTASKS": "8"}, None),  # mpiexec -n 1 inside a larger allocation
        (4, {"PMI_SIZE": "4"}, None),
        (1, {"SLURM_NTASKS": "many"}, None),
        (1, {}, None),
    ],
)
def test_ranks_that_do_not_know_of_each_other_are_warned(size: int, environ: dict[str, str], name: str | None) -> None:
    warning = world_size_warning(size, environ)
    assert (warning is None) if name is None else (warning is not None and warning.startswith(name))


def test_a_batch_script_is_told_to_start_the_ranks_with_what_its_mpi_needs() -> None:
    assert "batch script is one process. Start the ranks by MPICH's own" in str(world_size_warning(1, SBATCH, "MPICH"))
    assert "srun --mpi=pmi2" in str(world_size_warning(1, SBATCH, "MPICH"))
    assert "srun --mpi=pmix" in str(world_size_warning(1, SBATCH, "Open MPI"))
    assert "each now trains alone" in str(world_size_warning(1, PMI2, "Open MPI"))


def test_mpi_wins_over_rank_and_world_size() -> None:
    assert rank_variable_warning(1, 4, {"RANK": "1", "WORLD_SIZE": "4"}) is None
    assert rank_variable_warning(1, 4, {}) is None
    assert str(rank_variable_warning(1, 4, {"RANK": "6", "WORLD_SIZE": "7"})).startswith(
        "RANK=6 and WORLD_SIZE=7 contradict MPI"
    )
    assert str(rank_variable_warning(1, 4, {"RANK": "1", "WORLD_SIZE": "nonsense"})).startswith(
        "WORLD_SIZE=nonsense contra"
    )


def test_only_ranks_that_outnumber_the_cores_are_hinted_at_with_what_helps_their_mpi() -> None:
    assert crowded(2, 2, "MPICH", {}) is None
    assert crowded(3, 1, "MPICH", {}) == "3 ranks share 1 core of a node, so they wait for each other"
    assert f"{environment.YIELD_VARIABLE}=1" in str(crowded(4, 2, "Open MPI", {}))
    assert environment.YIELD_VARIABLE not in str(crowded(4, 2, "Open MPI", {environment.YIELD_VARIABLE: "1"}))


def run_alone(environ: dict[str, str], comm: str = "None") -> subprocess.CompletedProcess[str]:
    """Run two collectives in a process that MPI takes for the only one."""
    script = (
        f"import numpy as np, hpcdl, mpi4py.MPI\nfor _ in range(2):\n    print(hpcdl.allreduce(np.ones(1), {comm}))"
    )
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "PMI", "OMPI"))}
    command = [sys.executable, "-c", script]
    return subprocess.run(command, env=variables | environ, capture_output=True, text=True, timeout=HANG_S)


def test_the_first_communicator_warns_once_of_ranks_that_are_alone() -> None:
    done = run_alone({"SLURM_NTASKS": "4"})
    assert done.returncode == 0
    assert done.stderr.count("SLURM_NTASKS") == 1, done.stderr


STEP_OF_FOUR = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "4"}


@pytest.mark.parametrize(
    "comm",
    [
        "None",
        "mpi4py.MPI.COMM_WORLD.Dup()",
        "hpcdl.barrier(mpi4py.MPI.COMM_SELF) or mpi4py.MPI.COMM_WORLD.Split(0)",
    ],
    ids=["world", "duplicate", "part"],
)
@pytest.mark.thorough(only="part")
def test_processes_that_a_launcher_has_started_together_get_no_sum_of_their_own(comm: str) -> None:
    done = run_alone(STEP_OF_FOUR, comm)
    assert (done.returncode, done.stdout) == (1, "")
    assert "MPI says this is rank 0 of 1" in done.stderr and "HPCDL_DETECT=0" in done.stderr


WORKER_OF_TWO = {"TORCHELASTIC_RUN_ID": "job", "RANK": "0", "WORLD_SIZE": "2"}


@pytest.mark.thorough
def test_the_workers_of_torchrun_get_no_sum_of_their_own_before_the_backend_has_connected_them() -> None:
    done = run_alone(WORKER_OF_TWO)
    assert (done.returncode, done.stdout) == (1, "") and 'init_process_group("hpcdl") first' in done.stderr


@pytest.mark.parametrize("change", [{"WORLD_SIZE": "1"}, {"HPCDL_DETECT": "0"}, {OWN_RUN_ID: "job"}])
def test_a_single_worker_of_torchrun_and_a_subprocess_of_hpcdl_run_may_work_alone(change: dict[str, str]) -> None:
    assert singleton_error(1, WORKER_OF_TWO) and not singleton_error(2, WORKER_OF_TWO)
    assert singleton_error(1, WORKER_OF_TWO | change) is None


@pytest.mark.thorough
def test_a_worker_of_torchrun_with_gloo_may_use_what_is_right_alone_but_no_sampler(tmp_path) -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    script = """
import pytest, torch, hpcdl, hpcdl.torch as ht
model = torch.nn.Linear(2, 1)
optimizer, scaler = torch.optim.SGD(model.parameters()), ht.GradScaler()
scaler.scale(model(ht.zeros(2))).backward()
scaler.step(optimizer), scaler.update()
scaler.scale(model(ht.zeros(2)) * torch.inf).backward()
scaler.step(optimizer), scaler.update()
assert scaler.skipped
ht.save_checkpoint("saved", model=model, step=7)
assert ht.load_checkpoint("saved", model=model).step == 7
with pytest.raises(hpcdl.HpcdlError, match="torchrun starts no MPI"):
    ht.ExactSampler(5)
"""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "PMI", "OMPI"))}
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=tmp_path, env=variables | WORKER_OF_TWO, capture_output=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr.decode()


def test_a_worker_of_torchrun_that_has_asked_for_a_world_of_one_may_work_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcdl.comm.launch._is_own_world", True)
    assert singleton_error(1, WORKER_OF_TWO) is None


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("environ", "comm"),
    [
        ({"HPCDL_DETECT": "0"}, "None"),
        ({"SLURM_PTY_PORT": "1"}, "None"),
        ({}, "mpi4py.MPI.COMM_SELF"),
        ({}, "setattr(mpi4py.MPI, 'COMM_WORLD', mpi4py.MPI.COMM_SELF) or mpi4py.MPI.COMM_WORLD.Dup()"),
        ({}, "hpcdl.barrier(mpi4py.MPI.COMM_SELF) or mpi4py.MPI.COMM_SELF.Dup()"),
        ({}, "__import__('hpcdl.comm.communicators').comm.communicators.own_communicator(mpi4py.MPI.COMM_SELF)"),
    ],
)
def test_a_process_may_work_alone_on_purpose_or_in_an_interactive_shell(environ: dict[str, str], comm: str) -> None:
    done = run_alone(STEP_OF_FOUR | environ, comm)
    assert (done.returncode, done.stdout) == (0, "[1.]\n[1.]\n"), done.stderr
    assert "trains alone" not in done.stderr


@pytest.mark.thorough
def test_a_process_group_of_one_may_work_alone() -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    script = """
import torch, torch.distributed as dist, hpcdl.torch
dist.init_process_group("hpcdl", store=dist.HashStore(), rank=0, world_size=1)
dist.all_reduce(torch.ones(1))
"""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "PMI", "OMPI"))}
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, env=variables | STEP_OF_FOUR, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
