"""Command-line options that describe a hypothetical cluster: --nodes 64x4 --latency 5us --bandwidth 10GB/s."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterable, Sequence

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
from hpcdl.cli.collective_errors import Refused
from hpcdl.cli.memory import check_memory
from hpcdl.collectives import Link, Topology, topology
from hpcdl.collectives.timing.topology import SYNTAX
from hpcdl.simulate.training import on_nodes
from hpcdl.tuning import table as tuning
from hpcdl.tuning.model import BUILT_IN, KINDS, Shape
from hpcdl.tuning.table import Table
from hpcdl.tuning.units import show_seconds

NEARER = 4
"""By default, links inside a node are at least this many times faster than the given links between nodes."""

LINKS = ("latency", "bandwidth", "node_latency", "node_bandwidth", "sum_rate")
"""The options that describe links."""

GPU_LINK = Link(alpha=5e-6, beta=1e-10, gamma=5e-11)

MOST_RANKS = 2**24
"""The limit for all clusters of one command together. The model takes about a second per million ranks."""
LIMITS = f"up to {MOST_RANKS:,} ranks on {MOST_NODES:,} nodes"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that describe a cluster's nodes, links and topology to the parser."""
    group = parser.add_argument_group("the cluster", f"{LIMITS}; give times {SECONDS}, and bandwidths {RATES}")
    option = group.add_argument
    either = group.add_mutually_exclusive_group().add_argument
    either("--nodes", type=list_of(parse_nodes), metavar="NxN,N+N",
           help="the node layout: 64x4 is 64 nodes of 4 ranks, 3+1 is a node of 3 and a node of 1; separate several "
           "clusters with commas")  # fmt: skip
    either("--ranks", dest="nodes", type=list_of(lambda n: (count(n),)), metavar="N", help="N ranks on one node")
    option("--latency", type=parse_seconds, metavar="TIME", help="the latency of a message between nodes")
    option("--bandwidth", type=parse_rate, metavar="RATE", help="the bandwidth of a node's network link")
    option("--node-latency", type=parse_seconds, metavar="TIME",
           help=f"the latency inside a node (default: at most --latency / {NEARER})")  # fmt: skip
    option("--node-bandwidth", type=parse_rate, metavar="RATE",
           help=f"the bandwidth inside a node (default: at least {NEARER} x --bandwidth)")  # fmt: skip
    option("--sum-rate", type=parse_rate, metavar="RATE", help="the rate at which a rank adds received data")
    add_topology(option, "the network topology; --latency and --bandwidth then apply between two neighbours")
    option("--buffers", dest="kind", choices=KINDS, default="private", help="ordinary, hpcdl.empty or GPU arrays")


def add_topology(option: Callable[..., object], purpose: str) -> None:
    """Add --topology by calling `option`, an `add_argument`. `purpose` starts its help text."""
    option("--topology", type=_parse_topology, metavar="KIND[:...]", help=f"{purpose}: {SYNTAX}")


def _parse_topology(text: str) -> Topology:
    """Parse a topology such as fat-tree:nodes=24,uplinks=6 for argparse."""
    try:
        return topology(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def check_topology(cabled: Topology | None, clusters: Iterable[tuple[int, ...]]) -> None:
    """Raise Refused if one of the clusters has more nodes than the topology can connect."""
    try:
        for sizes in clusters if cabled else ():
            cabled.check(len(sizes))  # type: ignore[union-attr]
    except ValueError as error:
        raise Refused(f"--topology {error}") from error


def described(arguments: argparse.Namespace) -> tuple[list[Shape], Table | None]:
    """Return the node layouts of the clusters on the command line, and a table of their link costs and topology.

    If no link option is given, the table is based on the user's tuning table, and may be None. Otherwise missing values
    come from the built-in costs. Does not start MPI.
    """
    clusters = shapes(arguments.nodes)
    check_topology(arguments.topology, arguments.nodes)
    link_options = [getattr(arguments, name) for name in LINKS]
    if all(value is None for value in link_options):
        return clusters, tuning.with_topology(_tuned(), arguments.topology)
    # alpha is the latency, beta the seconds per byte sent, and gamma per byte added; "near" is inside a node.
    alpha, beta, near_alpha, near_beta, gamma = link_options
    inter_node = Link(*map(_or_default, (alpha, beta, gamma), BUILT_IN.between))
    links = {"between": inter_node}
    # Messages and shared memory inside a node default to at least NEARER times faster than between nodes.
    for name, link in (("inside", BUILT_IN.inside), ("memory", BUILT_IN.memory)):
        alpha = _or_default(near_alpha, min(link.alpha, inter_node.alpha / NEARER))
        beta = _or_default(near_beta, min(link.beta, inter_node.beta / NEARER))
        links[name] = Link(alpha, beta, _or_default(gamma, link.gamma))
    return clusters, Table(links, topology=arguments.topology)


def gpu_links(arguments: argparse.Namespace) -> tuple[Link, Link]:
    """Return the link costs inside and between nodes, for simulating the training of --model on GPUs.

    Each has a latency, and times per byte sent and per byte added. Values that are not given default to GPU_LINK
    between nodes, and inside a node to those between nodes.
    """
    inter_node = Link(*map(_or_default, (arguments.latency, arguments.bandwidth, arguments.sum_rate), GPU_LINK))
    return Link(*map(_or_default, (arguments.node_latency, arguments.node_bandwidth, None), inter_node)), inter_node


def shapes(clusters: Sequence[tuple[int, ...]]) -> list[Shape]:
    """Return a layout for the performance model of each cluster, given as the number of ranks on each node.

    The ranks of a node are assumed to share memory. Raises Refused if the clusters are too large to model.
    """
    _check_size(sum(map(sum, clusters)), sum(map(len, clusters)), len(clusters))
    return [Shape(sizes, memory=True) for sizes in clusters]


def filled(counts: Sequence[int], node: int) -> list[tuple[int, ...]]:
    """For each count of ranks, return the ranks on each node when nodes of `node` ranks are filled in turn.

    10 ranks on nodes of 4 give (4, 4, 2). Raises Refused if the clusters are too large to model.
    """
    _check_size(sum(counts), sum(-(-ranks // node) for ranks in counts), len(counts))
    return [on_nodes(ranks, node) for ranks in counts]


def _check_size(ranks: int, nodes: int, clusters: int) -> None:
    """Raise Refused if a model of this many ranks and nodes exceeds the limits or the available memory.

    `ranks` and `nodes` are totals over the `clusters` that are simulated, so more nodes than clusters means that one
    has several nodes.
    """
    if ranks > MOST_RANKS or nodes > MOST_NODES:
        raise Refused(f"the model takes {LIMITS}, got {ranks:,} on {nodes:,}")
    # Measured: 40 bytes a rank on one node, and 440 on nodes of 8.
    check_memory(f"a model of {ranks:,} ranks", ranks * (300 if nodes > clusters else 36), "describe fewer ranks")


def show_links(intra_node: Link, inter_node: Link) -> str:
    """Describe the latency and bandwidth of both links."""
    intra_node_text, inter_node_text = (
        f"{show_seconds(link.alpha)} and {show_rate(link.beta)}" for link in (intra_node, inter_node)
    )
    return f"Between nodes {inter_node_text}, inside a node {intra_node_text}"


def _or_default(value: float | None, default: float) -> float:
    """Return the given value, or the default if it is None."""
    return default if value is None else value


def _tuned() -> Table | None:
    """Return the user's tuning table without starting MPI, or None if there is no table or no MPI."""
    try:
        import mpi4py

        mpi4py.rc.initialize = False  # only the library's name is needed, as each MPI has a separate table
        return tuning.current_table()
    except ImportError, RuntimeError:  # there is no MPI here
        return None


def show_rate(seconds_per_byte: float) -> str:
    """Format a bandwidth, given in seconds per byte, such as "10 GB/s" or "125 MB/s"."""
    rate = math.inf if not seconds_per_byte else 1 / seconds_per_byte
    for unit in ("TB", "GB", "MB", "kB"):
        if math.inf > rate >= 0.9995 * POWERS[unit[0]]:
            return f"{rate / POWERS[unit[0]]:.4g} {unit}/s"
    return f"{rate:.4g} B/s"
