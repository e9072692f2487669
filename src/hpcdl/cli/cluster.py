"""A cluster as people describe it on a command line: --nodes 64x4 --latency 5us --bandwidth 10GB/s."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterable, Sequence

from hpcdl.cli.agreed import Refused
from hpcdl.cli.arguments import (
    MOST_NODES,
    POWERS,
    RATES,
    SECONDS,
    count,
    list_of,
    parse_nodes,
    parse_rate,
    parse_seconds,
)
from hpcdl.cli.memory import check_memory
from hpcdl.collectives import Link, Topology, topology
from hpcdl.collectives.timing.topology import SYNTAX
from hpcdl.simulate.training import on_nodes
from hpcdl.tuning import table as tuning
from hpcdl.tuning.model import BUILT_IN, KINDS, Shape
from hpcdl.tuning.table import Table
from hpcdl.tuning.units import show_seconds

NEARER = 4
"""Inside a node a message costs so many times less than between nodes, if it is not told, or what it costs here."""

LINKS = ("latency", "bandwidth", "node_latency", "node_bandwidth", "sum_rate")
"""The options that describe links."""

GPU_LINK = Link(alpha=5e-6, beta=1e-10, gamma=5e-11)

MOST_RANKS = 2**24
"""Of all clusters of one command together: the model takes about a second for each million."""
LIMITS = f"up to {MOST_RANKS:,} ranks on {MOST_NODES:,} nodes"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """What tells of a cluster that one need not have."""
    group = parser.add_argument_group("the cluster", f"{LIMITS}; a time is {SECONDS}, and a bandwidth {RATES}")
    option, either = group.add_argument, group.add_mutually_exclusive_group().add_argument
    either("--nodes", type=list_of(parse_nodes), metavar="NxN,N+N",
           help="64x4: 64 nodes of 4 ranks; 3+1: one of 3 and one of 1; more of them with commas")  # fmt: skip
    either("--ranks", dest="nodes", type=list_of(lambda n: (count(n),)), metavar="N", help="N ranks on one node")
    option("--latency", type=parse_seconds, metavar="TIME", help="what a message between nodes costs")
    option("--bandwidth", type=parse_rate, metavar="RATE", help="at which data leave a node")
    option("--node-latency", type=parse_seconds, metavar="TIME", help=f"inside a node (at most --latency / {NEARER})")
    option("--node-bandwidth", type=parse_rate, metavar="RATE", help=f"inside a node (at least {NEARER} x --bandwidth)")
    option("--sum-rate", type=parse_rate, metavar="RATE", help="at which a rank adds what it has received")
    add_topology(option, "how the nodes are cabled; --latency and --bandwidth are then those between two neighbours")
    option("--buffers", dest="kind", choices=KINDS, default="private", help="ordinary arrays, hpcdl.empty, or on GPUs")


def add_topology(option: Callable[..., object], purpose: str) -> None:
    """Add --topology with this `add_argument`."""
    option("--topology", type=_parse_topology, metavar="KIND[:...]", help=f"{purpose}: {SYNTAX}")


def _parse_topology(text: str) -> Topology:
    try:
        return topology(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def check_topology(cabled: Topology | None, clusters: Iterable[tuple[int, ...]]) -> None:
    """Raise Refused if a topology has no room for one of the clusters."""
    try:
        for sizes in clusters if cabled else ():
            cabled.check(len(sizes))  # type: ignore[union-attr]
    except ValueError as error:
        raise Refused(f"--topology {error}") from error


def described(arguments: argparse.Namespace) -> tuple[list[Shape], Table | None]:
    """The clusters; and the links that were told, else the tuning table; with the topology. Starts no MPI."""
    clusters = shapes(arguments.nodes)
    check_topology(arguments.topology, arguments.nodes)
    told = [getattr(arguments, name) for name in LINKS]
    if all(value is None for value in told):
        return clusters, tuning.with_topology(_tuned(), arguments.topology)
    alpha, beta, near_alpha, near_beta, gamma = told
    between = Link(*map(_first, (alpha, beta, gamma), BUILT_IN.between))
    links = {"between": between}
    for name, link in (("inside", BUILT_IN.inside), ("memory", BUILT_IN.memory)):
        alpha = _first(near_alpha, min(link.alpha, between.alpha / NEARER))
        beta = _first(near_beta, min(link.beta, between.beta / NEARER))
        links[name] = Link(alpha, beta, _first(gamma, link.gamma))
    return clusters, Table(links, topology=arguments.topology)


def gpu_links(arguments: argparse.Namespace) -> tuple[Link, Link]:
    """Return the links inside and between nodes, where those that were not given are GPU_LINK and alike."""
    between = Link(*map(_first, (arguments.latency, arguments.bandwidth, arguments.sum_rate), GPU_LINK))
    return Link(*map(_first, (arguments.node_latency, arguments.node_bandwidth, None), between)), between


def shapes(clusters: Sequence[tuple[int, ...]]) -> list[Shape]:
    """Return the shapes of clusters with these node sizes. Raises Refused if they are too large."""
    _check_size(sum(map(sum, clusters)), sum(map(len, clusters)), len(clusters))
    return [Shape(sizes, memory=True) for sizes in clusters]


def filled(counts: Sequence[int], node: int) -> list[tuple[int, ...]]:
    """Return the node sizes for each count of ranks, on nodes of `node`. Raises Refused if they are too large."""
    _check_size(sum(counts), sum(-(-ranks // node) for ranks in counts), len(counts))
    return [on_nodes(ranks, node) for ranks in counts]


def _check_size(ranks: int, nodes: int, clusters: int) -> None:
    if ranks > MOST_RANKS or nodes > MOST_NODES:
        raise Refused(f"the model takes {LIMITS}, got {ranks:,} on {nodes:,}")
    # Measured: 40 bytes a rank on one node, and 440 on nodes of 8.
    check_memory(f"a model of {ranks:,} ranks", ranks * (300 if nodes > clusters else 36), "describe fewer ranks")


def show_links(inside: Link, between: Link) -> str:
    """Describe the latency and bandwidth of both links."""
    near, far = (f"{show_seconds(link.alpha)} and {show_rate(link.beta)}" for link in (inside, between))
    return f"Between nodes {far}, inside a node {near}"


def _first(told: float | None, usual: float) -> float:
    return usual if told is None else told


def _tuned() -> Table | None:
    try:
        import mpi4py

        mpi4py.rc.initialize = False  # it is only asked which MPI this is, as each has a table of its own
        return tuning.known()
    except (ImportError, RuntimeError):  # there is no MPI here
        return None


def show_rate(a_byte: float) -> str:
    """Of seconds a byte: 10 GB/s, 125 MB/s."""
    rate = math.inf if not a_byte else 1 / a_byte
    for unit in ("TB", "GB", "MB", "kB"):
        if math.inf > rate >= 0.9995 * POWERS[unit[0]]:
            return f"{rate / POWERS[unit[0]]:.4g} {unit}/s"
    return f"{rate:.4g} B/s"
