"""Release 8368694's options of hpcdl simulate.

A command line with one of them and none of the later release's keeps the old defaults too: every rank of --ranks has a
link of its own unless --node groups them, at 5 us and 10 GB/s, with sums at 20 GB/s, alike inside and between nodes.
"""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentParser, Namespace

from hpcdl.cli import cluster
from hpcdl.cli.arguments import count, number_from_0, parse_rate, parse_seconds
from hpcdl.cli.collective_errors import Refused
from hpcdl.compat.cli_arguments import widen

_RENAMED = {
    "alpha": ("latency", parse_seconds),
    "beta": ("bandwidth", parse_rate),
    "gamma": ("sum_rate", parse_rate),
    "alpha_node": ("node_latency", parse_seconds),
    "beta_node": ("node_bandwidth", parse_rate),
    "jitter": ("latency_jitter", number_from_0),
}
_RANKS = [8, 64, 600, 2048]


class _Ranks(list[tuple[int, ...]]):
    """Clusters that were given by --ranks, not by --nodes."""


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def add_old_flags(parser: ArgumentParser) -> None:
    """Declare the old options, which --help does not show."""
    for old, (_, parse) in _RENAMED.items():
        parser.add_argument(_flag(old), type=parse, help=SUPPRESS)
    parser.add_argument("--node", type=count, help=SUPPRESS)
    widen(parser, "--ranks", lambda todays: lambda text: _Ranks(todays(text)))


def translate_old_flags(given: Namespace) -> None:
    """Put what the old options say into today's."""
    by_nodes = given.nodes is not None and not isinstance(given.nodes, _Ranks)
    later = by_nodes or any(getattr(given, new) is not None for new, _ in _RENAMED.values())
    used = {old: new for old, (new, _) in _RENAMED.items() if getattr(given, old) is not None}
    for old, new in used.items():
        if getattr(given, new) is not None:
            raise Refused(f"{_flag(old)} is another name for {_flag(new)}: give only one of them")
        setattr(given, new, getattr(given, old))
    if given.node and (by_nodes or given.gpus_per_node):
        raise Refused("--node groups the ranks of --ranks or --gpus: leave it out beside --nodes and --gpus-per-node")
    earlier = bool(used or given.node) and not later
    if given.headline or (given.model is not None and not given.nodes):
        given.gpus_per_node = given.gpus_per_node or given.node
        return
    if earlier or given.node:
        given.nodes = cluster.filled([*map(sum, given.nodes)] if given.nodes else _RANKS, given.node or 1)
    if earlier:
        inside, between = cluster.gpu_links(given)
        given.latency, given.bandwidth, given.sum_rate = between
        given.node_latency, given.node_bandwidth, _ = inside
