"""Find how much memory is still available, so that a command can refuse a size before it runs out of memory."""

from __future__ import annotations

import math
import os
import platform
import re
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from hpcdl.cli.collective_errors import Refused, refuse_if
from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

ROOT = Path("/")

_CGROUPS = {
    "": ("sys/fs/cgroup", "memory.max", ("anon", "shmem")),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", ("total_rss", "total_shmem")),
}
"""For cgroup v2 and v1: the mount, the limit's file, and the fields of memory.stat that cannot be reclaimed."""


class Allowance(NamedTuple):
    """The memory that is still free under one limit, such as a cgroup's."""

    nbytes: float
    limit: str
    """The limit's name, for messages."""
    shared: bool
    """Whether the limit applies to all ranks of the host together, rather than to each process."""


def check_memory(subject: str, nbytes: float, remedy: str, comm: MPI.Intracomm | None = None) -> None:
    """Raise Refused unless this process can still allocate `nbytes`.

    With `comm` this is a collective call: each rank needs `nbytes`, the ranks of a host divide its memory evenly, and
    all raise together. `subject` and `remedy` go into the error message.
    """
    ranks = watched(comm).allgather(platform.node()).count(platform.node()) if comm else 1
    free, limit = min(
        (allowance.nbytes / (ranks if allowance.shared else 1), allowance.limit) for allowance in allowances()
    )
    problem = None
    if nbytes > free:
        per_rank_note = f" on each of {ranks} ranks of a host" if ranks > 1 else ""
        problem = (
            f"{subject} needs about {_gib(nbytes)} of memory{per_rank_note}, but {limit} leaves {_gib(free)}: {remedy}"
        )
    if comm:
        refuse_if(comm, problem)
    elif problem:
        raise Refused(problem)


def allowances() -> Iterator[Allowance]:
    """Yield the free memory under each limit: the machine, each enclosing cgroup, and ulimit -v and -d."""
    machine = _read_fields(ROOT / "proc/meminfo")
    if "MemAvailable" in machine:
        yield Allowance(1024 * (machine["MemAvailable"] + machine.get("SwapFree", 0)), "this machine", shared=True)
    else:
        yield Allowance(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), "this machine", shared=True)
    # A limit, such as a container's or a SLURM job's, may be set on this process's cgroup or on any parent.
    for controllers, path in re.findall(
        r"^\d+:([^:]*):/(.*)$", _read_or_empty(ROOT / "proc/self/cgroup"), re.MULTILINE
    ):
        # For cgroup v1 or v2: the mount point, the limit's file, and the memory.stat fields of unreclaimable memory.
        for mount, file, used in (_CGROUPS[name] for name in controllers.split(",") if name in _CGROUPS):
            for folder in (ROOT / mount / each for each in (Path(path), *Path(path).parents)):
                if (limit := _read_or_empty(folder / file).strip()).isdecimal():
                    stat = _read_fields(folder / "memory.stat")
                    yield Allowance(int(limit) - sum(stat.get(name, 0) for name in used), "the cgroup", shared=True)
    process = _read_fields(ROOT / "proc/self/status")
    for flag, kind, field in (("-v", resource.RLIMIT_AS, "VmSize"), ("-d", resource.RLIMIT_DATA, "VmData")):
        soft_limit, _ = resource.getrlimit(kind)
        free = math.inf if soft_limit == resource.RLIM_INFINITY else soft_limit - 1024 * process.get(field, 0)
        yield Allowance(free, f"ulimit {flag}", shared=False)


def _read_or_empty(file: Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


def _read_fields(file: Path) -> dict[str, int]:
    """Parse the "name: number" or "name number" lines of a file such as /proc/meminfo or memory.stat."""
    return {name: int(value) for name, value in re.findall(r"^(\w+):?\s+(\d+)", _read_or_empty(file), re.MULTILINE)}


def _gib(nbytes: float) -> str:
    """Format a number of bytes in GiB. Negative values are shown as 0."""
    return f"{max(0, nbytes) / 2**30:.4g} GiB"
