"""A cluster as people describe it on a command line: --nodes 64x4 --latency 5us --bandwidth 10GB/s."""

from __future__ import annotations

import argparse
import math

from hpcdl.choosing import table as tuning
from hpcdl.choosing.model import BUILT_IN, KINDS, Shape
from hpcdl.choosing.table import Table
from hpcdl.cli.arguments import POWERS, RATES, SECONDS, count, list_of, parse_nodes, parse_rate, parse_seconds
from hpcdl.collectives import Link

NEARER = 4
"""Inside a node a message costs so many times less than between nodes, if it is not told, or what it costs here."""


def add_arguments(parser: argparse.ArgumentParser, nodes: list[tuple[int, ...]] | None = None) -> None:
    """What tells of a cluster that one need not have."""
    group = parser.add_argument_group(f"the cluster, where a time is {SECONDS}, and a rate {RATES}")
    option, either = group.add_argument, group.add_mutually_exclusive_group().add_argument
    either("--nodes", type=list_of(parse_nodes), default=nodes, metavar="NxN,N+N",
           help="64x4: 64 nodes of 4 ranks; 3+1: one of 3 and one of 1; more of them with commas")  # fmt: skip
    either("--ranks", dest="nodes", type=list_of(lambda n: (count(n),)), metavar="N", help="N ranks on one node")
    option("--latency", type=parse_seconds, metavar="TIME", help="what a message between nodes costs")
    option("--bandwidth", type=parse_rate, metavar="RATE", help="at which data leave a node")
    option("--node-latency", type=parse_seconds, metavar="TIME", help=f"inside a node (at most --latency / {NEARER})")
    option("--node-bandwidth", type=parse_rate, metavar="RATE", help=f"inside a node (at least {NEARER} x --bandwidth)")
    option("--buffers", dest="kind", choices=KINDS, default="private", help="ordinary arrays, hpcdl.empty, or on GPUs")


def described(arguments: argparse.Namespace) -> tuple[list[Shape], Table | None]:
    """The clusters; and the links that were told, else the tuning table. Starts no MPI."""
    shapes = [Shape(sizes, memory=True) for sizes in arguments.nodes]
    told = arguments.latency, arguments.bandwidth, arguments.node_latency, arguments.node_bandwidth
    if told == (None,) * 4:
        return shapes, _tuned()
    alpha, beta, near_alpha, near_beta = told
    between = BUILT_IN.between
    between = Link(_first(alpha, between.alpha), _first(beta, between.beta), between.gamma)
    links = {"between": between}
    for name, link in (("inside", BUILT_IN.inside), ("memory", BUILT_IN.memory)):
        alpha = _first(near_alpha, min(link.alpha, between.alpha / NEARER))
        links[name] = Link(alpha, _first(near_beta, min(link.beta, between.beta / NEARER)), link.gamma)
    return shapes, Table(links)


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
