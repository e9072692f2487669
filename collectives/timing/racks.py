"""What an all-reduce takes where the topology is known, so that traffic that leaves a rack counts.

Each stage of the algorithm pays the latency of its longest route in every round, and its bytes count as often as
messages share its busiest cable. Ranks are packed on nodes, and nodes in racks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate

from ..catalogue import FLAT, Algorithm, find, resolve
from ..compose import Schedule
from ..draw.frames import Message, in_rounds
from ..schedule import Function
from .cost import Cost, Stage
from .topology import DIRECT, SWITCH, Route, Topology

OVERHEAD = 0.25
"""The share of alpha that each further message of a round adds (LogP's overhead); the rest of it overlaps.
An assumption: SimGrid charges 0, and the model without a topology 1."""


def stages_of(algorithm: Algorithm, size: int, n: int | None = None) -> list[Stage]:
    """Return the stages of an all-reduce by a flat algorithm. Those of a user's function depend on the length `n`."""
    if algorithm.stages is not None:
        return algorithm.stages(size)
    if algorithm.own:
        return counted_stages(algorithm, size, n)
    messages, sent, _ = algorithm.cost(size, 1)
    return [Stage(2, messages, sent, size // 2, size // 2)] if messages else []


def counted_stages(algorithm: Algorithm, size: int, n: int | None = None) -> list[Stage]:
    """Return a stage for each round of an all-reduce, counted from the messages of all ranks."""
    allreduce = Schedule("allreduce", algorithm, range(size), size << 10 if n is None else n)
    return [_stage(messages, size, allreduce.n) for messages in in_rounds(allreduce) if messages]


def _stage(messages: Sequence[Message], size: int, n: int) -> Stage:
    elements = Counter[tuple[str, int]]()
    counts = Counter[tuple[str, int]]()
    changes = [0] * size, [0] * size  # of the elements that pass between a rank and the next, in either direction
    for message in messages:
        source, target, length = message.source, message.target, message.span.size
        for port in (("out", source), ("in", target)):
            elements[port] += length
            counts[port] += 1
        changes[target > source][min(source, target)] += length
        changes[target > source][max(source, target)] -= length
    passing = [*map(max, *map(accumulate, changes))]
    busiest = max(elements.values())
    block = next(block for block in range(1, size + 1) if not any(passing[block - 1 :: block]))
    distance = max(abs(message.target - message.source) for message in messages)
    return Stage(1, max(counts.values()), busiest / n, distance, max(1, round(max(passing) / busiest)), block)


def weighted(
    algorithm: str | Function, sizes: tuple[int, ...], topology: Topology, n: int | None = None
) -> tuple[Cost, Cost]:
    """Return the costs of an all-reduce's stages per element, inside nodes and between them, without the additions.

    Of by_node and by_master these are only the stages between nodes, in which a node acts as one rank. A user's
    function is generated for `n` elements.
    """
    (intra_node, inter_node), count = _by_nodes(algorithm, sizes, n), len(sizes)
    routes = [DIRECT] * len(inter_node) if topology is SWITCH else [topology.route(each, count) for each in inter_node]
    return _cost(intra_node, [DIRECT] * len(intra_node)), _cost(inter_node, routes)


def _cost(stages: Sequence[Stage], routes: Sequence[Route]) -> Cost:
    latencies = sent = 0.0
    for stage, route in zip(stages, routes, strict=True):
        latencies += stage.rounds * route.latency + OVERHEAD * (stage.messages - stage.rounds)
        sent += stage.sent * route.sharing
    return Cost(latencies, sent, 0)  # type: ignore[arg-type]


@lru_cache(maxsize=1024)
def _by_nodes(algorithm: str | Function, sizes: tuple[int, ...], n: int | None) -> tuple[list[Stage], list[Stage]]:
    """Return the stages that stay inside nodes, and the others as stages of whole nodes."""
    outer, flat = ("", None) if callable(algorithm) else resolve(algorithm)
    each, size = (1, len(sizes)) if outer else (max(sizes), sum(sizes))
    stages = stages_of(FLAT[flat] if flat else find(algorithm), size, n)
    is_even = each * len(sizes) == size
    if each == 1:
        return [], stages
    intra_node, inter_node = [], []
    for stage in stages:
        if is_even and not stage.leaving(each, size):
            intra_node.append(stage)
            continue
        rounds, messages, sent, distance, flows, block = stage
        sent *= min(flows, each, size - each)  # so many of a node's ranks use its link
        block = block // each if is_even and block % each == 0 else 0
        inter_node.append(Stage(rounds, messages, sent, -(-distance // each), -(-flows // each), block))
    return intra_node, inter_node
