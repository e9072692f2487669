"""Simulate the consensus of --survive among many ranks: make bench NAME=elections ARGS="--ranks 1024 --seeds 100"

Every rank runs the real `Node` on a simulated core. The leader dies, alone, with 8 random ranks, or with an eighth of
all. Each survivor hears of that in two parts at random times, and a tenth of them first finish a computation. It prints
how many terms and how much simulated time it took until all knew the new membership and were quiet.
"""

from __future__ import annotations

import argparse
import heapq
from collections import Counter
from itertools import count
from random import Random
from statistics import median
from typing import NamedTuple

from hpcdl.survive.control import TICK_S
from hpcdl.survive.raft import Node
from hpcdl.survive.raft_messages import Message, Outgoing

SEND_S, RECEIVE_S, LATENCY_S = 10e-6, 30e-6, 50e-6
"""Assumed costs of a pickled message in Python, and of the network."""
PROBE_S = 0.5e-6
"""For each peer in one poll."""
DETECT_S, COMPUTE_S = 0.1, 0.3
"""The longest times until a rank hears of the failure, and for which it is busy."""
TICKS_AT_ONCE = 8
MOST_MESSAGES_PER_RANK = 200


class Outcome(NamedTuple):
    """What one failure took."""

    settled: bool
    elections: int
    seconds: float
    messages: int


def simulate(size: int, seed: int) -> Outcome:
    """Fail the leader and maybe others among `size` ranks, and run until all is quiet or messages run away."""
    random, order = Random(seed), count()
    dead = [{0}, {0, *random.sample(range(size), 8)}, set(range(size // 8))][seed % 3]
    nodes = {rank: Node(rank, range(size), Random(random.random())) for rank in range(size) if rank not in dead}
    free_at = {rank: random.uniform(0, COMPUTE_S) * (random.random() < 0.1) for rank in nodes}
    events: list[tuple[float, int, int, set[int] | tuple[int, Message] | None]] = []
    ticking: set[int] = set()
    for rank in nodes:
        for part in (0, 1):
            some = {each for each in dead if each % 2 == part}
            heapq.heappush(events, (random.uniform(0, DETECT_S), next(order), rank, some))
    now, messages = 0.0, 0
    while events and messages < MOST_MESSAGES_PER_RANK * size:
        due, _, rank, what = heapq.heappop(events)
        node, now = nodes[rank], max(due, free_at[rank])
        outgoing: Outgoing
        if what is None:
            ticking.remove(rank)
            outgoing = [each for _ in range(TICKS_AT_ONCE) for each in node.tick()]
        elif isinstance(what, set):
            outgoing = node.report(what)
        else:
            outgoing = node.receive(*what)
            now += RECEIVE_S
        for peer, message in outgoing:
            now, messages = now + SEND_S, messages + 1
            if peer in nodes:
                arrival = now + LATENCY_S + random.uniform(0, PROBE_S * size)
                heapq.heappush(events, (arrival, next(order), peer, (rank, message)))
        free_at[rank] = now
        if node.wants_ticks and rank not in ticking:
            ticking.add(rank)
            heapq.heappush(events, (now + TICKS_AT_ONCE * TICK_S, next(order), rank, None))
    settled = not events and all(node.committed.members == tuple(nodes) for node in nodes.values())
    return Outcome(settled, max(node.term for node in nodes.values()) - 1, now, messages)


def main() -> None:
    """Print the outcomes of many seeds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=1024)
    parser.add_argument("--seeds", type=int, default=100)
    given = parser.parse_args()
    outcomes = [simulate(given.ranks, seed) for seed in range(given.seeds)]
    settled = [each for each in outcomes if each.settled]
    print(f"{given.ranks} ranks: {len(settled)} of {given.seeds} seeds settled")
    for elections, seeds in sorted(Counter(each.elections for each in settled).items()):
        print(f"  after {elections} new terms: {seeds}")
    if settled:
        times = [each.seconds for each in settled]
        print(f"  simulated time: median {median(times):.2f} s, longest {max(times):.2f} s")
        print(f"  messages a rank: median {median(each.messages for each in settled) / given.ranks:.1f}")


if __name__ == "__main__":
    main()
