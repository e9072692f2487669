"""Query a cluster through SLURM's commands. Without SLURM the answers are empty, and no job is refused."""

from __future__ import annotations

import math
import re
import subprocess
from collections.abc import Mapping
from typing import NamedTuple


class Partition(NamedTuple):
    """A partition's number of nodes, the resources of its smallest node, and its time limit."""

    name: str
    nodes: int
    cpus: int
    """CPUs as SLURM counts them, which are often hardware threads."""
    gpus: int
    limit_s: float
    is_default: bool = False
    most_cpus: float = math.inf
    most_gpus: int = 0
    features: frozenset[str] | None = None
    node: str = ""
    """The name of a representative node, with GPUs if any has them."""

    def has(self, constraint: str | None) -> bool:
        """Return whether some node of this partition may satisfy a --constraint of sbatch.

        Only a single feature name is checked. No constraint, an expression such as "a&b", or unknown features give
        True.
        """
        plain = constraint is not None and re.fullmatch(r"[\w.-]+", constraint)
        return not plain or self.features is None or constraint in self.features


def partitions() -> list[Partition]:
    """Return the partitions that sinfo lists, the default one first. Without SLURM the list is empty.

    sinfo prints a line for each kind of node, and these are merged. `cpus` and `gpus` are the smallest numbers per node
    (ignoring nodes without GPUs for the latter), and `most_cpus` and `most_gpus` the largest.
    """
    by_name: dict[str, Partition] = {}
    # The columns: name (* marks the default), nodes, CPUs (+ means "or more"), limit, GRES, features, node names.
    lines = re.findall(
        r"^(\S+) (\d+) (\d+)(\+?) (\S+) (\S+)(?: (\S+) (\S+))?",
        output_of("sinfo", "-h", "-o", "%P %D %c %l %G %f %N"),
        re.MULTILINE,
    )
    for name, nodes, cpus, may_have_more, limit, resources, features, names in lines:  # one for each kind of node
        gpus = sum(map(int, re.findall(r"gpu(?::[^:,(]+)?:(\d+)", resources)))
        old = by_name.get(name, Partition(name, 0, int(cpus), gpus, 0, most_cpus=0))
        first_node = re.sub(r"\[(\w+)[^]]*]", r"\1", names).partition(",")[0]  # of a list such as gpu[01-16,20],big1
        all_features = frozenset(features.split(",")).union(old.features or ()) if features else None
        prefers_this_node = not old.node or (gpus and not old.gpus)
        most_cpus = math.inf if may_have_more else max(old.most_cpus, int(cpus))
        by_name[name] = Partition(
            name=name.rstrip("*"),
            nodes=old.nodes + int(nodes),
            cpus=min(old.cpus, int(cpus)),
            gpus=min(old.gpus, gpus) or max(old.gpus, gpus),
            limit_s=seconds_of(limit) or math.inf,
            is_default=name.endswith("*"),
            most_cpus=most_cpus,
            most_gpus=max(old.most_gpus, gpus),
            features=all_features,
            node=first_node if prefers_this_node else old.node,
        )
    return sorted(by_name.values(), key=lambda partition: not partition.is_default)


def usable_cores(partition: Partition) -> tuple[int, bool]:
    """Return how many cores of a node a job can have, without the system's, and whether they have hardware threads."""
    record = output_of("scontrol", "show", "node", partition.node) if partition.node else ""
    fields = dict(re.findall(r"(\w+)=(\d+)\b", record))
    if not {"CPUTot", "Sockets", "CoresPerSocket"} <= fields.keys():
        # Large nodes mostly count two threads a core, and some keep one core in eight, as LUMI-G and Frontier do.
        return (partition.cpus, False) if partition.cpus <= 64 else (partition.cpus * 7 // 16, True)
    total = int(fields["CPUTot"])
    cores = int(fields["Sockets"]) * int(fields["CoresPerSocket"])
    # CPUEfctv counts the CPUs that are left for jobs, and CoreSpecCount the cores that are reserved for the system.
    effective = cores * int(fields.get("CPUEfctv", total)) // total
    return min(partition.cpus, effective, cores - int(fields.get("CoreSpecCount", 0))), total > cores


def refusal_of(options: list[str]) -> str | None:
    """Return why sbatch would refuse a job with these options, or None. Nothing is submitted."""
    done = _run("sbatch", "--test-only", *options, "--wrap=true")
    return None if done is None or done.returncode == 0 else " ".join(done.stderr.split())


def seconds_of(text: str) -> float | None:
    """Parse a time as sinfo and squeue print it, [[D-]H:]M:S or UNLIMITED. Return None for any other text."""
    if text == "UNLIMITED":
        return math.inf
    if not re.fullmatch(r"(\d+-)?(\d+:){1,2}\d+", text):
        return None
    fields = reversed(re.findall(r"\d+", text))
    return sum(int(field) * unit for field, unit in zip(fields, (1, 60, 3600, 86400), strict=False))


def output_of(*command: str, variables: Mapping[str, str] | None = None) -> str:
    """Return what a command of SLURM prints, or an empty string if it is missing or does not answer."""
    done = _run(*command, variables=variables)
    return done.stdout if done else ""


def _run(*command: str, variables: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str] | None:
    """Run a command and capture its output. Return None if it cannot be started, or takes more than 30 s."""
    try:
        return subprocess.run(
            command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=30
        )
    except OSError, subprocess.TimeoutExpired:
        return None
