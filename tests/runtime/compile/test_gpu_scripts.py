"""The GPUs' scripts give the bits of the host's, as groups that block until matched, with little scratch."""

import random
from collections import deque

import numpy as np
import pytest

from hpcdl import collectives
from hpcdl.collectives import COLLECTIVES, Span
from hpcdl.collectives.algorithms.by_node import numbered
from hpcdl.collectives.catalogue import SCANS
from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import MOVE, SEND, WAIT
from hpcdl.kernel.lines import encode
from hpcdl.runtime.compile import by_node, groups, messages, rounds
from hpcdl.runtime.compile.buffer_layout import divisor_of, vectors_of
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.script import Script, kernel_op
from hpcdl.runtime.compile.signature import Signature


def scripts_of(write, call, n, nodes):
    size, scripts = sum(map(len, nodes)), []
    algorithm = collectives.find(call.algorithm, size, call.collective, nodes)
    for rank in range(size):
        program = collectives.program(call.collective, algorithm, range(size), rank, Span(0, n), call.root)
        scripts.append(Script(call.dtype, call.op))
        vectors, node = vectors_of(call, n, rank, size), next(node for node in nodes if rank in node)
        write(scripts[-1], program, algorithm, vectors, rank, size, divisor_of(call, rank, size), node)
    return scripts


def played(scripts, arrays):
    """Return the ranks' x and out after the scripts. A message moves once it is waited for and matched."""
    memories = [
        [*(each.copy().view(np.uint8) for each in mine), np.full(script.scratch_bytes + 1, 255, np.uint8)]
        for script, mine in zip(scripts, arrays, strict=True)
    ]
    queues = {}

    def steps(rank):
        posted = []
        for kind, what, lo, hi, peer in encode(scripts[rank].lines, scripts[rank].dtype, kernel_op(scripts[rank].op)):
            if kind == MOVE:
                what.run(tuple(memories[rank]))
            elif kind == WAIT:
                message, (sends, receives) = posted[what]
                while message:
                    if not (sends and receives):
                        yield
                        continue
                    receives.popleft().pop()[:] = sends.popleft().pop()
            else:
                pair = queues.setdefault((rank, peer) if kind == SEND else (peer, rank), (deque(), deque()))
                pair[kind != SEND].append(message := [memories[rank][what][lo:hi]])
                posted.append((message, pair))

    running = [steps(rank) for rank in range(len(scripts))]
    for _ in range(2000):
        running = [each for each in running if next(each, True) is None]
    assert not running, "deadlock"
    return memories


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 8))])
@pytest.mark.thorough
def test_every_schedule_gives_the_hosts_bits(monkeypatch, seed):
    dice = random.Random(seed)
    monkeypatch.setattr(groups, "LEAST_ALIGNED_BYTES", 16)
    for _ in range(150):
        nodes = numbered(dice.choice([(1,), (2,), (3,), (4,), (7,), (2, 2), (3, 2), (2, 2, 2), (1, 1, 3)]))
        size, collective = sum(map(len, nodes)), dice.choice(("allreduce", "allreduce", *COLLECTIVES, *SCANS))
        algorithm, n = dice.choice(collectives.names(size, collective, nodes)), dice.choice((0, 1, 5, 64, 101))
        op = None if collective in ("allgather", "broadcast") else dice.choice(("sum", "mean", "max"))
        out = (n,) if collective in ("allreduce", "scan") and dice.random() < 0.3 else None
        dtype, root = (
            dice.choice(("float16", "float32")),
            dice.randrange(size) * (collective in ("reduce", "broadcast")),
        )
        call = Signature(collective, dtype, (n,), out, op, algorithm, root, None, "device")
        monkeypatch.setattr(rounds, "STRIPE_BYTES", dice.choice((16, 100, 1 << 20)))
        longest = dice.choice((None, 24))

        values = np.random.default_rng(dice.getrandbits(32)).standard_normal((size, 2, n + 1)).astype(dtype)
        values[values < -0.5] *= 0  # of 0 and -0, the maximum is the later one
        values[values > 1] *= 0

        def on_host(script, program, algorithm, vectors, rank, size, divisor, _, call=call, nodes=nodes):
            route = messages.Pacing(devices=True, mirrored=call.collective == "allreduce")
            if by_node.is_streamed_by_node(algorithm) and call.op is not None:
                return by_node.write_streamed(script, call, algorithm, vectors, nodes, rank, divisor, route)
            return messages.write(script, program, algorithm, vectors, rank, size, divisor, route)

        host = played(scripts_of(on_host, call, n, nodes), values)
        gpu = played(scripts_of(lambda *given, cut=longest: rounds.write(*given, cut), call, n, nodes), values)
        for rank in range(size) if collective != "reduce" else [root]:
            lo, hi = call.share(n, rank, size) if collective == "reduce_scatter" else (0, n)
            for ours, theirs in zip(gpu[rank][:2], host[rank][:2], strict=True):
                assert ours.view(dtype)[lo:hi].tobytes() == theirs.view(dtype)[lo:hi].tobytes(), (call, nodes, rank)


@pytest.mark.parametrize(("algorithm", "sizes"), [("ring", (4,)), ("direct", (4,)), ("by_node", (2, 2))])
def test_rounds_and_scratch_are_bounded(algorithm, sizes):
    def most(nbytes, longest):
        call = Signature("allreduce", "bfloat16", (nbytes // 2,), None, "mean", algorithm, 0, None, "device")
        scripts = scripts_of(lambda *given: rounds.write(*given, longest), call, nbytes // 2, numbered(sizes))
        return max(len(each.rounds) for each in scripts), max(each.scratch_bytes for each in scripts) / nbytes

    for longest in (None, messages.MESSAGE_BYTES):
        count, scratch = most(256 << 20, longest)
        assert count <= 6 and scratch < 2.01
    count, scratch = most(64 << 30, None)
    assert count <= 27 and scratch < 0.26


def nccl_script(collective, algorithm, n, dtype, sizes, rank, out=None):
    op = "sum" if "reduce" in collective else None
    call = Signature(collective, dtype, (n,), out, op, algorithm, 0, None, "nccl")
    return compile_call(call, Position(rank, numbered(sizes), True, True)).script


def unaligned_part(found, addresses):
    posts = [post for group in found for post in group.messages]
    unaligned = sum(post.hi - post.lo for post in posts if (addresses[post.buffer] + post.lo) % 16)
    return unaligned / max(1, sum(post.hi - post.lo for post in posts))


def test_long_messages_are_aligned_and_those_of_aligned_arrays_need_no_copy(monkeypatch):
    dice = random.Random(0)
    for _ in range(400):
        sizes = dice.choice([*zip(range(2, 9)), (2, 2), (4, 4), (3, 2), (2, 2, 2), (1, 1, 3)])
        size, collective = sum(sizes), dice.choice(("allreduce", "allreduce", "alltoall", *COLLECTIVES))
        n, dtype = dice.randrange(10**6, 10**7), dice.choice(("int8", "bfloat16", "float32", "float64"))
        monkeypatch.setattr(rounds, "STRIPE_BYTES", dice.choice((4 << 20, 256 << 20)))
        if collective == "alltoall":
            script = nccl_script(collective, "auto", n * size, dtype, sizes, dice.randrange(size), (n * size,))
        else:
            algorithm = dice.choice(["auto", *collectives.names(size, collective, numbered(sizes))])
            script = nccl_script(collective, algorithm, n, dtype, sizes, dice.randrange(size))
            assert unaligned_part(groups.groups_of(script), (0, 0, 0)) < 0.01, (collective, algorithm, n, dtype, sizes)
        addresses = script.itemsize * dice.randrange(4), script.itemsize * dice.randrange(4), 0
        aligned, _ = groups.with_aligned_messages(groups.groups_of(script), script, addresses)
        assert unaligned_part(aligned, addresses) < 0.01, (collective, n, dtype, sizes)


@pytest.mark.parametrize(
    "sizes", [(4,) * 64, (4,) * 63, (8,) * 32, (1,) * 64], ids=lambda sizes: f"{len(sizes)}x{sizes[0]}"
)
def test_a_bucket_on_many_nodes_takes_few_groups(sizes):
    for collective in ("allreduce", "reduce_scatter", "allgather"):
        for rank in (0, sum(sizes) - 1):
            script = nccl_script(collective, "auto", 25 << 18, "float32", sizes, rank)
            assert sum(bool(group.messages) for group in groups.groups_of(script)) <= 24


def test_a_reduce_scatter_to_one_gpu_needs_less_scratch_than_its_vector():
    nodes, n = collectives.packed([4] * 4, range(16)), 4 << 20
    call = Signature("reduce_scatter", "float32", (n,), None, "sum", "auto", 0, (n, *[0] * 15), "nccl")
    assert max(compile_call(call, Position(rank, nodes)).script.scratch_bytes for rank in range(16)) < 4 * n
