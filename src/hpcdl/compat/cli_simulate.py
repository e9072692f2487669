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


def translate_old_flags(arguments: Namespace) -> None:
    """Put what the old options say into today's."""
    by_nodes = arguments.nodes is not None and not isinstance(arguments.nodes, _Ranks)
    later = by_nodes or any(getattr(arguments, new) is not None for new, _ in _RENAMED.values())
    old_flags = {old: new for old, (new, _) in _RENAMED.items() if getattr(arguments, old) is not None}
    for old, new in old_flags.items():
        if getattr(arguments, new) is not None:
            raise Refused(f"{_flag(old)} is another name for {_flag(new)}: give only one of them")
        setattr(arguments, new, getattr(arguments, old))
    if arguments.node and (by_nodes or arguments.gpus_per_node):
        raise Refused("--node groups the ranks of --ranks or --gpus: leave it out beside --nodes and --gpus-per-node")
    earlier = bool(old_flags or arguments.node) and not later
    if arguments.headline or (arguments.model is not None and not arguments.nodes):
        arguments.gpus_per_node = arguments.gpus_per_node or arguments.node
        return
    if earlier or arguments.node:
        arguments.nodes = cluster.filled(
            [*map(sum, arguments.nodes)] if arguments.nodes else _RANKS, arguments.node or 1
        )
    if earlier:
        intra_node, inter_node = cluster.gpu_links(arguments)
        arguments.latency, arguments.bandwidth, arguments.sum_rate = inter_node
        arguments.node_latency, arguments.node_bandwidth, _ = intra_node
