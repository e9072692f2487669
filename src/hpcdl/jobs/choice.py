"""Choose the launcher and its environment, from the job's variables, the site's answers and the MPI.

Nothing here touches the system: every question goes to a `Site`. tests/jobs/test_choice.py has the table of sites.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from hpcdl.comm import libfabric
from hpcdl.jobs.site import CONTAINER_REMEDY, JobError, Mpi, Site

OPEN_MPI = "Open MPI"
SITE_PLUGINS = ("pspmi", "cray_shasta")
"""MPI plugins that a site installs for its own MPICH. pmix says less: it is often meant for Open MPI alone."""

OF_A_STEP = (
    "SLURM_STEP* SLURM_SRUN_* SLURM_PTY_* SLURM_CPU_BIND* SLURM_PMI* SLURM_LAUNCH_NODE_IPADDR "
    "PMI_* PMIX_SERVER_* PMIX_RANK PMIX_NAMESPACE"
)
"""What a job inherits if it is submitted from inside srun or salloc."""
OPTIONS_IN_RECORD = {
    "SLURM_GPUS_PER_TASK SLURM_TRES_PER_TASK": r"TresPerTask=",
    "SLURM_GPUS_PER_NODE": r"TresPerNode=",
    "SLURM_GPUS": r"TresPerJob=",
    "SLURM_CPUS_PER_GPU": r"CpusPerTres=",
    "SLURM_NTASKS_PER_NODE": r"\A(?!.*NtasksPerN:B:S:C=0:)",
}
"""sbatch's options as variables, each with what `scontrol show job` prints if the option is this job's own."""
PLACEMENT = "SLURM_DISTRIBUTION SLURM_GPU_BIND SLURM_GPUS_PER_TASK SLURM_TRES_BIND SLURM_MEM_BIND SLURM_CPU_BIND"
"""The options that only srun can apply."""
PER_TASK = f"SRUN_CPUS_PER_TASK SLURM_*S_PER_TASK SLURM_NTASKS* SLURM_THREADS_PER_CORE {PLACEMENT}"
"""Withheld from mpiexec: it starts one task on each node, which needs the resources of all ranks there."""
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES GPU_DEVICE_ORDINAL"
MAY_NAME_INTERFACES = re.compile(r"btl_tcp_if_|mca_(base_)?(param|envar)_file|mca_base_override|^--?(tune|am)\b")
"""Finds the words of Open MPI's mpiexec that choose interfaces for TCP, or name a file of parameters."""
UNESCAPE = (
    "import os, sys; options = sys.orig_argv[1 : -len(sys.argv) - 1]; "
    "os.execl(sys.executable, sys.executable, *options, *(word[1:] for word in sys.argv[1:]))"
)
"""Starts the same Python again without each argument's first character. It works whatever hpcdl that Python has."""


@dataclass
class Launch:
    """How the ranks are started."""

    launcher: list[str]
    """The words before the ranks' command."""
    variables: dict[str, str]
    """The launcher's whole environment."""
    ranks: int
    mpi: Mpi
    warnings: list[str]

    def summary(self, sweep_value: str | None = None) -> str:
        """Return the first line of the job's log. It has none of the program's arguments, which may be secrets."""
        job, nodes = (self.variables.get(f"SLURM_JOB_{key}", "") for key in ("ID", "NODELIST"))
        parts = [f"{self.ranks} ranks on {nodes}, {self.mpi.vendor}, {' '.join(self.launcher)}"]
        if task := self.variables.get("SLURM_ARRAY_TASK_ID"):
            parts.append(f"array task {self.variables.get('SLURM_ARRAY_JOB_ID', job)}_{task}")
        if sweep_value is not None:
            parts.append(f"value {sweep_value!r}")
        return "; ".join(parts)

    def python_command(self, arguments: list[str]) -> list[str]:
        """Return the words after the launcher by which the ranks' Python gets these arguments unchanged.

        Every launcher starts another command after a colon, and some drop empty words. Open MPI's mpiexec also reads
        and rewrites its own options, such as --map-by, wherever they stand.
        """
        python = self.variables["PYTHON"]
        is_open_mpis = self.mpi.vendor == OPEN_MPI and not is_srun(self.launcher)
        if is_open_mpis or ":" in arguments or "" in arguments:
            return [python, "-Sc", UNESCAPE, *(f"+{word}" for word in arguments)]
        return [python, *arguments]


def choose(job: Mapping[str, str], launcher_args: Sequence[str] = (), *, mpiexec_only: bool = False) -> Launch:
    """Return how to start the ranks of a SLURM job with the environment `job`. Raise JobError if there is no way.

    The launcher is $LAUNCH if that is set, and otherwise the srun or mpiexec that suits the MPI, followed by
    `launcher_args`. `mpiexec_only` rules out srun for Open MPI.
    """
    variables = dict(job)
    site = Site(variables)  # its commands see the changes below
    record = site.job_record()
    warnings = _drop_step_distribution(variables, site, record)
    _drop_inherited(variables, site, record)
    warnings += _set_defaults(variables, site)
    ranks = _count_ranks(variables, site, record)
    # The job's options for distribution and binding, which only srun can apply. "block" is the default.
    placement = [
        f"{name}={variables[name]}" for name in PLACEMENT.split() if variables.get(name, "") not in ("", "block")
    ]

    launcher = variables.get("LAUNCH", "").split()
    is_automatic = not launcher
    if launcher and not site.which(launcher[0]):
        raise JobError(f'LAUNCH="{variables["LAUNCH"]}": there is no {launcher[0]}; {CONTAINER_REMEDY}')
    try:
        mpi = site.mpi()
    except JobError:
        if is_automatic:
            raise
        mpi = Mpi("an unknown MPI")  # the user's launcher may start the ranks elsewhere, as in a container
    if is_automatic and mpi.vendor == OPEN_MPI:
        launcher = _open_mpi_launcher(variables, site, mpi, ranks, bool(placement), mpiexec_only)
        _exclude_local_bridges(variables, site, mpi, launcher_args)
    elif is_automatic:
        launcher = _mpich_launcher(variables, site, mpi, ranks, bool(placement))
    if is_automatic and is_srun(launcher) and not site.which("srun"):
        raise JobError(f"there is no srun: {CONTAINER_REMEDY}")

    if is_srun(launcher):
        warnings += _hidden_gpu_warnings(variables)
    else:
        if placement:
            remedy = 'give it its own options, or use srun, by LAUNCH="..."'
            warnings.append(f"{launcher[0]} cannot apply {' '.join(placement)}: {remedy}")
        # mpiexec starts one SLURM task on each node, which needs the resources of all ranks there, not those of one.
        drop(variables, PER_TASK)
        if mpi.vendor == OPEN_MPI and "SLURM_GPUS" in variables and variables.get("SLURM_JOB_NUM_NODES", "1") != "1":
            # With --gpus each step asks for all of the job's GPUs, so that of the daemons must include this node.
            for prefix in "PRTE", "OMPI":  # from and before Open MPI 5
                variables.setdefault(f"{prefix}_MCA_ras_base_launch_orted_on_hn", "1")
    if variables.get("SLURM_JOB_GPUS"):
        warnings += _gpu_warnings(variables, site, mpi)
        # Hydra's mpiexec gives this node's list of GPUs to all ranks, so unset it if other nodes have other GPUs.
        if is_automatic and not is_srun(launcher) and mpi.vendor != OPEN_MPI and _gpus_differ(variables, site):
            launcher = ["env", *(word for name in VISIBLE_GPUS.split() for word in ("-u", name)), *launcher]
    return Launch([*launcher, *launcher_args], variables, ranks, mpi, warnings)


def is_srun(launcher: list[str]) -> bool:
    """Return whether the launcher is srun, or a site's wrapper of it. A command such as env may come first."""
    return launcher[0].endswith("srun") or "srun" in map(os.path.basename, launcher)


def shell_line(command: list[str], variables: Mapping[str, str], current: Mapping[str, str]) -> str:
    """Return a line that runs the command with `variables`, in a shell whose environment is `current`."""
    removed = [word for name in sorted(current.keys() - variables.keys()) for word in ("-u", name)]
    changed = [f"{name}={value}" for name, value in variables.items() if current.get(name) != value]
    return shlex.join(["env", *removed, *changed, *command])


def drop(variables: dict[str, str], patterns: str) -> None:
    """Delete the variables whose names match any of the space-separated shell patterns."""
    for name in list(variables):
        if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
            del variables[name]


def _drop_step_distribution(variables: dict[str, str], site: Site, record: str) -> list[str]:
    """Remove the distribution that srun gives a step with one task a node, if the job was submitted from such a step.

    sbatch --distribution=cyclic sets the same variable to the same value, so look for that option wherever SLURM keeps
    it. Return a warning if the command line is unknown.
    """
    tasks, nodes = (variables.get(f"SLURM_STEP_NUM_{name}") for name in ("TASKS", "NODES"))
    if variables.get("SLURM_DISTRIBUTION") != "cyclic" or not tasks or tasks != nodes:
        return []
    submit_line = site.submit_line(record)
    script = re.sub(r"(?m)(^|\s)#(?!SBATCH).*", "", site.batch_script())
    is_asked = re.search(r"(\s--dist\w*[= ]|\s-m ?|SLURM_DISTRIBUTION=)\W?cyclic", f"{submit_line}\n{script}")
    if is_asked or variables.get("SBATCH_DISTRIBUTION"):
        return []
    del variables["SLURM_DISTRIBUTION"]
    remedy = "to ask for it from there, use an #SBATCH line or SBATCH_DISTRIBUTION"
    return [] if submit_line else [f"the distribution cyclic is taken for that of the submitting srun: {remedy}"]


def _drop_inherited(variables: dict[str, str], site: Site, record: str) -> None:
    """Remove from `variables` what the job has inherited from the job that submitted it.

    srun would take those variables as options. The site's settings and the user's stay. `record` is the output of
    `scontrol show job`, or empty if that failed.
    """
    # A step ID means that sbatch was called inside a job step: drop that step's binding and PMI variables.
    if variables.get("SLURM_STEP_ID") or variables.get("SLURM_STEPID"):
        drop(variables, OF_A_STEP)
        if variables.get("SLURM_MEM_BIND_TYPE"):
            drop(variables, "SLURM_MEM_BIND*")
        # Keep the MPI plugin only if it is one that a site installs for its own MPICH, or if a module sets it.
        if not variables.get("SLURM_MPI_TYPE", "").startswith(SITE_PLUGINS) and not site.module_sets("SLURM_MPI_TYPE"):
            drop(variables, "SLURM_MPI_TYPE")
    drop(variables, "SLURM_MEM_PER_* SLURM_NPROCS SLURM_PROCID SLURM_LOCALID")  # srun takes the job's memory
    # Drop the variables of GPU and task options that the record does not show for this job.
    if record:
        for names, pattern in OPTIONS_IN_RECORD.items():
            if not re.search(pattern, record, re.DOTALL):
                drop(variables, names)
        if not re.search(r"[=,]gres[/:]gpu", record) and not variables.get("SLURM_JOB_GPUS"):
            drop(variables, "SLURM_GPU_BIND SLURM_TRES_BIND")


def _set_defaults(variables: dict[str, str], site: Site) -> list[str]:
    """Set the variables that every launcher needs, such as OMP_NUM_THREADS, and return any warnings."""
    variables["SLURM_EXPORT_ENV"] = "ALL"  # else srun repeats sbatch's --export, and the ranks lack what the job sets
    if site.is_root:
        variables |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    cores = variables.get("SLURM_CPUS_PER_TASK")
    threads = variables["OMP_NUM_THREADS"] = variables.get("OMP_NUM_THREADS") or cores or "1"
    if not cores:
        return []
    variables["SRUN_CPUS_PER_TASK"] = cores  # srun 22.05 does not take it from sbatch
    return [] if threads == cores else [f"OMP_NUM_THREADS={threads} holds, though each rank has {cores} cores"]


def _count_ranks(variables: dict[str, str], site: Site, record: str) -> int:
    """Return the number of ranks to start in a SLURM job, and correct the task counts in its environment `variables`.

    That is the allocation's task slots, unless the job asked for fewer. srun reads SLURM_NTASKS as --ntasks, but it may
    be left over from the job that submitted this one. So it is removed, and restored only where it is needed. `record`
    is the output of `scontrol show job`, which has "NtasksPerN:B:S:C=0:" if the job has no --ntasks-per-node.
    """
    requested = variables.pop("SLURM_NTASKS", "")
    layout = variables.get("SLURM_TASKS_PER_NODE") or requested or "1"
    # The tasks that the allocation has room for. A layout of "2(x3),1" is three nodes of 2 tasks and one of 1.
    slots = sum(int(tasks) * int(nodes or 1) for tasks, nodes in re.findall(r"(\d+)(?:\(x(\d+)\))?", layout))
    # With --ntasks-per-node there can be more slots than --ntasks asks for, and srun then starts only --ntasks. Without
    # it, the slots are the job's --ntasks, so a different SLURM_NTASKS is a leftover.
    if requested.isdecimal() and 0 < int(requested) < slots and "NtasksPerN:B:S:C=0:" not in record:
        variables["SLURM_NTASKS"] = requested
        variables["SLURM_TASKS_PER_NODE"] = site.task_layout(int(requested)) or layout
        return int(requested)
    if requested == str(slots) and "SLURM_NTASKS_PER_NODE" not in variables:
        variables["SLURM_NTASKS"] = requested  # or an srun given by the user would start only one task a node
    return slots


def _open_mpi_launcher(
    variables: dict[str, str], site: Site, mpi: Mpi, ranks: int, has_placement: bool, mpiexec_only: bool
) -> list[str]:
    """Return the launch command for Open MPI: srun with PMIx if that is configured or needed, else mpiexec.

    `has_placement` says that the job has binding options that only srun applies. Under srun --mpi=pmi2 each process of
    Open MPI would be rank 0 of 1.
    """
    plugin = variables.get("SLURM_MPI_TYPE", "")
    if not mpiexec_only and "pmix" in plugin:
        return _srun(variables, ranks, plugin)
    if not mpiexec_only and has_placement and site.plugin_works("pmix", ranks):
        return _srun(variables, ranks, "pmix")
    return [_find_mpiexec(site, mpi), "-n", str(ranks), "--bind-to", "none"]


def _exclude_local_bridges(variables: dict[str, str], site: Site, mpi: Mpi, launcher_args: Sequence[str]) -> None:
    """Keep Open MPI's TCP off bridges such as docker0, whose address is the same on each node, so that a start hangs.

    Open MPI refuses an exclusion beside a selection, so any choice of the user's or the site's stands alone.
    """
    is_chosen = any(map(MAY_NAME_INTERFACES.search, launcher_args))
    if is_chosen or variables.get("SLURM_JOB_NUM_NODES", "1") == "1":
        return
    if (bridges := site.local_bridges()) and site.leaves_interfaces_open(mpi):
        variables["OMPI_MCA_btl_tcp_if_exclude"] = ",".join(["127.0.0.1/8", "sppp", *bridges])  # two are its default


def _mpich_launcher(variables: dict[str, str], site: Site, mpi: Mpi, ranks: int, has_placement: bool) -> list[str]:
    """Return the launch command for MPICH or a library derived from it: srun with a suitable plugin, or mpiexec.

    `has_placement` says that the job has binding options that only srun applies. Raise JobError for an unknown MPI.
    """
    if not re.search("MPICH|MVAPICH|Intel|ParaStation", mpi.vendor):
        raise JobError(
            f'how {mpi.vendor} is started here is not known: say it, as in LAUNCH="srun --mpi=pmix" sbatch ...'
        )
    if "CRAY MPICH" in f"{mpi.vendor} {mpi.version}".upper():  # it needs the site's default plugin
        return _srun(variables, ranks)

    is_packaged = mpi.vendor in ("MPICH", "MVAPICH") and "MVAPICH2" not in mpi.version
    if is_packaged and site.which(f"{mpi.prefix}/bin/mpiexec.hydra"):  # from pip or conda
        if not (has_placement and site.has_plugin("pmi2")):
            return [f"{mpi.prefix}/bin/mpiexec", "-n", str(ranks)]
        # Over UCX, MPICH 5.0.2 sends lines close to the 1,024 bytes that SLURM reads at once, and some starts hang.
        variables |= libfabric.job_variables(variables, site.address_toward_peers())
        return _srun(variables, ranks, "pmi2")

    # Prefer srun: with the plugin that the job names, then a site's default made for its MPICH, then PMI-2.
    plugin = variables.get("SLURM_MPI_TYPE", "")
    is_intel = mpi.vendor.startswith("Intel")
    pmi_library = variables.get("I_MPI_PMI_LIBRARY", "")  # Intel MPI needs it under srun
    if plugin not in ("", "none") and (pmi_library or not is_intel):
        return _srun(variables, ranks, plugin)
    if not is_intel and site.default_plugin().startswith(SITE_PLUGINS):
        return _srun(variables, ranks)
    if (not is_intel or site.exists(pmi_library)) and site.has_plugin("pmi2"):
        return _srun(variables, ranks, "pmi2")
    # Fall back to mpiexec, under which Intel MPI must not load SLURM's PMI library.
    drop(variables, "I_MPI_PMI_LIBRARY")
    return [_find_mpiexec(site, mpi), "-n", str(ranks)]


def _srun(variables: dict[str, str], ranks: int, plugin: str | None = None) -> list[str]:
    """Return an srun command for `ranks` tasks with this MPI plugin. By default one failed task ends them all."""
    kill = f"--kill-on-bad-exit={variables.get('SLURM_KILL_BAD_EXIT') or 1}"
    return ["srun", "-n", str(ranks), *([f"--mpi={plugin}"] if plugin else []), kill]


def _find_mpiexec(site: Site, mpi: Mpi) -> str:
    """Return the path of the mpiexec beside Python or on PATH. Raise JobError if it is missing or of another MPI."""
    mpiexec = site.which(f"{mpi.prefix}/bin/mpiexec") or site.which("mpiexec")
    if not mpiexec:
        raise JobError(f"mpi4py loads {mpi.vendor}, but there is no mpiexec: check MODULES; {CONTAINER_REMEDY}")
    if site.is_open_mpi(mpiexec) != (mpi.vendor == OPEN_MPI):
        raise JobError(f"mpi4py loads {mpi.vendor}, but {mpiexec} belongs to another MPI: check MODULES")
    return mpiexec


def _hidden_gpu_warnings(variables: dict[str, str]) -> list[str]:
    """Return a warning if srun binds GPUs to tasks, which hides the other ranks' GPUs from NCCL."""
    names = ("SLURM_GPU_BIND", "SLURM_TRES_BIND", "SLURM_GPUS_PER_TASK")
    binding = next(filter(None, map(variables.get, names)), "none")
    if binding.endswith("none"):
        return []
    return [
        "each rank sees only the GPUs bound to it, so NCCL may fail: add --gpu-bind=none, or use --gpus-per-node. "
        "A program must take GPU $LOCAL_RANK modulo their number"
    ]


def _gpu_warnings(variables: dict[str, str], site: Site, mpi: Mpi) -> list[str]:
    """Return warnings for a job with GPUs: a torch that finds none, or an MPI whose GPU support is set wrongly."""
    warnings = []
    # The prefix is empty if the ranks' Python could not be queried.
    if mpi.prefix and site.torch_lacks_gpus():
        finding = f"the torch of {site.python} finds none and will compute on the CPU"
        warnings.append(f"this job has GPUs, but {finding}: see hpcdl doctor")
    # `switch` is the variable that makes this MPI GPU-aware. Setting it is left to the user: Cray MPICH aborts with it
    # if its GPU library is not linked.
    if "CRAY MPICH" in mpi.version:
        switch = "MPICH_GPU_SUPPORT_ENABLED"
    elif mpi.vendor.startswith("MVAPICH"):
        switch = "MV2_USE_CUDA" if "MVAPICH2" in mpi.version else "MVP_ENABLE_GPU"
    else:
        return warnings
    if site.uses_nccl():
        if variables.get("HPCDL_CUDA_AWARE") == "1":  # otherwise MPI gets no device pointers beside NCCL
            warnings.append("HPCDL_CUDA_AWARE is 1, and GPU-aware MPI can deadlock beside NCCL: unset it")
    elif not variables.get(switch) and not variables.get("MV2_USE_ROCM"):
        remedy = "if this MPI is built for GPUs, set it to 1"
        warnings.append(f"{switch} is not set, so GPU data may pass through host memory: {remedy}")
    return warnings


def _gpus_differ(variables: dict[str, str], site: Site) -> bool:
    """Return whether SLURM has given the job other GPUs on some node than on this one."""
    if variables.get("SLURM_JOB_NUM_NODES", "1") == "1":
        return False
    return any(gpus != variables.get("CUDA_VISIBLE_DEVICES") for gpus in site.gpus_of_nodes())
