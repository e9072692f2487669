"""Count the network rounds of a compiled all-reduce, with the consistency check and without. It needs no MPI."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

from hpcdl.collectives import Nodes
from hpcdl.comm.position import Position
from hpcdl.kernel.lines import InNode, Irecv, Isend, Listing, Post, Wait
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.link import with_check, without_check
from hpcdl.runtime.compile.signature import Signature


def nodes_of(sizes: Sequence[int]) -> Nodes:
    """Return nodes of these sizes, with the ranks in order."""
    return tuple(tuple(range(lo, hi)) for lo, hi in pairwise([0, *accumulate(sizes)]))


def calls(
    name: str, nodes: Nodes, n: int, dtype: str = "float32", op: str = "mean", out: Any = None, **world: Any
) -> tuple[list[Signature], list[Position]]:
    """Return all ranks' signatures and positions for an all-reduce of n elements by this algorithm."""
    size = sum(map(len, nodes))
    signature = Signature("allreduce", dtype, (n,), out, op, name, 0, None, "private")
    return [signature] * size, [Position(rank, nodes, **world) for rank in range(size)]


def rounds(signatures: Sequence[Signature], positions: Sequence[Position]) -> tuple[int, int]:
    """Return the network rounds of a call, and those of its schedule alone."""
    codes, nodes = [*map(compile_call, signatures, positions)], positions[0].nodes
    checked, alone = [*map(with_check, codes)], [without_check(code.script) for code in codes]
    return longest_chain(checked, nodes), longest_chain(alone, nodes)


def longest_chain(listings: Sequence[Listing], nodes: Nodes) -> int:
    """Return the most messages between nodes on a chain in which each is sent after the one before has arrived."""
    sent, depths = defaultdict[object, deque[int]](deque), [0] * len(listings)

    def steps(rank: int, node: Sequence[int]) -> Iterator[None]:
        posts, arrived = [], Counter[tuple[int, int]]()
        for line in listings[rank].lines:
            if isinstance(line, InNode):  # a barrier
                sent[node, line.queue].append(depths[rank])
                while len(sent[node, line.queue]) < len(node):
                    yield
                depths[rank] = max(sent[node, line.queue])
            if isinstance(line, Post):
                pair = (rank, line.peer) if isinstance(line, Isend) else (line.peer, rank)
                posts.append((line, pair, arrived[pair]))
                arrived[pair] += 1
                if isinstance(line, Isend):
                    sent[pair].append(depths[rank] + (line.peer not in node))
            for post, pair, number in [posts[each] for each in line.messages] if isinstance(line, Wait) else ():
                while isinstance(post, Irecv) and len(sent[pair]) <= number:
                    yield
                depths[rank] = max(depths[rank], sent[pair][number] if isinstance(post, Irecv) else 0)

    running = [steps(rank, node) for node in nodes for rank in node]
    while running:
        running = [each for each in running if next(each, True) is None]
    return max(depths)
