"""What the doctor measures: how fast the ranks compute, and how fast the first rank of each node is reached."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from hpcdl.cli.agreed import rest
from hpcdl.cli.doctor.report import NOTE, OK, WARNING, Finding
from hpcdl.comm.waits import waiting_for
from hpcdl.tuning.units import show_seconds

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.collectives import Nodes

BLOCK, STEPS, REPEATS = 4096, 150, 30
"""A computation in the fastest cache that takes about a millisecond, so that most repeats meet no interruption."""
SLOW = 1.5
"""So many times the median of all ranks is slow: more than what a turbo clock makes between cores."""
MOST_NAMED = 32

LARGE, TRIES = 1 << 20, 5
WEAK = 2.0


def compute() -> float:
    """The seconds of a fixed computation, in the median."""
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
    """Which ranks are slower than the others."""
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
    """Do torch's kernels come to the same bits on all nodes?"""
    ranks = [rank for rank, bits in enumerate(hashes) if bits]
    other = next((rank for rank in ranks if hashes[rank] != hashes[ranks[0]]), None)
    if other is not None:
        seen = f"{hosts[other]} computes other last bits ({hashes[other]}) than {hosts[ranks[0]]} ({hashes[ranks[0]]})"
        do = "For bitwise reproducible models, limit all nodes to the instructions that all have"
        yield Finding(NOTE, "same bits", seen, do, "export ATEN_CPU_CAPABILITY=avx2 ONEDNN_MAX_CPU_ISA=AVX2")
    elif len(ranks) > 1:
        yield Finding(OK, "same bits", "torch computes the same to the last bit on all nodes")


def links(comm: MPI.Intracomm, nodes: Nodes) -> dict[int, float]:
    """The bytes a second between rank 0 and the first rank of each other node, one after the other, on rank 0."""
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
    """Which nodes are reached more slowly than the others; of two nobody can tell which it is."""
    typical = median(bandwidths.values()) if bandwidths else 0.0
    weak = [rank for rank, speed in bandwidths.items() if speed * WEAK < typical and len(bandwidths) > 2]
    for rank in weak[:MOST_NAMED]:
        speeds = f"{bandwidths[rank] / 1e9:.3g} GB/s, where {typical / 1e9:.3g} are usual"
        do = "Look at the network between them: cable, switch port, which interface MPI uses"
        yield Finding(WARNING, "messages", f"rank 0 reaches rank {rank} on {hosts[rank]} at {speeds}", do)
    if bandwidths and not weak:
        yield Finding(OK, "messages", f"between nodes {typical / 1e9:.3g} GB/s each way")
