"""Pipelined scripts of all ranks, run in one process with messages that move at the worst moments."""

import random
from collections import Counter, defaultdict, deque
from itertools import takewhile

import numpy as np
import pytest

from hpcdl import collectives
from hpcdl.collectives import Span
from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import MOVE, RECEIVE, SEND, WAIT
from hpcdl.kernel.lines import encode
from hpcdl.runtime.compile import messages, pipeline, streamed
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.pacing import Pacing
from hpcdl.runtime.compile.script import Region, Script, Vectors, X
from hpcdl.runtime.compile.signature import Signature


def written(script):
    return encode(script.lines, script.dtype, "sum")


def pipelined(script):
    return encode(pipeline.pipelined(script), script.dtype, "sum")


def script_of(name, collective, size, rank, n, segment_bytes, dtype="float32"):
    algorithm, whole = collectives.find(name, size, collective), Span(0, n)
    script = Script(dtype, None if collective in ("broadcast", "allgather") else "sum")
    x, route = Region(X, 0, script.itemsize), Pacing(False, segment_bytes, collective == "allreduce")
    program = collectives.program(collective, algorithm, range(size), rank, whole)
    messages.write(script, program, algorithm, Vectors(n, x, x, whole), rank, size, 1, route)
    return script


def run(scripts, lines, vectors, chance):
    """Return the vectors afterwards. No message is buffered, and each is copied at a random time while it is open."""
    buffers = [(x.copy(), None, bytearray(each.scratch_bytes)) for x, each in zip(vectors, scripts, strict=True)]
    left, posted, ended = [deque(each) for each in lines], Counter(), set()
    sends, receives = defaultdict(deque), defaultdict(deque)
    while True:
        ranks = [r for r, todo in enumerate(left) if todo and (todo[0][0] != WAIT or (r, todo[0][1]) in ended)]
        pairs = [pair for pair, each in sends.items() if each and receives[pair]]
        if not ranks and not pairs:
            assert not any(left), "deadlock"
            return [x.tobytes() for x, _, _ in buffers]
        if pairs and (not ranks or chance.random() < 0.3):
            pair = chance.choice(pairs)
            (sent, source), (received, target) = sends[pair].popleft(), receives[pair].popleft()
            target[:] = source
            ended |= {sent, received}
            continue
        rank = chance.choice(ranks)
        kind, what, lo, hi, peer = left[rank].popleft()
        if kind == MOVE:
            what.run(buffers[rank])
        elif kind != WAIT:
            message = (rank, posted[rank]), memoryview(buffers[rank][what]).cast("B")[lo:hi]
            (sends[rank, peer] if kind == SEND else receives[peer, rank]).append(message)
            posted[rank] += 1


@pytest.mark.parametrize("name", collectives.catalogue.FLAT)
def test_pipelining_changes_no_bit_and_never_deadlocks(name, monkeypatch):
    chance = random.Random(name)
    monkeypatch.setattr(streamed, "EAGER_BYTES", 64)
    for collective in ("allreduce", "allreduce", "broadcast", "reduce_scatter"):
        size, n = 4 if name == "halving" else chance.choice([3, 5, 6]), chance.randrange(200, 500)
        if name not in collectives.names(size, collective):
            continue
        monkeypatch.setattr(pipeline, "REQUESTS", chance.choice([5, 900]))
        monkeypatch.setattr(messages, "PEERS", chance.choice([1, 256]))
        dtype = chance.choice(["float32", "float16"])
        vectors = [np.random.default_rng(rank).normal(size=n).astype(dtype) for rank in range(size)]
        plain, cut = (
            [script_of(name, collective, size, r, n, each, dtype) for r in range(size)] for each in (None, 64)
        )
        expected = run(plain, [*map(written, plain)], vectors, chance)
        assert run(cut, [*map(pipelined, cut)], vectors, chance) == expected, (collective, size, n)


@pytest.mark.parametrize("collective", ["reduce", "broadcast"])
def test_a_roots_wide_round_runs_in_lockstep_and_its_other_rounds_are_pipelined(collective, monkeypatch):
    monkeypatch.setattr(messages, "PEERS", 2)
    chance, size, n = random.Random(collective), 7, 500
    vectors = [np.random.default_rng(rank).normal(size=n).astype("f4") for rank in range(size)]
    plain, cut = ([script_of("ring", collective, size, r, n, each) for r in range(size)] for each in (None, 64))
    expected = run(plain, [*map(written, plain)], vectors, chance)
    for _ in range(5):
        assert run(cut, [*map(pipelined, cut)], vectors, chance) == expected
    (lo, _), (hi, _) = cut[0].lockstep
    before, executed = cut[0].lines, pipeline.pipelined(cut[0])
    at = next(at for at, line in enumerate(executed) if line is before[lo])
    assert executed[at : at + hi - lo] == before[lo:hi]
    assert [line[0] for line in pipelined(cut[0])] != [line[0] for line in written(cut[0])]


@pytest.mark.parametrize(
    ("name", "collective", "rank"),
    [
        ("ring", "allreduce", 1),
        ("halving", "allreduce", 1),
        ("binary_blocks", "allreduce", 0),
        ("stream", "allreduce", 1),
        ("tree", "broadcast", 2),
        ("chain", "broadcast", 1),
    ],
)
def test_a_segment_moves_on_before_its_round_has_ended(name, collective, rank):
    script = script_of(name, collective, 4, rank, 1 << 20, 64 << 10)
    lines = pipelined(script)
    kinds = [kind for kind, *_ in lines if kind in (SEND, RECEIVE)]
    arrivals = [at for at, (kind, what, *_) in enumerate(lines) if kind == WAIT and kinds[what] == RECEIVE]
    # Between two arrivals, a rank in lockstep sends a whole round or nothing.
    sending = {sum(at > arrival for arrival in arrivals) for at, line in enumerate(lines) if line[0] == SEND}
    assert len(sending) >= 16


@pytest.mark.parametrize("size", [4, 16])
def test_a_streams_scratch_and_requests_do_not_grow_with_the_vector(size):
    found = set()
    for mebibytes in (128, 256):
        script, messages, most = script_of("stream", "allreduce", size, 1, mebibytes << 18, 1 << 20), [], Counter()
        open_ones = Counter()
        for kind, what, _, _, peer in pipelined(script):
            if kind in (SEND, RECEIVE):
                messages.append((kind, peer))
                open_ones[kind, peer] += 1
                most |= open_ones
            elif kind == WAIT:
                open_ones[messages[what]] -= 1
        found.add((script.scratch_bytes, max(most.values())))
    ((scratch_bytes, requests),) = found
    assert scratch_bytes < size << 20 and requests <= 2 * (streamed.WINDOW + 1)


def test_two_nodes_exchange_a_long_vector_over_tcp_without_a_rendezvous():
    def segment(nodes, tcp):
        ring = collectives.find("ring", nodes, "allgather")
        return messages.segment_between_nodes("allgather", ring, nodes, 150 << 20, tcp=tcp)

    assert segment(2, True) < 64 << 10 < min(segment(2, False), segment(4096, True))


@pytest.mark.parametrize("size", [2, 3, 8])
def test_on_a_fabric_stream_starts_with_many_long_segments_in_bounded_scratch(size):
    def at_the_start(over_tcp):
        n, nodes = 64 << 20, tuple(zip(range(size)))
        call = Signature("allreduce", "float32", (n,), None, "sum", "auto", 0, None, "private")
        script = compile_call(call, Position(0, nodes, over_tcp=over_tcp)).script
        first = [*takewhile(lambda line: line[0] != WAIT, pipelined(script))]
        assert script.scratch_bytes <= 32 << 20
        return [hi - lo for kind, _, lo, hi, *_ in first if kind == SEND]

    fabric, tcp = at_the_start(False), at_the_start(True)
    assert sum(fabric) >= 8 << 20 and max(fabric) > 500 << 10
    assert sum(tcp) <= 6 << 20
