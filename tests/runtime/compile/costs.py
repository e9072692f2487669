"""What `auto` chooses for a grid of calls, and what that costs: the text of costs.txt.

    python tests/runtime/compile/costs.py > tests/runtime/compile/costs.txt

That records anew, and the diff shows what a change trades.

It also runs under releases from 0.8.0 on.
"""

from itertools import accumulate, product

from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Irecv, Isend
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.link import with_check
from hpcdl.runtime.compile.signature import Signature

HEAD = """\
What `auto` chooses for float32, and what it costs on the first node, which has the root. costs.py writes this file.

nodes      4x8 is 4 nodes of 8 ranks; in "dealt" they take the ranks in turn
arrays     host arrays on an RDMA fabric, or GPU arrays by NCCL
KiB        of the whole vector; the counts of an allgatherv vary by a fifth
rounds     of the rank that has most, after the check; a pipeline counts each of its steps
messages   the sends and receives of the rank that has most; on the host with those of the check
kernels    of the GPU that launches most
KiB out    what the node sends to other nodes, or receives from them if that is more
"""
ROW = "{:11} {:6} {:14} {:>6}  {:21} {:>6} {:>8} {:>7} {:>9}\n"
LAYOUTS = [
    "1x4",
    "2x1",
    "2x2",
    "2x8",
    "4x1",
    "7x1",
    "4x8",
    "4+4+2",
    "8x4",
    "12x2",
    "16x8",
    "23x2",
    "25x4-dealt",
    "64x1",
]
COLLECTIVES = ("allreduce", "reduce", "broadcast", "reduce_scatter", "allgather", "allgatherv")
KIB = {"host": (1, 64, 192, 448, 1024, 4096, 25600), "GPU": (1, 448, 25600, 409600)}


def nodes_of(layout):
    count, times, each = layout.removesuffix("-dealt").partition("x")
    sizes = [int(each)] * int(count) if times else [*map(int, layout.split("+"))]
    if layout.endswith("-dealt"):
        return tuple(tuple(range(node, sum(sizes), len(sizes))) for node in range(len(sizes)))
    return tuple(tuple(range(end - size, end)) for size, end in zip(sizes, accumulate(sizes), strict=True))


def signature(collective, kib, arrays, size, rank):
    block, kind = max(1, kib * 256 // size), "nccl" if arrays == "GPU" else "private"
    counts = tuple(block + block // 5 * (each % 3 - 1) for each in range(size))
    x, out, counts = {
        "reduce_scatter": ((block * size,), (block,), None),
        "allgather": ((block,), (block * size,), None),
        "allgatherv": ((counts[rank],), (sum(counts),), counts),
    }.get(collective, ((block * size,), None, None))
    return Signature(collective, "float32", x, out, "sum" if "reduce" in collective else None, "auto", 0, counts, kind)


def cost(layout, arrays, collective, kib):
    """Return the algorithm, and its rounds, messages, kernels and KiB between nodes."""
    nodes = nodes_of(layout)
    rounds = messages = kernels = 0
    crossing = {Isend: 0, Irecv: 0}
    for rank in nodes[0]:
        position = Position(rank, nodes, over_tcp=False)
        code = compile_call(signature(collective, kib, arrays, position.size, rank), position)
        lines = code.script.lines if arrays == "GPU" or code.routine else with_check(code).lines
        posts = [line for line in lines if type(line) in crossing]
        rounds, messages = max(rounds, len(code.script.rounds)), max(messages, len(posts))
        kernels = max(kernels, sum(type(line) is Move for line in lines) if arrays == "GPU" else 0)
        # The check's receives have the length of their room, not of their message.
        receives = [line for line in code.script.lines if type(line) is Irecv]
        for post in (*receives, *(post for post in posts if type(post) is Isend)):
            crossing[type(post)] += 0 if post.peer in nodes[0] else post.hi - post.lo
    return code.algorithm.name, rounds, messages, kernels, -(-max(crossing.values()) // 1024)


def table(layout):
    rows = [ROW.format("nodes", "arrays", "collective", "KiB", "algorithm", "rounds", "messages", "kernels", "KiB out")]
    for arrays, collective in product(KIB, COLLECTIVES):
        rows += [
            ROW.format(layout, arrays, collective, kib, *cost(layout, arrays, collective, kib)) for kib in KIB[arrays]
        ]
    return "".join(rows)


if __name__ == "__main__":
    print(HEAD, *map(table, LAYOUTS), sep="\n", end="")
