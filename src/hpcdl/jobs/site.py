"""The questions that a running job asks of SLURM and of its node. `choice.py` decides from the answers."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Mapping
from typing import NamedTuple

from hpcdl.diagnostics.addresses import address_toward

DESCRIBE_MPI = """
import json, sys, mpi4py
mpi4py.rc.initialize = False
import hpcdl
from mpi4py import MPI
print("MPI:", json.dumps([MPI.get_vendor()[0], MPI.Get_library_version()[:40], sys.prefix]))"""
CHECK_TORCH = """
import importlib.util, sys
sys.exit(bool(importlib.util.find_spec("torch")) and not __import__("torch").cuda.is_available())"""
CHECK_NCCL = """
from hpcdl import settings
from hpcdl.runtime.gpu.nccl import library as nccl
assert settings.NCCL is not False and nccl.load()"""
EXECUTE = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"
CONTAINER_REMEDY = "if PYTHON enters a container, use jobs/container.sbatch"


class JobError(Exception):
    """The ranks cannot be started. The message names the remedy."""


class Mpi(NamedTuple):
    """The MPI library that the ranks' mpi4py loads."""

    vendor: str
    version: str = ""
    """The beginning of MPI_Get_library_version."""
    prefix: str = ""
    """The sys.prefix of that Python, where an MPI from pip or conda has its mpiexec."""


class Site:
    """The node of the batch script. Every question runs a command, with the environment `variables`."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        """Prepare to query SLURM and this node by commands that run in the environment `variables`."""
        self.variables = variables
        self.python = variables["PYTHON"]
        self.is_root = os.geteuid() == 0

    def run(self, *command: str) -> tuple[bool, str]:
        """Return whether the command succeeded, and what it printed on both streams."""
        try:
            done = subprocess.run(
                command,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                errors="replace",
            )
        except OSError as error:
            return False, str(error)
        return done.returncode == 0, done.stdout

    def which(self, program: str) -> str | None:
        """Return the path of an executable, as `command -v` does."""
        return shutil.which(program, path=self.variables.get("PATH"))

    def exists(self, path: str) -> bool:
        """Return whether this node has the file. It is a method so that tests can substitute a simulated cluster."""
        return os.path.exists(path)

    def mpi(self) -> Mpi:
        """Return the vendor and version of the MPI that the ranks' Python loads, and that Python's prefix.

        A subprocess reports them without initialising MPI. Raise JobError if it cannot import hpcdl or mpi4py's MPI.
        """
        succeeded, output = self.run(self.python, "-c", DESCRIBE_MPI)
        found = re.search(r"^MPI: (.*)", output, re.MULTILINE)
        if not (succeeded and found):
            reason = output.strip().rpartition("\nTraceback")[2]
            remedy = f"check PYTHON and MODULES; {CONTAINER_REMEDY}"
            raise JobError(f"{self.python} cannot use hpcdl or mpi4py's MPI: {remedy}\n{reason}")
        mpi = Mpi(*json.loads(found[1]))
        # From version 4 on, mpi4py takes MVAPICH for MPICH.
        return mpi._replace(vendor="MVAPICH") if "MVAPICH" in mpi.version else mpi

    def job_record(self) -> str:
        """Return what `scontrol show job` prints, or an empty string if that fails."""
        succeeded, output = self.run("scontrol", "show", "job", self.variables["SLURM_JOB_ID"])
        return output if succeeded and "JobId=" in output else ""

    def batch_script(self) -> str:
        """Return the job's script, or an empty string if SLURM does not give it."""
        succeeded, output = self.run("scontrol", "write", "batch_script", self.variables["SLURM_JOB_ID"], "-")
        return output if succeeded else ""

    def submit_line(self, record: str) -> str:
        """Return sbatch's command line, which the job's record has from SLURM 25.11 on, or else the accounting."""
        if found := re.search(r"SubmitLine=(.*)", record):
            return found[1]
        succeeded, output = self.run("sacct", "-nXP", "-j", self.variables["SLURM_JOB_ID"], "-o", "SubmitLine")
        return output.strip() if succeeded else ""

    def default_plugin(self) -> str:
        """Return the MPI plugin that srun uses without --mpi."""
        found = re.search(r"^MpiDefault *= *(\S+)", self.run("scontrol", "show", "config")[1], re.MULTILINE)
        return found[1] if found else ""

    def has_plugin(self, name: str) -> bool:
        """Return whether srun lists this MPI plugin. It does so even if the plugin's library is missing."""
        return name in re.findall(r"\w+", self.run("srun", "--mpi=list")[1])

    def plugin_works(self, name: str, ranks: int) -> bool:
        """Return whether srun can start tasks with this MPI plugin."""
        return self.has_plugin(name) and self.run("srun", "-n", str(ranks), f"--mpi={name}", "true")[0]

    def module_sets(self, variable: str) -> bool:
        """Return whether the file of a loaded module mentions the variable."""
        files = [*filter(None, self.variables.get("_LMFILES_", "").split(":"))]
        return bool(files) and self.run("grep", "-qsw", variable, *files)[0]

    def is_open_mpi(self, mpiexec: str) -> bool:
        """Return whether this mpiexec is Open MPI's."""
        return bool(re.search("Open MPI|OpenRTE", self.run(mpiexec, "--version")[1]))

    def task_layout(self, ranks: int) -> str | None:
        """Return how srun spreads this many tasks over the nodes, such as "2(x3),1"."""
        output = self.run("srun", "-n", str(ranks), "printenv", "SLURM_STEP_TASKS_PER_NODE")[1]
        found = re.search(r"^\d[\d(x),]*$", output, re.MULTILINE)
        return found[0] if found else None

    def gpus_of_nodes(self) -> list[str]:
        """Return each node's CUDA_VISIBLE_DEVICES."""
        output = self.run("srun", "--ntasks-per-node=1", "printenv", "CUDA_VISIBLE_DEVICES")[1]
        return re.findall(r"^\S+$", output, re.MULTILINE)

    def address_toward_peers(self) -> str:
        """Return the address by which this node reaches the job's others; empty if there are none, or no answer."""
        if self.variables.get("SLURM_JOB_NUM_NODES", "1") == "1":
            return ""
        output = self.run("scontrol", "--oneliner", "show", "node", self.variables.get("SLURM_JOB_NODELIST", ""))[1]
        nodes = re.findall(r"NodeName=(\S+).* NodeAddr=(\S+)", output)
        peers = [address for name, address in nodes if name != self.variables.get("SLURMD_NODENAME")]
        return address_toward(peers[-1]) if peers else ""

    def local_bridges(self) -> list[str]:
        """Return the bridges that Docker, Podman or libvirt have made on this node. They lead to no other."""
        names = [name for _, name in socket.if_nameindex()]
        return [name for name in names if re.fullmatch(r"(docker|podman|virbr)\d+|br-[0-9a-f]{12}", name)]

    def leaves_interfaces_open(self, mpi: Mpi) -> bool:
        """Return whether neither a variable nor a file of Open MPI's selects or excludes interfaces for TCP."""
        ompi_info = self.which(f"{mpi.prefix}/bin/ompi_info") or "ompi_info"
        command = [ompi_info, "--parsable", "--param", "btl", "tcp", "--level", "9"]
        output = self.run(self.python, "-c", EXECUTE, *command)[1]  # a wrapper of Python may set variables
        return all(f"btl_tcp_if_{kind}:source:default" in output for kind in ("include", "exclude"))

    def torch_lacks_gpus(self) -> bool:
        """Return whether torch is installed and finds no GPU."""
        return not self.run(self.python, "-c", CHECK_TORCH)[0]

    def uses_nccl(self) -> bool:
        """Return whether hpcdl will use NCCL."""
        return self.run(self.python, "-c", CHECK_NCCL)[0]
