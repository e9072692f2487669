"""The doctor's measurements: each rank's computing speed, and the bandwidth from rank 0 to each other node."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from hpcdl.cli.collective_errors import rest
from hpcdl.cli.doctor.report import NOTE, OK, WARNING, Finding
from hpcdl.comm.waits import waiting_for
from hpcdl.tuning.units import show_seconds

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.collectives import Nodes

BLOCK, STEPS, REPEATS = 4096, 150, 30
"""A computation that fits the L1 cache and takes about a millisecond, so that most repeats are not interrupted."""
SLOW = 1.5
"""A rank is slow if it takes this many times the median of all ranks. Turbo clocks cause smaller differences."""
MOST_NAMED = 32

LARGE, TRIES = 1 << 20, 5
WEAK = 2.0
"""A link is slow if the median link has more than this many times its bandwidth."""


def compute() -> float:
    """Time a small fixed computation several times on this rank, and return the median in seconds."""
    x = np.linspace(0, 1, BLOCK)
    seconds = []
    for _ in range(REPEATS):
        begin = time.perf_counter()
        for _ in range(STEPS):
            np.multiply(x, 0.999, out=x)
            np.add(x, 0.001, out=x)
        seconds.append(time.perf_counter() - begin)
    return median(seconds)


def about_speed(seconds: Sequence[float], hosts: Sequence[str]) -> Iterator[Finding]:
    """Warn about ranks that compute much more slowly than the median, given each rank's time and host."""
    usual = median(seconds)
    slow = [rank for rank, middle in enumerate(seconds) if middle > SLOW * usual]
    for rank in slow[:MOST_NAMED]:
        seen = (
            f"rank {rank} on {hosts[rank]} takes {show_seconds(seconds[rank])} for what the median rank does in "
            f"{show_seconds(usual)}: all others wait for it in every collective"
        )
        do = "Look for another program on its core (top), a hot or power-capped processor, and how ranks are bound"
        yield Finding(WARNING, "slow rank", seen, do)
    if not slow:
        yield Finding(
            OK, "speed", f"the ranks compute the same in {show_seconds(min(seconds))} to {show_seconds(max(seconds))}"
        )


def about_bits(hashes: Sequence[str | None], hosts: Sequence[str]) -> Iterator[Finding]:
    """Report whether torch computes bitwise identical results on all nodes.

    `hashes` has each rank's result of `devices.bits`, or None where it was not computed.
    """
    ranks = [rank for rank, bits in enumerate(hashes) if bits]
    other = next((rank for rank in ranks if hashes[rank] != hashes[ranks[0]]), None)
    if other is not None:
        seen = f"{hosts[other]} computes other last bits ({hashes[other]}) than {hosts[ranks[0]]} ({hashes[ranks[0]]})"
        do = "For bitwise reproducible models, limit all nodes to the instructions that all have"
        yield Finding(NOTE, "same bits", seen, do, "export ATEN_CPU_CAPABILITY=avx2 ONEDNN_MAX_CPU_ISA=AVX2")
    elif len(ranks) > 1:
        yield Finding(OK, "same bits", "torch computes the same to the last bit on all nodes")


def links(comm: MPI.Intracomm, nodes: Nodes) -> dict[int, float]:
    """Measure the bandwidth between rank 0 and the first rank of each other node, one at a time (a collective call).

    Return bytes per second by that other rank. The result is only complete on rank 0.
    """
    bandwidths = {}
    buffer = np.zeros(LARGE, np.uint8)
    for other in [ranks[0] for ranks in nodes if 0 not in ranks]:
        if comm.rank in (0, other):
            seconds = []
            peer = other if comm.rank == 0 else 0
            with waiting_for(comm, [peer], "to time messages with it"):
                for _ in range(TRIES):
                    begin = time.perf_counter()
                    comm.Sendrecv_replace(buffer, peer)
                    seconds.append(time.perf_counter() - begin)
            bandwidths[other] = LARGE / min(seconds)
        rest(comm)
    return bandwidths


def about_links(bandwidths: Mapping[int, float], hosts: Sequence[str]) -> Iterator[Finding]:
    """Warn about nodes whose bandwidth to rank 0 is far below the median, given bytes per second by rank.

    That takes at least three links, since with fewer the median does not show what is normal.
    """
    typical = median(bandwidths.values()) if bandwidths else 0.0
    weak = [rank for rank, speed in bandwidths.items() if speed * WEAK < typical and len(bandwidths) > 2]
    for rank in weak[:MOST_NAMED]:
        speeds = f"{bandwidths[rank] / 1e9:.3g} GB/s, where {typical / 1e9:.3g} are usual"
        do = "Look at the network between them: cable, switch port, which interface MPI uses"
        yield Finding(WARNING, "messages", f"rank 0 reaches rank {rank} on {hosts[rank]} at {speeds}", do)
    if bandwidths and not weak:
        yield Finding(OK, "messages", f"between nodes {typical / 1e9:.3g} GB/s each way")
