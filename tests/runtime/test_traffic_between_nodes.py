"""With several ranks on a node, long reduce-scatters and all-gathers are right, and send the least between nodes."""

import numpy as np
import pytest
from node_traffic import NodeTraffic
from pretended import on_nodes

import hpcdl
from hpcdl import kernel, settings
from hpcdl.collectives.lower_bounds import least_sent
from hpcdl.comm.nodes import parse_nodes
from hpcdl.runtime.counts import two_step

LAYOUTS = {3: ["2+1"], 4: ["2+2", "0,1,1,0", "2+1+1"], 5: ["2+2+1"], 6: ["2+2+2", "0,1,2,2,0,0"]}
BLOCK = 150_000

pytestmark = [pytest.mark.ranks(3, 4, 5, 6), pytest.mark.thorough(but="np3"), pytest.mark.exhaustive(only="np6")]


@pytest.fixture(autouse=True)
def uncoded(monkeypatch):
    monkeypatch.setattr(settings, "CODING", False)


def terms(rank, n, dtype="float32"):
    return np.random.default_rng(rank).integers(-20, 20, n, "int8").astype(dtype)


def least_bytes(collective, layout, counts):
    nodes = parse_nodes(layout, len(counts))
    return 4 * least_sent(collective, [sum(counts[rank] for rank in node) for node in nodes])


def all_counts(size):
    return [BLOCK] * size, [BLOCK + 50_001 * rank for rank in range(size)], [size * BLOCK] + [0] * (size - 1)


@pytest.mark.parametrize("form", ["", "i"])
@pytest.mark.exhaustive(only="np5")
def test_a_reduce_scatter_sends_each_nodes_sums_once(comm, form, monkeypatch):
    for layout in LAYOUTS[comm.size]:
        traffic = NodeTraffic(monkeypatch, comm, layout)
        with on_nodes(comm, layout) as on:
            for counts in all_counts(comm.size):
                x, out = terms(comm.rank, sum(counts)), np.empty(counts[comm.rank], "float32")
                total = sum(terms(rank, len(x)) for rank in range(comm.size))
                expected = np.split(total, np.cumsum(counts))[comm.rank]

                def reduce_scatter(x=x, out=out, counts=counts, on=on):
                    work = getattr(hpcdl, f"{form}reduce_scatter")(x, on, counts=counts, out=out)
                    return work.wait() if form else None

                sent = traffic.of_busiest_node(reduce_scatter)
                assert (out == expected).all(), (layout, counts)
                assert 1 <= sent / least_bytes("reduce_scatter", layout, counts) <= 1.05, (layout, counts)
                halves = hpcdl.reduce_scatter(x.astype("float16"), on, counts=counts)
                assert (halves == expected).all(), (layout, counts)


@pytest.mark.parametrize("form", ["", "i"])
@pytest.mark.exhaustive(only="np5")
def test_an_allgatherv_sends_each_piece_to_each_node_once(comm, form, monkeypatch):
    for layout in [*LAYOUTS[comm.size], "+".join("1" * comm.size)]:
        traffic = NodeTraffic(monkeypatch, comm, layout)
        with on_nodes(comm, layout) as on:
            for counts in all_counts(comm.size):
                pieces = [terms(rank, count // 3 * 3).reshape(-1, 3) for rank, count in enumerate(counts)]
                out = np.empty_like(np.concatenate(pieces))

                def allgatherv(x=pieces[comm.rank], out=out, on=on):
                    work = getattr(hpcdl, f"{form}allgatherv")(x, on, out=out)
                    return work.wait() if form else None

                sent = traffic.of_busiest_node(allgatherv)
                assert (out == np.concatenate(pieces)).all(), (layout, counts)
                assert 0.99 <= sent / least_bytes("allgatherv", layout, counts) <= 1.05, (layout, counts)


def test_an_allgather_sends_each_block_to_each_node_once(comm, monkeypatch):
    whole = terms(0, comm.size * BLOCK)
    for layout in LAYOUTS[comm.size]:
        traffic = NodeTraffic(monkeypatch, comm, layout)
        with on_nodes(comm, layout) as on:
            piece, out = whole[hpcdl.share(len(whole), on)], np.empty_like(whole)
            sent = traffic.of_busiest_node(lambda piece=piece, out=out, on=on: hpcdl.allgather(piece, on, out=out))
            assert (out == whole).all(), layout
            assert 1 <= sent / least_bytes("allgather", layout, [BLOCK] * comm.size) <= 1.05, layout


def test_a_streamed_reduce_scatter_has_the_bits_of_the_allreduce(comm):
    x = np.random.default_rng(comm.rank).standard_normal(comm.size * BLOCK + 1, "float32")
    with on_nodes(comm, LAYOUTS[comm.size][0]) as on:
        for terms_of_type in (x, x.astype("float16")):
            whole = hpcdl.allreduce(terms_of_type.copy(), on, op="mean")
            part = hpcdl.reduce_scatter(terms_of_type.copy(), on, op="mean")
            assert part.tobytes() == whole[hpcdl.share(len(x), on)].tobytes()


@pytest.mark.ranks(5)
def test_an_allgatherv_of_middle_length_sends_each_piece_to_each_node_once(comm, monkeypatch):
    counts = [22_000 + rank for rank in range(comm.size)]
    pieces = [terms(rank, count) for rank, count in enumerate(counts)]
    traffic, out = NodeTraffic(monkeypatch, comm, "3+2"), np.empty(sum(counts), "float32")
    with on_nodes(comm, "3+2") as on:
        sent = traffic.of_busiest_node(lambda: hpcdl.allgatherv(pieces[comm.rank], on, out=out))
    assert (out == np.concatenate(pieces)).all()
    assert 1 <= sent / least_bytes("allgatherv", "3+2", counts) <= 1.05


@pytest.mark.ranks(3)
@pytest.mark.skipif(not kernel.NATIVE, reason="without the C kernel every call is compiled")
def test_counts_that_vary_by_a_fifth_are_not_compiled(comm, monkeypatch):
    compiled, transfer = [], two_step.transfer
    monkeypatch.setattr(two_step, "transfer", lambda *arguments: compiled.append(1) or transfer(*arguments))
    with on_nodes(comm, "1+1+1") as on:
        for percents in ((80, 100, 120), (120, 81, 93), (10, 100, 190)):
            counts = [2 * BLOCK * percent // 100 for percent in percents]
            whole = hpcdl.allgatherv(terms(comm.rank, counts[comm.rank]), on)
            assert (whole == np.concatenate([terms(*each) for each in enumerate(counts)])).all()
            assert len(compiled) == (min(percents) < 80), percents
