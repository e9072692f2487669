"""Detect this process's launcher from the environment, and count the cores that its node's ranks may use.

Only the functions that take a communicator use MPI. With HPCDL_DETECT=0 the environment is ignored.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from hpcdl.comm.cores import allowed_cores, cpu_quota
from hpcdl.comm.waits import watched
from hpcdl.utils.switches import truth

if TYPE_CHECKING:
    from mpi4py import MPI

# The job's size according to MPICH's mpiexec or SLURM's pmi2, Open MPI, and srun. SLURM_NTASKS is also set in a batch
# script, where it reveals a forgotten mpiexec or srun. It comes last because under mpiexec it counts the nodes.
SIZE_VARIABLES = ("PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")
YIELD_VARIABLE = "OMPI_MCA_mpi_yield_when_idle"
OWN_RUN_ID = "_HPCDL_RUN_ID"
"""hpcdl run repeats its TORCHELASTIC_RUN_ID here, so that it is not mistaken for torchrun."""

HYDRA, INTEL, OPEN_MPI, SRUN = "MPICH's mpiexec", "Intel MPI's mpiexec", "Open MPI's mpiexec", "srun"
LAUNCHERS = (HYDRA, INTEL, OPEN_MPI, SRUN)
TORCHRUN, BATCH, SHELL, NOBODY = "torchrun", "a SLURM batch script", "a shell in a SLURM allocation", "nobody"
UNKNOWN = "HPCDL_DETECT=0"

RESERVED_STEP_IDS = range(0xFFFFFFF0, 1 << 32)
"""The step IDs that SLURM reserves for the batch script and salloc's shell, which no srun has started."""

_is_own_world = False


class Launch(NamedTuple):
    """This process's launcher, job size and rank, as far as the environment gives them."""

    by: str
    size: int | None = None
    """The number of processes; in a batch script or a shell, the number that srun would start."""
    rank: int | None = None
    pmi: str = ""
    """The process management interface: pmi1, pmi2, pmix, or empty for none."""


def classify(environ: Mapping[str, str] = os.environ) -> Launch:
    """Identify the launcher from the environment: NOBODY if there is none, UNKNOWN with HPCDL_DETECT=0."""
    if not _may_detect(environ):
        return Launch(UNKNOWN)

    def first_integer(*names: str) -> int | None:
        return next((int(environ[name]) for name in names if environ.get(name, "").isdecimal()), None)

    # torchrun comes first: any variables of srun or mpiexec then describe torchrun's process, not this one.
    # The command hpcdl run sets that variable too, but repeats its value in OWN_RUN_ID.
    if environ.get("TORCHELASTIC_RUN_ID") not in (None, environ.get(OWN_RUN_ID)):
        return Launch(TORCHRUN, first_integer("WORLD_SIZE"), first_integer("RANK"))
    if "OMPI_COMM_WORLD_RANK" in environ:
        return Launch(OPEN_MPI, first_integer("OMPI_COMM_WORLD_SIZE"), first_integer("OMPI_COMM_WORLD_RANK"), "pmix")
    if "PMI_RANK" in environ:
        size = first_integer("PMI_SIZE")
        rank = first_integer("PMI_RANK")
        # MPICH's and Intel's mpiexec (Hydra) set MPI_LOCALNRANKS; srun's pmi2 plugin does not.
        if "PMI_JOBID" in environ and "MPI_LOCALNRANKS" not in environ:
            return Launch(SRUN, size, rank, "pmi2")
        is_intel = any(name.startswith(("I_MPI_HYDRA_", "HYDRA_BSTRAP_")) for name in environ)
        return Launch(INTEL if is_intel else HYDRA, size, rank, "pmi1")
    step = first_integer("SLURM_STEP_ID")
    size = first_integer("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")
    if step is not None and step not in RESERVED_STEP_IDS:
        return Launch(SRUN, size, first_integer("SLURM_PROCID"), "pmix" if "PMIX_RANK" in environ else "")
    if "PMIX_RANK" in environ:  # PRRTE, on which Open MPI's mpiexec is built
        return Launch(OPEN_MPI, None, first_integer("PMIX_RANK"), "pmix")
    if "SLURM_JOB_ID" in environ:
        # A batch script has SLURM_TASK_PID and no step ID; salloc's shell lacks the former or has a reserved step ID.
        # The job's name cannot tell them apart, since users also name batch jobs bash.
        is_batch = "SLURM_TASK_PID" in environ and step not in RESERVED_STEP_IDS
        return Launch(BATCH if is_batch else SHELL, first_integer("SLURM_NTASKS"))
    return Launch(NOBODY)


def under_launcher(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether mpiexec or srun has started this process, without starting MPI."""
    return classify(environ).by in LAUNCHERS


def is_interactive_step(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether this process runs under `srun --pty`, where only one of the step's tasks has the user's shell."""
    return "SLURM_PTY_PORT" in environ


def note_own_world() -> None:
    """Note that hpcdl has started MPI from torch's store. An outer launcher's variables then describe another job."""
    global _is_own_world
    _is_own_world = True


def world_size_warning(size: int, environ: Mapping[str, str] = os.environ, vendor: str = "") -> str | None:
    """Return a warning if MPI's world has one rank although the launcher announces several, else None."""
    name = next((name for name in SIZE_VARIABLES if environ.get(name, "").isdecimal()), None)
    if _is_own_world or not _may_detect(environ):
        return None
    if size > 1 or name is None or int(environ[name]) <= 1:
        return None
    conflict = f"{name} says {environ[name]} processes, but MPI says this is rank 0 of 1"
    launcher = classify(environ).by
    if launcher in (BATCH, SHELL):
        return f"{conflict}: {launcher} is one process. {launcher_advice(vendor)}"
    return f"{conflict}: if they were started together, each now trains alone. {launcher_advice(vendor)}"


def singleton_error(size: int, environ: Mapping[str, str] = os.environ, vendor: str = "") -> str | None:
    """Return an error if a launcher has started several processes and MPI knows of this one alone, else None."""
    launch = classify(environ)
    problem = world_size_warning(size, environ, vendor) if launch.by in LAUNCHERS else None
    if launch.by == TORCHRUN and not _is_own_world:
        problem = unconnected_workers(size, environ)
    return problem and f"{problem}. If they are meant to be independent, set HPCDL_DETECT=0"


def unconnected_workers(size: int, environ: Mapping[str, str] = os.environ) -> str | None:
    """Return an error if torch's variables announce several processes and MPI knows of this one alone, else None."""
    world = environ.get("WORLD_SIZE", "")
    if size > 1 or not world.isdecimal() or int(world) <= 1:
        return None
    return (
        f"{world} processes (WORLD_SIZE), each MPI rank 0 of 1: torchrun starts no MPI, so each would train alone. "
        f'Call init_process_group("hpcdl") first, or start them by mpiexec -n {world} python ..., or by srun'
    )


def launcher_advice(vendor: str = "") -> str:
    """Return advice on how to start the ranks of an MPI library, named as by MPI.get_vendor()."""
    if vendor == "Open MPI":
        return (
            "Start the ranks by Open MPI's own mpiexec, or by srun --mpi=pmix where srun --mpi=list names it; "
            "srun --mpi=pmi2 leaves each alone"
        )
    if vendor:
        return (
            f"Start the ranks by {vendor}'s own mpiexec, or by srun with the plugin that it was built for: no --mpi on "
            "a Cray or with ParaStation MPI, elsewhere mostly srun --mpi=pmi2 (in a job of hpcdl: LAUNCH=...)"
        )
    return "Use the mpiexec of the MPI that mpi4py loads, or srun with the --mpi that it needs"


def rank_variable_warning(rank: int, size: int, environ: Mapping[str, str] = os.environ) -> str | None:
    """Return a warning if RANK or WORLD_SIZE, which torch reads, differs from MPI's value, else None."""
    expected = {"RANK": rank, "WORLD_SIZE": size}
    conflicts = [
        f"{name}={environ[name]}" for name, value in expected.items() if name in environ and environ[name] != str(value)
    ]
    if not _may_detect(environ) or not conflicts:
        return None
    return f"{' and '.join(conflicts)} contradict MPI, for which this is rank {rank} of {size}: MPI's ranks count here"


def cores_per_rank(comm: MPI.Comm) -> int:
    """Return how many cores each rank of this node may use, with or without binding. A collective call."""
    ranks, cores, allowed = _count_node_cores(comm)
    return max(1, min(allowed, cores // ranks))


def crowding(comm: MPI.Comm) -> str | None:
    """Return a hint on all ranks if any node has more ranks than cores, else None. A collective call."""
    from mpi4py import MPI

    nodes = [(ranks, cores) for ranks, cores, _ in watched(comm).allgather(_count_node_cores(comm))]
    ranks, cores = max(nodes, key=lambda node: node[0] / node[1])
    return crowded(ranks, cores, MPI.get_vendor()[0])


def crowded(ranks: int, cores: int, vendor: str, environ: Mapping[str, str] = os.environ) -> str | None:
    """Return a hint if `ranks` exceeds `cores`, else None."""
    if ranks <= cores:
        return None
    hint = f"{ranks} ranks share {cores} core{'s' if cores > 1 else ''} of a node, so they wait for each other"
    if vendor == "Open MPI" and environ.get(YIELD_VARIABLE) != "1":
        hint += f"; {YIELD_VARIABLE}=1 makes waiting ranks yield their core"
    return hint


def _may_detect(environ: Mapping[str, str]) -> bool:
    return truth(environ.get("HPCDL_DETECT", "")) is not False  # settings.py refuses an unknown word


def _count_node_cores(comm: MPI.Comm) -> tuple[int, int, int]:
    """Return this node's number of ranks, the cores that they may use together, and this rank's cores."""
    from mpi4py import MPI

    allowed = allowed_cores()
    quota = cpu_quota()
    node = watched(comm).Split_type(MPI.COMM_TYPE_SHARED)
    gathered = node.allgather((allowed, quota))
    node.Free()
    cores = len(set[int]().union(*(cores for cores, _ in gathered)))
    quotas = {quota for _, quota in gathered}  # ranks of one control group share one
    if None not in quotas:
        cores = min(cores, sum(quota.cores for quota in quotas))
    return len(gathered), cores, min(len(allowed), quota.cores) if quota else len(allowed)
