"""Run a schedule in SimGrid, a network simulator in which concurrent messages share the cables' bandwidth.

A schedule becomes a trace for `smpirun -replay`: each round is its receives, its sends, a wait for all of them, and a
pause for its additions. That needs neither a compiler nor an MPI.
"""

from __future__ import annotations

import re
import resource
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from math import prod
from pathlib import Path
from typing import NamedTuple

from hpcdl.collectives import Link, Reduce, Schedule, Send, TooManyMessages
from hpcdl.collectives.timing.topology import Dragonfly, FatTree, Topology, Torus

SETTINGS = (
    "network/model:CM02",  # max-min fair flows at the nominal bandwidth, without the corrections for TCP
    "network/crosstraffic:0",
    "network/TCP-gamma:0",
    "contexts/stack-size:256",
    "smpi/simulate-computation:no",
    "smpi/host-speed:1Gf",
)
OPEN_MPI = "smpi/coll-selector:ompi"
FLOAT, BYTE = 5, 6
"""The trace format's numbers for MPI_FLOAT and MPI_BYTE."""
ITEMSIZE = 4

MAX_MESSAGES = 2_000_000
"""SimGrid takes minutes for this many."""
MAX_HOSTS = 1 << 14
MAX_BYTES = (1 << 31) - 1
"""A count in a trace is a C int."""


class SimGridError(ValueError):
    """SimGrid is missing, cannot simulate this, or has failed."""


class Cluster(NamedTuple):
    """Nodes of these sizes in a topology. `inter_node` is the cost of a message between neighbouring nodes."""

    sizes: tuple[int, ...]
    topology: Topology
    intra_node: Link
    inter_node: Link


class Replay(NamedTuple):
    """Everything that determines a simulation's result."""

    platform: str
    hosts: str
    traces: tuple[str, ...]
    settings: tuple[str, ...] = SETTINGS


def check_installed() -> None:
    """Raise SimGridError unless smpirun is on the PATH."""
    if shutil.which("smpirun") is None:
        raise SimGridError(
            "SimGrid's smpirun is not on the PATH: install it, on Debian with apt install libsimgrid-dev"
        )


def platform(cluster: Cluster) -> str:
    """Return SimGrid's description of the cluster. Raises ValueError if it has none."""
    hosts, layout = _layout(cluster.topology, len(cluster.sizes))
    if hosts > MAX_HOSTS:
        raise SimGridError(f"SimGrid is given at most {MAX_HOSTS:,} nodes, but this {cluster.topology} has {hosts:,}")
    intra_node, inter_node = cluster.intra_node, cluster.inter_node
    if not inter_node.beta or not intra_node.beta:
        raise SimGridError("SimGrid needs finite bandwidths")
    cable = f'bw="{1 / inter_node.beta:.9g}Bps" lat="{inter_node.alpha / cluster.topology.cables:.9g}s"'
    loopback = f'loopback_bw="{1 / intra_node.beta:.9g}Bps" loopback_lat="{intra_node.alpha:.9g}s"'
    return (
        '<?xml version="1.0"?>\n<!DOCTYPE platform SYSTEM "https://simgrid.org/simgrid.dtd">\n'
        f'<platform version="4.1"><cluster id="c" prefix="n" suffix="" radical="0-{hosts - 1}" speed="1Gf" {cable} '
        f'sharing_policy="SPLITDUPLEX" {loopback if max(cluster.sizes) > 1 else ""} {layout}/></platform>\n'
    )


def _layout(topology: Topology, count: int) -> tuple[int, str]:
    """Return the hosts of the smallest such network for `count` nodes, and its attributes."""
    topology.check(count)
    if isinstance(topology, FatTree):
        racks = -(-count // topology.nodes)
        hosts, kind, shape = racks * topology.nodes, "FAT_TREE", f"2;{topology.nodes},{racks};1,{topology.uplinks};1,1"
    elif isinstance(topology, Dragonfly):
        groups = max(2, -(-count // topology.group))
        if groups > topology.routers:  # SimGrid reaches group k through router k of the first chassis, or crashes
            raise SimGridError(
                f"SimGrid needs at least as many routers in a chassis as there are groups, but {count} nodes are "
                f"{groups} groups of {topology}: raise routers"
            )
        inner = f"{topology.chassis},{topology.chassis_cables};{topology.routers},1;{topology.nodes}"
        hosts, kind, shape = groups * topology.group, "DRAGONFLY", f"{groups},{topology.uplinks};{inner}"
    elif isinstance(topology, Torus):
        sides = topology.sides_for(count)
        hosts = prod(sides)
        kind = "TORUS"
        shape = ",".join(map(str, sides))
    else:
        return count, ""
    return hosts, f'topology="{kind}" topo_parameters="{shape}"'


def replay_of(schedule: Schedule, cluster: Cluster, late: Mapping[int, float] | None = None) -> Replay:
    """Return the replay of a schedule of float32 on the ranks 0, 1, ..., of which some start seconds late."""
    _check_bytes(ITEMSIZE * schedule.n)
    traces, messages = [], 0
    for rank in range(schedule.size):
        traces.append([*_actions(schedule, rank, cluster.intra_node.gamma)])
        messages += sum(action.startswith("isend") for action in traces[-1])
        if messages > MAX_MESSAGES:
            raise TooManyMessages(f"it has more than {MAX_MESSAGES:,} messages on {schedule.size} ranks")
    return _replay(traces, cluster, late or {})


def _actions(schedule: Schedule, rank: int, gamma: float) -> Iterator[str]:
    for every in schedule.rounds(rank):
        steps = sorted((step for step in every if step.span.size), key=lambda step: isinstance(step, Send))
        for step in steps:
            yield f"{'isend' if isinstance(step, Send) else 'irecv'} {step.peer} 0 {ITEMSIZE * step.span.size} {BYTE}"
        if steps:
            yield "waitall"
        added = sum(step.span.size for step in steps if isinstance(step, Reduce))
        if gamma and added:
            yield f"sleep {ITEMSIZE * added * gamma:.9g}"


def native_replay(nbytes: int, cluster: Cluster, late: Mapping[int, float] | None = None) -> Replay:
    """Return the replay of SimGrid's copy of Open MPI's all-reduce. `late` maps ranks to their delay in seconds.

    The replay takes no time for additions. So each rank pauses for as long as it takes to add (size - 1) / size of the
    array, which is the least if the ranks share the work evenly.
    """
    _check_bytes(nbytes)
    size = sum(cluster.sizes)
    adding = nbytes * (size - 1) / size * cluster.intra_node.gamma
    actions = [f"allreduce {nbytes // ITEMSIZE} 0 {FLOAT}", *([f"sleep {adding:.9g}"] if adding else [])]
    return _replay([actions] * size, cluster, late or {})._replace(settings=(*SETTINGS, OPEN_MPI))


def _check_bytes(nbytes: int) -> None:
    if nbytes > MAX_BYTES:
        raise SimGridError(f"SimGrid replays arrays of less than 2 GiB, got {nbytes:,} bytes")


def _replay(actions: Sequence[Sequence[str]], cluster: Cluster, late: Mapping[int, float]) -> Replay:
    if strangers := sorted(rank for rank in late if rank >= len(actions)):
        raise ValueError(f"the late ranks {strangers} are not among the {len(actions)} ranks")
    traces = []
    for rank, mine in enumerate(actions):
        waits = [f"sleep {late[rank]:.9g}"] if rank in late else []
        traces.append("".join(f"{rank} {action}\n" for action in ("init", *waits, *mine, "finalize")))
    hosts = "".join(f"n{node}\n" * size for node, size in enumerate(cluster.sizes))
    return Replay(platform(cluster), hosts, tuple(traces))


def seconds(replay: Replay) -> float:
    """Run SimGrid, and return the simulated time at which the last rank ends. Raises SimGridError."""
    check_installed()
    # SimGrid keeps every rank's trace open.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = len(replay.traces) + 64
    if 0 <= hard < needed:
        raise SimGridError(f"SimGrid opens {needed} files for these ranks, but ulimit -Hn allows {hard}")
    if 0 <= soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
    with tempfile.TemporaryDirectory(prefix="hpcdl-simgrid-") as folder:
        traces = {f"{rank}.txt": trace for rank, trace in enumerate(replay.traces)}
        files = {"platform.xml": replay.platform, "hosts": replay.hosts, "traces": "\n".join(traces) + "\n"}
        for name, text in (files | traces).items():
            Path(folder, name).write_text(text, encoding="ascii")
        command = ["smpirun", "-no-privatize", "-np", str(len(traces)), "-platform", "platform.xml"]
        command += ["-hostfile", "hosts", "-replay", "traces", *(f"--cfg={each}" for each in replay.settings)]
        command += ["--log=root.thres:error", "--log=smpi_replay.thres:info", "--log=root.fmt:%.9r%e%m%n"]
        done = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
    if found := re.search(r"([\d.]+) Simulation time", done.stderr):
        return float(found[1])
    said = " ".join(done.stderr.split())[:300] or "no message"
    raise SimGridError(f"smpirun failed with status {done.returncode}: {said}")
