"""Digests of what the compiler makes of seeded calls, for every algorithm, kind of memory and 1 to 17 ranks.

    python tests/runtime/compile/record.py [SIZE ...]          compare with recorded.json
    python tests/runtime/compile/record.py --write             record anew, after an intended change of scripts
    python tests/runtime/compile/record.py --show KEY SIZE     print what is behind one digest, to diff two checkouts

It reads the programs and routines as the kernel gets them, so it uses the kernel's NumPy twin, which shows them.
"""

import json
import os
import random
import sys
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

os.environ["HPCDL_KERNEL"] = "0"

from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.collectives.compose import COLLECTIVES
from hpcdl.comm.position import Position
from hpcdl.kernel import Program, Routine
from hpcdl.kernel.instructions import CALL, MOVE
from hpcdl.kernel.lines import Listing
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.relay import Relayed
from hpcdl.runtime.compile.script import kernel_op
from hpcdl.runtime.compile.signature import Counts, Signature, share
from hpcdl.runtime.compiled import Compiled
from hpcdl.runtime.host.rebalancing import _Programs

RECORDED = Path(__file__).with_name("recorded.json")
SIZES = range(1, 18)
KINDS = ("private", "shared", "mixed", "device", "nccl")
FLAT = "ring halving folded binary_blocks circulant bisection rings bine doubling direct stream tree chain"
SCHEDULES = (
    *FLAT.split(),
    "by_node",
    "by_master",
    "by_node:stream",
    "by_master:stream",
    "by_node:folded",
    "by_node:chain",
)
ALGORITHMS = ("auto", "shared", "radix", "native", "nccl", "relayed", *SCHEDULES)
LENGTHS = (0, 1, 5, 100, 1001, 5000, 70_001, 300_000, 1_500_001)


def draw_nodes(dice, size):
    """One node, a node for each rank, equal nodes, or any."""
    count = dice.choice([1, 1, size, size, dice.choice([each for each in SIZES if size % each == 0]), 2, 3, 5])
    owners = sorted(rank % count for rank in range(size))
    if dice.random() < 0.2:
        dice.shuffle(owners)
    return tuple(sorted(tuple(r for r in range(size) if owners[r] == node) for node in set(owners)))


def draw_call(dice, collective, algorithm, kind, size):
    """Return the function that gives each rank's signature of one call."""
    reduces = collective in ("allreduce", "reduce", "reduce_scatter", *SCANS)
    dtype = dice.choice(["float32", "float32", "bfloat16", "float16", "float64", "int8"])
    op = dice.choice(["sum", "max"] if dtype == "int8" else ["sum", "mean"]) if reduces else None
    n, has_out = dice.choice(LENGTHS), dice.random() < 0.4 and kind != "shared"
    root = (
        dice.randrange(size) if collective in ("reduce", "broadcast") or collective[:6] in ("gather", "scatte") else 0
    )
    each = -(-n // size)
    counts = tuple(dice.randint(0, each) for _ in range(size))
    matrix = [[dice.randint(0, each) for _ in range(size)] for _ in range(size)]
    uneven = collective == "reduce_scatter" and dice.random() < 0.3
    if algorithm == "relayed":
        algorithm, dtype = Relayed(dice.choice(["ring", "folded", "tree", "by_node"])), "bfloat16"
        op, n, has_out, uneven = "sum" if reduces else None, each * size, False, False

    def signature(rank):
        x, out, given = n, n if has_out else None, None
        if uneven:
            x, out, given = sum(counts), counts[rank] if has_out else None, counts
        elif collective == "reduce_scatter" and has_out:
            out = share(n, rank, size).size
        elif collective == "allgather" and has_out:
            x = share(n, rank, size).size
        elif (collective == "reduce" and rank != root) or (collective, rank) == ("exscan", 0):
            out = None
        elif collective == "alltoall":
            x = out = each * size
        elif collective == "alltoallv":
            given = Counts(tuple(matrix[rank]), tuple(row[rank] for row in matrix), max(map(max, matrix)))
            x, out = sum(given.sent), sum(given.received)
        elif collective == "allgatherv":
            x, out, given = counts[rank], sum(counts), counts
        elif collective in PAIRWISE:
            given = counts if collective.endswith("v") else None
            mine, whole = (counts[rank], sum(counts)) if given else (each, each * size)
            x, out = (mine, None) if rank != root else (mine, whole) if "gather" in collective else (whole, mine)
        return Signature(collective, dtype, (x,), None if out is None else (out,), op, algorithm, root, given, kind)

    return signature


def cases(algorithm, kind, size):
    """Yield calls, each with the ranks that are recorded and the properties of the communicator."""
    dice = random.Random(f"{algorithm} {kind} {size}")
    collectives = ["allreduce", *COLLECTIVES]
    collectives += SCANS if algorithm in ("auto", "shared", "radix", "doubling", "chain") else ()
    collectives += PAIRWISE if algorithm in ("auto", "shared", "radix", "direct", "nccl") else ()
    if algorithm == "relayed":
        collectives = ["allreduce", "reduce_scatter", "allgather", "alltoall"]
    for collective in ["allreduce"] * 2 if kind == "shared" else collectives * (1 + 2 * (algorithm == "auto")):
        nodes = (tuple(range(size)),) if algorithm == "shared" else draw_nodes(dice, size)
        order = tuple(rank for node in dice.sample(nodes, len(nodes)) for rank in node)
        world = {
            "nodes": nodes,
            "memory": kind == "shared" or dice.random() < 0.85,
            "native": dice.random() < 0.8,
            "over_tcp": dice.random() < 0.7,
            "switch_order": order if dice.random() < 0.2 else None,
        }
        ranks = sorted({0, dice.randrange(size), dice.randrange(size)})
        yield draw_call(dice, collective, algorithm, kind, size), ranks, world


def compiled(signature, rank, nodes, memory, **more):
    position = Position(rank, nodes, memory, memory, **more)
    peers = [SimpleNamespace(rank=0, host="")] * position.size
    return Compiled(
        SimpleNamespace(position=position, key="", compares_shapes=True, balances={}, contests={}, peers=peers),
        signature,
    )


def parts_of(plan):
    """Yield all that a rank can execute of a plan."""
    yield plan.about, plan.call_hash, plan.in_memory, plan.piggybacks, plan.runs_in_kernel, plan.may_be_shared
    yield plan.program
    yield plan.scratch_bytes
    if (script := plan.script) is not None:
        yield script.scratch_bytes, script.sent_bytes, script.messages, sorted(script.rounds)
        yield Listing(script.lines, script.dtype, kernel_op(script.op)).load()
        yield plan.for_plan(persistent=False)
    if plan._balanced:
        for spared in ({1: "slow"}, {0: "late"}):
            for persistent in (False, True):
                code = compile_call(plan.signature, plan._code.position, persistent=persistent, spared=spared)
                yield _Programs(None, code).program(code)


def text_of(part):
    if isinstance(part, Routine):
        moves = [tuple(each) for each in part._instructions]
        return f"{moves} {part._dtype} {part._op} {part._chunk} {part._chunks} {text_of(part._direct)}"
    if isinstance(part, Program):
        lines = (
            f"{kind} {text_of(what)}" if kind == MOVE else f"{kind} {'' if kind == CALL else text_of(what)} {rest}"
            for kind, what, *rest in part.lines
        )
        return "\n".join([f"program {part.sent_bytes} {part.checks}", *lines])
    return str(part)


def recording(key, size):
    for signature, ranks, world in cases(*key.split(), size):
        for rank in ranks:
            yield f"{tuple(signature(rank))} rank {rank} {world}"
            try:
                plan = compiled(signature(rank), rank, **world)
            except (ValueError, TypeError) as refusal:
                yield repr(refusal)
            else:
                yield from map(text_of, parts_of(plan))


def digest(key, size):
    return sha256("\n".join(recording(key, size)).encode()).hexdigest()[:6]


def main(arguments):
    if arguments[:1] == ["--show"]:
        return print(*recording(arguments[1], int(arguments[2])), sep="\n")
    keys = [f"{algorithm} {kind}" for algorithm in ALGORITHMS for kind in KINDS]
    if arguments == ["--write"]:
        digests = {key: " ".join(digest(key, size) for size in SIZES) for key in keys}
        return RECORDED.write_text(json.dumps(digests, indent=0) + "\n") and None
    recorded, sizes = json.loads(RECORDED.read_text()), [*map(int, arguments)] or SIZES
    changed = [(key, size) for key in keys for size in sizes if digest(key, size) != recorded[key].split()[size - 1]]
    return f"these scripts have changed: {changed}" if changed else None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
