"""hpcdl doctor --report: write versions, topology, findings and GPU bandwidths in a form fit for a bug report."""

from __future__ import annotations

import getpass
import os
import platform
import re
import socket
import subprocess
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.arrays import nccl
from hpcdl.cli.collective_errors import versions
from hpcdl.cli.doctor.fabric import ADAPTERS
from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding, pluralise
from hpcdl.cli.doctor.watch import PHASE_S, Child
from hpcdl.comm.launch import classify
from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.cli.bench.host_cases import Row

SIZES = 4 << 10, 1 << 20, (8 << 20) - 4, 8 << 20, 64 << 20
"""The timed sizes, in bytes of float32. The first one's time includes connecting; the third is an odd length."""
LIMIT_S = 90.0
"""The time limit, counted from the doctor's start. A size that would exceed it is skipped."""
SECONDS, ROUNDS = 0.2, 3
ARRAYS = 8
"""How many arrays of a size must fit into the GPU's free memory: the data, and the scratch of each route's plan."""

VARIABLES = re.compile(r"NCCL_|FI_|MPICH_GPU|UCX_TLS|HPCDL_(NCCL|CUDA|NODES)|SLURM_(GPU_BIND|TRES_BIND|GPUS_PER)")
PRIVATE = re.compile(r"SECRET|TOKEN|KEY|PASS|_ID$|HOST(?!_REG)|ADDR")
"""The variables whose values are redacted."""


def write(
    comm: MPI.Intracomm,
    file: Path,
    findings: Sequence[Finding],
    probe_results: Mapping[str, Any],
    child: Child,
    start_time: float,
    *,
    has_gpus: bool,
) -> list[Finding]:
    """Time the GPU routes on all ranks, and write the anonymised report on rank 0. Return the findings that this adds.

    A route is a transport for GPU arrays, such as NCCL. `probe_results` has the GPU libraries' facts from
    `devices.probe_in_subprocess`, `child` announces each phase to the watching parent process, and `start_time` is the
    doctor's. The file is rewritten after each size, so that it is useful even if a route crashes.
    """
    from hpcdl.cli.bench import routes

    names = _placeholders(comm)
    lines = [*_header(comm, probe_results, has_gpus=has_gpus), *(anonymous(line, names) for line in _details(findings))]

    def save(*extra_lines: str) -> None:
        """On rank 0, write the report's fixed lines and `extra_lines` to the file, as a Markdown code block."""
        if comm.rank == 0:
            file.write_text("\n".join(["```text", *lines, "", *extra_lines, "```\n"]), encoding="utf-8")

    rows: list[Row] = []
    save("the timing has not finished" if has_gpus else "no route was timed: that needs 2 ranks or more, with GPUs")
    if has_gpus:
        for rows, notes in _measure(comm, child, start_time):
            save(*(anonymous(note, names) for note in notes), *routes.table(rows))
    failed_routes = ", ".join(dict.fromkeys(row["route"] for row in rows if row["wrong"]))
    errors = (
        [Finding(ERROR, "GPU route", f"sums are wrong by: {failed_routes}", "See the report")] if failed_routes else []
    )
    return [*errors, Finding(NOTE, "report", f"written to {file}")]


def _measure(comm: MPI.Intracomm, child: Child, start_time: float) -> Iterator[tuple[list[Row], list[str]]]:
    """Time the GPU routes at each size, and after each yield all rows so far and the notes on what is missing.

    This is a collective call. It stops when the next size would exceed the time limit or a GPU's free memory.
    """
    from hpcdl.cli.bench import routes
    from hpcdl.cli.bench.gpu import describe
    from hpcdl.cli.bench.host_cases import BenchOptions
    from hpcdl.tuning.units import show_bytes

    child.report_phase("starting the libraries on the GPUs")
    options = BenchOptions(["auto"], buffers="device", form="plan", seconds=SECONDS, iterations=(ROUNDS, 20))
    gpus, _ = routes.gpus_of(comm, options)
    notes = [describe(comm, gpu) for gpu in gpus]
    rows = list["Row"]()
    seconds_per_byte = 0.0
    order = [(ranks, gpu.library) for ranks in routes.groups_of(comm) for gpu in gpus]
    for nbytes in SIZES:
        start = time.monotonic()
        # Extrapolate from the last size. It must fit the total limit, and half the time after which the parent process
        # takes a phase for hung.
        is_late = bool(rows) and seconds_per_byte * nbytes > min(start_time + LIMIT_S - start, PHASE_S / 2)
        if any(watched(comm).allgather(is_late or any(ARRAYS * nbytes > gpu.free_bytes for gpu in gpus))):
            yield rows, [*notes, f"{show_bytes(nbytes)} and more: not timed, for lack of time or GPU memory"]
            return
        child.report_phase(f"timing the routes at {show_bytes(nbytes)}", do="hpcdl bench --routes times them alone")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the findings already report these
            new_rows, missing = routes.measure_routes(comm, options, gpus, [nbytes])
        if not rows:
            notes += [f"{route}: not timed: {reason}" for route, reason in missing.items()]
        # The first size's time includes connecting, so it predicts nothing.
        seconds_per_byte = (time.monotonic() - start) / nbytes if rows else 0.0
        rows = sorted(rows + new_rows, key=lambda row: order.index((row["ranks"], row["buffers"])))
        yield rows, notes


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
    text = re.sub(r"(?<![\w/])(?!/dev/shm\b)~?/[^\s:,;'\")]+", "<path>", " ".join(text.split()))
    text = re.sub(r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<!\w)[0-9a-f]{0,4}(:[0-9a-f]{0,4}){2,7}(?!\w)", "<address>", text)
    names_pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(rf"(?<![^\W_])({names_pattern})(\.[a-zA-Z][\w-]*)*(?![^\W_])", lambda match: names[match[1]], text)
