"""The network according to HPCDL_TOPOLOGY: a topology, or "slurm" for the switches that SLURM names."""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from hpcdl import settings
from hpcdl.collectives import Nodes, Topology, topology
from hpcdl.collectives.timing.topology import SWITCH, SYNTAX, FatTree
from hpcdl.errors import VariableError

SLURM = "slurm"
MAX_SETTING_LENGTH, MAX_LEVELS = 100, 8
"""What fits into a rank's row: the setting, and the lowest levels of its address."""


class Network(NamedTuple):
    """What all ranks of a communicator know of the network."""

    topology: Topology | None = None
    order: tuple[int, ...] | None = None
    """The ranks sorted by switch and node; None if that is rank order, or was not asked for."""


def local_row() -> str:
    """Return this rank's setting and, for "slurm", digests of its switches from the top down and of its node."""
    address = os.environ.get("SLURM_TOPOLOGY_ADDR", "") if settings.TOPOLOGY == SLURM else ""
    # A node's name may have dots; the pattern, such as switch.switch.node, has the number of levels.
    pattern = os.environ.get("SLURM_TOPOLOGY_ADDR_PATTERN") or address
    names = address.split(".", pattern.count("."))[-MAX_LEVELS:] if address else []
    digests = [hashlib.sha256(os.fsencode(name)).hexdigest()[:12] for name in names]
    return f"{settings.TOPOLOGY[:MAX_SETTING_LENGTH]!a}\n{' '.join(digests)}"


def network(rows: Sequence[str], nodes: Nodes, tuned: Topology | None) -> Network:
    """Return the network, given every rank's `local_row` and the tuning table's topology.

    Raise VariableError on all ranks if their settings differ or are invalid.
    """
    values, _, addresses = zip(*(row.partition("\n") for row in rows), strict=True)
    if other := next((rank for rank, setting in enumerate(values) if setting != values[0]), None):
        raise VariableError(
            f"HPCDL_TOPOLOGY must be equal on all ranks: rank 0 has {values[0]}, rank {other} {values[other]}"
        )
    if (setting := values[0][1:-1]) == SLURM:
        return (
            _from_slurm([addresses[node[0]].split() for node in nodes], nodes, tuned) if len(nodes) > 1 else Network()
        )
    try:
        parsed = topology(setting)
        parsed.check(len(nodes))
    except ValueError as error:
        hint = "" if SYNTAX not in str(error) else "; or slurm"
        raise VariableError(f"HPCDL_TOPOLOGY: {error}{hint}") from None
    return Network(parsed if len(nodes) > 1 else None)


def _from_slurm(addresses: Sequence[Sequence[str]], nodes: Nodes, tuned: Topology | None) -> Network:
    """Return the network, given each node's switches from the top down and its own name."""
    first_ranks: dict[tuple[str, ...], int] = {}  # the first rank below each switch, and on each node
    for address, (rank, *_) in zip(addresses, nodes, strict=True):
        if len(address) < 2:
            raise VariableError(
                f"HPCDL_TOPOLOGY=slurm, but SLURM_TOPOLOGY_ADDR names no switch on rank {rank}. SLURM sets it only "
                "with a topology plugin (see scontrol show topology): unset HPCDL_TOPOLOGY, or give it a topology"
            )
        if (other_rank := first_ranks.get((*address,))) is not None:
            raise VariableError(
                f"HPCDL_TOPOLOGY=slurm, but the ranks {other_rank} and {rank} are on two nodes and have the same "
                "SLURM_TOPOLOGY_ADDR, as if the launcher had copied it: start the ranks with srun"
            )
        for level in range(len(address)):
            first_ranks.setdefault(tuple(address[: level + 1]), rank)
    keys = [[first_ranks[tuple(address[: level + 1])] for level in range(len(address))] for address in addresses]
    order = tuple(rank for _, node in sorted(zip(keys, nodes, strict=True)) for rank in node)
    rack_sizes = Counter((*address[:-1],) for address in addresses)
    return Network(_topology_of_racks(tuned, rack_sizes), None if order == tuple(range(len(order))) else order)


def _topology_of_racks(tuned: Topology | None, rack_sizes: Counter[tuple[str, ...]]) -> Topology:
    """Return a topology with the tuning table's uplinks, as SLURM knows none; by default a 4:1 fat tree."""
    if len(rack_sizes) == 1:
        return SWITCH
    nodes_per_rack = max(rack_sizes.values())
    if isinstance(tuned, FatTree):
        return FatTree(nodes_per_rack, tuned.uplinks)
    return tuned or FatTree(nodes_per_rack, max(1, nodes_per_rack // 4))
