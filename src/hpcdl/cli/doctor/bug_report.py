"""hpcdl doctor --report: write versions, topology, findings and the acceptance run in a form fit for a bug report."""

from __future__ import annotations

import getpass
import os
import platform
import re
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.arrays.device import granted_gpus
from hpcdl.cli.collective_errors import versions
from hpcdl.cli.doctor.acceptance import Acceptance
from hpcdl.cli.doctor.fabric import ADAPTERS
from hpcdl.cli.doctor.progress import UNFINISHED, Progress
from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding, pluralise
from hpcdl.cli.doctor.verdict import Results
from hpcdl.cli.doctor.watch import Child
from hpcdl.cli.gpu_example import REMEDY
from hpcdl.comm.launch import classify
from hpcdl.comm.waits import watched
from hpcdl.runtime.gpu.nccl import library as nccl

if TYPE_CHECKING:
    from mpi4py import MPI

VARIABLES = re.compile(r"NCCL_|FI_|MPICH_GPU|UCX_TLS|HPCDL_(NCCL|CUDA|NODES)|SLURM_(GPU_BIND|TRES_BIND|GPUS_PER)")
PRIVATE = re.compile(r"SECRET|TOKEN|KEY|PASS|_ID$|HOST(?!_REG)|ADDR")
"""The variables whose values are redacted."""


def begin(comm: MPI.Intracomm, file: Path) -> None:
    """Replace an earlier report, which would otherwise pass for this run's if the doctor ends early."""
    if comm.rank == 0:
        _write(file, [f"{UNFINISHED}: the checks of MPI and the nodes"])


def _write(file: Path, lines: list[str]) -> None:
    """Write the lines as a Markdown code block."""
    file.write_text("\n".join(["```text", *lines, "```\n"]), encoding="utf-8")


def write(
    comm: MPI.Intracomm,
    file: Path,
    findings: Sequence[Finding],
    probe_results: Mapping[str, Any],
    child: Child,
    *,
    has_gpus: bool,
) -> tuple[list[Finding], list[str], list[str]]:
    """Make the acceptance run on all ranks, and write the anonymised report on rank 0.

    `findings` are the doctor's so far, and `probe_results` has the GPU libraries' facts from
    `devices.probe_in_subprocess`. Return the findings that this adds, the lines of results, and those of the verdict.
    """
    names = _placeholders(comm)
    header = [*_header(comm, probe_results, has_gpus=has_gpus)]
    results = Results()

    def save(last_lines: list[str]) -> None:
        if comm.rank == 0:
            details = _details([*findings, *results.findings])
            lines = [*details, "", *results.lines(), "", *last_lines]
            _write(file, [*header, *(anonymous(line, names) for line in lines)])

    if has_gpus:
        progress = Progress(comm, child, save)
        try:
            Acceptance(comm, results, progress).run()
        except Exception as error:
            progress.fail(error)
        results.findings += results.problems()
    should_have_sums = comm.rank == 0 and comm.size > 1
    if should_have_sums and not results.sums and (granted := granted_gpus()):
        observation = f"the job was given GPUs ({granted}), but nothing could be checked on them"
        results.findings.append(Finding(ERROR, "GPUs", observation, REMEDY))
    verdict = results.verdict([*results.findings, *findings])
    save(verdict)
    return [*results.findings, Finding(NOTE, "report", f"written to {file}")], results.lines(), verdict


def _header(comm: MPI.Intracomm, probe_results: Mapping[str, Any], *, has_gpus: bool) -> Iterator[str]:
    """Yield the report's first lines: the software versions, the launch, and the topology of rank 0's node."""
    from hpcdl.comm.channel import channel
    from hpcdl.tuning.table import mpi

    libraries = {name: probe_results.get(name, {}).get("version") for name in ("torch", "cupy", "nccl")}
    libraries |= {name: nccl.installed(name) for name in ("nccl4py", *nccl.WHEELS)}
    libraries["driver"] = _nvidia_smi(comm, "--query-gpu=driver_version", "--format=csv,noheader").partition("\n")[0]
    yield ", ".join([*(f"{name} {version}" for name, version in (versions() | libraries).items() if version), mpi()])
    launcher = f"{classify().by}{' under SLURM' * ('SLURM_JOB_ID' in os.environ)}"
    # `shape` prints the ranks and their nodes. It needs a valid HPCDL_NODES, which `has_gpus` implies.
    ranks = channel(comm).shape if has_gpus else pluralise(comm.size, "rank")
    yield f"{ranks}, {platform.system()} {platform.machine()}, launcher: {launcher}"
    adapters = [each.name for each in (*ADAPTERS.glob("*"), *Path("/dev").glob("cxi[0-9]*"))]
    yield f"RDMA adapters: {' '.join(sorted(adapters)) or 'none'}"
    for row in re.findall(r"(?m)^GPU\d+\t.*", _nvidia_smi(comm, "topo", "-m")):
        yield " ".join(row.split())


def _nvidia_smi(comm: MPI.Intracomm, *arguments: str) -> str:
    """Return the output of nvidia-smi on rank 0, or "" if it fails."""
    with suppress(OSError, subprocess.SubprocessError):
        if comm.rank == 0:
            return subprocess.check_output(["nvidia-smi", *arguments], text=True, stderr=subprocess.DEVNULL, timeout=10)
    return ""


def _details(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield the environment variables that affect GPU routes, all warnings and errors, and the findings on routes."""
    for name, value in sorted(os.environ.items()):
        if VARIABLES.match(name):
            yield f"{name}={'...' if PRIVATE.search(name) else value}"
    relevant = [each for each in findings if each.level in (WARNING, ERROR) or each.topic in ("GPU route", "messages")]
    yield from dict.fromkeys(f"{'' if each.level == OK else f'{each.level}: '}{each.observation}" for each in relevant)


def _placeholders(comm: MPI.Intracomm) -> dict[str, str]:
    """Map the local user's names and all ranks' host names to their placeholders in the report (a collective call)."""
    users = [os.environ.get(name, "") for name in ("USER", "LOGNAME", "SLURM_JOB_USER", "SLURM_JOB_ACCOUNT")]
    with suppress(KeyError, OSError):  # a container's user may have no name
        users.append(getpass.getuser())
    hosts = dict.fromkeys(host.partition(".")[0] for host in watched(comm).allgather(socket.gethostname()))
    return {user: "<user>" for user in users if user} | {host: f"<host {n}>" for n, host in enumerate(hosts)}


def anonymous(text: str, names: Mapping[str, str]) -> str:
    """Return the text on one line, with placeholders for absolute paths, IP addresses, and the keys of `names`.

    A domain that follows a name is removed with it.
    """
    text = re.sub(r"(?<![\w/])(?!/dev/shm\b)~?/[^\s:,;'\")]+", "<path>", re.sub(r"\s*\n\s*", " ", text))
    text = re.sub(r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<!\w)[0-9a-f]{0,4}(:[0-9a-f]{0,4}){2,7}(?!\w)", "<address>", text)
    names_pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(rf"(?<![^\W_])({names_pattern})(\.[a-zA-Z][\w-]*)*(?![^\W_])", lambda match: names[match[1]], text)
