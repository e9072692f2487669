"""The doctor's checks of the launch: the MPI library, the launcher, SLURM, cores and threads."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpcdl.cli.collective_errors import versions
from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding, pluralise
from hpcdl.comm.launch import (
    HYDRA,
    INTEL,
    LAUNCHERS,
    NOBODY,
    OPEN_MPI,
    SRUN,
    TORCHRUN,
    UNKNOWN,
    Launch,
    crowded,
    launcher_advice,
)


def about_mpi(mpi: str, maps: Path = Path("/proc/self/maps")) -> Iterator[Finding]:
    """Report the loaded MPI library's path and the software versions, and an error if two libraries are loaded."""
    libraries = loaded(maps.read_text(errors="replace")) if maps.exists() else []
    known = ", ".join(f"{name} {version}" for name, version in versions().items())
    yield Finding(OK, "MPI", f"{mpi} from {', '.join(libraries) or 'somewhere'}, {known}, in {sys.prefix}")
    if len({os.path.realpath(library) for library in libraries}) > 1:
        do = "Only one may be there: look for another package that was built with MPI, and for LD_PRELOAD"
        yield Finding(ERROR, "MPI", f"two MPI libraries are loaded: {' and '.join(libraries)}", do)


def loaded(maps: str) -> list[str]:
    """Return the paths of the MPI libraries, such as libmpi.so.12 or libmpich.so, in the text of /proc/PID/maps."""
    paths = {match[0] for match in re.finditer(r"/\S.*/libmpi(?:ch|_abi|_cray|_mt)?\.so[.\d]*$", maps, re.MULTILINE)}
    return sorted(paths)


def about_launcher(launch: Launch, size: int, vendor: str, mpiexec: tuple[str, str] = ("", "")) -> Iterator[Finding]:
    """Report which launcher started the ranks, and whether it matches the MPI library `vendor`.

    `launch` is what the environment says of the launcher, and `size` is that of COMM_WORLD. `mpiexec` is the path and
    the vendor of the mpiexec on the PATH, which is checked if no MPI launcher has started this process.
    """
    if launch.by == UNKNOWN:
        yield Finding(NOTE, "launcher", "HPCDL_DETECT=0: the variables of launchers and SLURM are ignored")
        return
    started = f"{pluralise(size, 'rank')}, started by {launch.by}" + (f" with {launch.pmi}" if launch.pmi else "")
    if mismatch := check_world_size(launch, size, vendor):
        yield mismatch
    elif launch.by in LAUNCHERS and launch.size not in (None, size):
        remedy = "A launcher's variables may have been passed on: start from a fresh shell"
        yield Finding(WARNING, "launcher", f"{started}, but that says {launch.size}: MPI's ranks count", remedy)
    else:
        yield Finding(OK, "launcher", started)
    path, mpiexec_vendor = mpiexec
    if launch.by not in LAUNCHERS and mpiexec_vendor and (mpiexec_vendor == "Open MPI") != (vendor == "Open MPI"):
        # MPICH and its derivatives can launch each other's programs, so only Open MPI is a mismatch.
        yield Finding(
            WARNING, "launcher", f"{path} is {mpiexec_vendor}'s, but mpi4py loads {vendor}", launcher_for(vendor)
        )
    elif launch.by == NOBODY and not path:
        yield Finding(NOTE, "launcher", "there is no mpiexec on the PATH", launcher_for(vendor))


def check_world_size(launch: Launch, size: int, vendor: str) -> Finding | None:
    """Return a finding if the launcher's variables describe several processes but COMM_WORLD has only one.

    `size` is that of COMM_WORLD. Return None if there is no such mismatch.
    """
    if size > 1 or (launch.size or 1) == 1:
        return None
    if launch.by not in (*LAUNCHERS, TORCHRUN):  # only an allocation: no ranks have been launched yet
        observation = f"this is one process of {launch.by} that asks for {launch.size}"
        return Finding(WARNING, "launcher", observation, launcher_for(vendor))
    pmi_note = f" with {launch.pmi}" if launch.pmi else " without any PMI" if launch.by == SRUN else ""
    observation = f"{launch.by} has started {launch.size} processes{pmi_note}, but {vendor} says this is rank 0 of 1"
    consequence = "torchrun starts no MPI" if launch.by == TORCHRUN else "each would train alone"
    return Finding(ERROR, "launcher", f"{observation}: {consequence}", launcher_for(vendor))


def launcher_for(vendor: str) -> str:
    """Return advice on how to launch this MPI library's programs, and on where to find its mpiexec."""
    bundled = Path(sys.prefix) / "bin" / "mpiexec"
    hint = f"This environment has its own: {bundled}" if bundled.exists() else "Load the module of that MPI"
    return f"{launcher_advice(vendor)}. {hint}"


def mpiexec_on_path() -> tuple[str, str]:
    """Return the path of the mpiexec on the PATH, and its vendor as in MPI.get_vendor(). Each is "" if unknown."""
    path = shutil.which("mpiexec") or ""
    with suppress(OSError, subprocess.SubprocessError):
        if path:
            done = subprocess.run([path, "--version"], capture_output=True, text=True, errors="replace", timeout=5)
            return path, whose_mpiexec(done.stdout + done.stderr)
    return path, ""


def whose_mpiexec(version: str) -> str:
    """Return the MPI vendor that the output of `mpiexec --version` indicates, or "" if it is unknown."""
    marks = {"Intel(R) MPI": "Intel MPI", "HYDRA": "MPICH", "Open MPI": "Open MPI", "OpenRTE": "Open MPI"}
    return next((vendor for mark, vendor in marks.items() if mark in version), "")


def about_threads(multiple: bool) -> Iterator[Finding]:
    """Report whether MPI provides MPI_THREAD_MULTIPLE, which communication in the background needs."""
    if multiple:
        yield Finding(OK, "thread level", "multiple, so gradients can be reduced during the backward pass")
    else:
        seen = "the thread that drives iallreduce and the overlap of DDP needs the level multiple"
        do = "Leave mpi4py.rc.thread_level alone; if that is not the cause, this MPI was built without threads"
        yield Finding(NOTE, "thread level", seen, do)


def about_slurm(launch: Launch, hosts: int, environ: Mapping[str, str]) -> Iterator[Finding]:
    """Check that every node of a SLURM job has a rank, and that srun hides no GPUs from NCCL."""
    nodes = environ.get("SLURM_JOB_NUM_NODES", "")
    if launch.by in LAUNCHERS and nodes not in ("", str(hosts)):
        yield Finding(WARNING, "SLURM", f"the job has {nodes} nodes, and there are ranks on {hosts}: the others idle")
    binding = next(filter(None, map(environ.get, ("SLURM_GPU_BIND", "SLURM_TRES_BIND", "SLURM_GPUS_PER_TASK"))), "none")
    if launch.by == SRUN and not binding.endswith("none"):
        seen = "each rank sees only the GPUs bound to it, so NCCL may fail to reach the others of its node"
        yield Finding(WARNING, "SLURM", seen, "On NVIDIA's GPUs use --gpus-per-node, or add --gpu-bind=none")


def about_cores(
    launch: Launch, vendor: str, ranks: Sequence[Sequence[int]], cpus: int, environ: Mapping[str, str]
) -> Iterator[Finding]:
    """Check one node for more ranks than cores, and for more OpenMP threads than a rank has cores.

    `ranks` lists the cores that each of the node's ranks may run on, and `cpus` is the node's number of cores.
    """
    rank_count = len(ranks)
    cores = len(set().union(*ranks))
    cores_per_rank = min(map(len, ranks))
    if hint := crowded(rank_count, cores, vendor, environ):
        remedy = f"The node has {cpus} cores: {widen(launch, 1)}" if cpus >= rank_count else "Start fewer ranks a node"
        yield Finding(WARNING, "cores", hint, remedy)
    else:
        bound = f"each bound to {cores_per_rank}" if cores_per_rank < cores else "not bound"
        yield Finding(OK, "cores", f"{pluralise(rank_count, 'rank')} on {cores} of {cpus} cores, {bound}")
    variable = environ.get("OMP_NUM_THREADS", "").partition(",")[0]  # in "4,2", the 2 is for nested regions
    threads = int(variable) if variable.isdecimal() else 0
    if threads > cores_per_rank:
        observation = (
            f"OMP_NUM_THREADS asks for {threads} threads, and a rank may use {pluralise(cores_per_rank, 'core')}"
        )
        remedy = widen(launch, threads) if threads * rank_count <= cpus else "Ask for fewer threads"
        yield Finding(WARNING, "threads", observation, remedy, f"export OMP_NUM_THREADS={cores_per_rank}")
    elif not threads and cores_per_rank * rank_count > cores:
        observation = (
            f"OMP_NUM_THREADS is not set: NumPy and torch of each rank start {cores_per_rank} threads on the same cores"
        )
        remedy = "hpcdl train divides the cores among the ranks itself; for a script of your own, set it"
        yield Finding(NOTE, "threads", observation, remedy, f"export OMP_NUM_THREADS={max(1, cores // rank_count)}")


def widen(launch: Launch, cores: int) -> str:
    """Return advice on how to give each rank `cores` cores.

    The flags depend on the launcher, not on the MPI library.
    """
    ways = {
        SRUN: f"srun --cpus-per-task={cores}, which does not inherit it from sbatch, or srun --cpu-bind=none",
        HYDRA: f"mpiexec -bind-to core:{cores}, or -bind-to none",
        INTEL: f"I_MPI_PIN_DOMAIN={cores}, or I_MPI_PIN=0",
        OPEN_MPI: f"mpiexec --map-by slot:PE={cores} --bind-to core, or --bind-to none",
    }
    return ways.get(launch.by, "the process was bound by whoever started it (taskset, a container, a batch system)")
