"""The processor time that this process may use: its cores, and the CPU quota of its control group."""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Quota(NamedTuple):
    """A limit on CPU time, as containers have it."""

    cores: int
    """Rounded up."""
    group: int
    """The same for all processes of a node that share it."""
    whole_cores: int = 0
    """Rounded down."""


def allowed_cores() -> set[int]:
    """Return the numbers of the cores that this process may run on."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


def usable_cores() -> int:
    """Return how many cores this process can keep busy."""
    quota = cpu_quota()
    return min(len(allowed_cores()), quota.cores) if quota else len(allowed_cores())


def cpu_quota(root: Path = Path("/"), process: int | str = "self") -> Quota | None:
    """Return the tightest quota of a process's control group and those above it, version 1 or 2; None if none."""
    try:
        lines = (root / f"proc/{process}/cgroup").read_text().splitlines()
    except OSError:
        return None
    quotas = []
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers and "cpu" not in controllers.split(","):
            continue
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        cgroup = Path(path.lstrip("/"))
        # Up to the top: in a container the path may be the host's, while the top is the container's own group.
        for folder in (root / "sys/fs/cgroup" / controllers / ancestor for ancestor in (cgroup, *cgroup.parents)):
            with suppress(OSError, ValueError):  # no such group, or "max"
                quota, period = map(int, " ".join((folder / name).read_text() for name in files).split())
                if quota > 0:
                    quotas.append(Quota(math.ceil(quota / period), folder.stat().st_ino, quota // period))
    return min(quotas, default=None)
