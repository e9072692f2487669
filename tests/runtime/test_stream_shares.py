"""Streamed all-reduces between pretended nodes: the shares move, and the bits stay."""

import json
import random
import time
from collections import Counter

import numpy as np
import pytest
from limits import HANG_S
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.arrays.vector import Vector
from hpcdl.cli.trace import summarise
from hpcdl.cli.trace_file import trace_of
from hpcdl.comm.channel import channel
from hpcdl.diagnostics import record, spared
from hpcdl.diagnostics.trace import Tracer
from hpcdl.runtime.plan import finish
from hpcdl.survive.exchange import Exchange, ExchangeContext
from hpcdl.tuning.sparing import CALLS, Tally, late_places

pytestmark = [pytest.mark.ranks(3, 4), pytest.mark.thorough(only=["np4", "np5", "np7"])]

N = 170_001


def apart(comm):
    return on_nodes(comm, "+".join("1" * comm.size))


def terms(rank, dtype="float32", n=N):
    return np.random.default_rng(rank).normal(size=n).astype(dtype)


def loop(nodes, dtype="float32", n=N):
    """The sum over the nodes of the sum over each one's ranks, from left to right, rounded once."""
    wide = "float32" if dtype == "float16" else dtype
    return sum(sum(terms(rank, dtype, n).astype(wide) for rank in node) for node in nodes).astype(dtype)


def sent_by(call):
    before = hpcdl.sent_bytes()
    call()
    return hpcdl.sent_bytes() - before


def count_by(monkeypatch, choose):
    """Let `choose(number of the call, nodes)` say who is spared, whatever the votes."""

    def count(tally, votes):
        tally.calls = getattr(tally, "calls", 0) + 1
        tally.spared = choose(tally.calls, len(next(iter(votes.values())).took_us))

    monkeypatch.setattr(Tally, "count", count)


def at_random(number, size):
    places = random.Random(number).sample(range(size), (0, 1, size - 2)[number % 3])
    return {place: ("slow", "late")[(number + at) % 2] for at, place in enumerate(places)}


def test_bfloat16_travels_in_16_bits_and_is_rounded_once(comm):
    torch = pytest.importorskip("torch")
    every = [torch.from_numpy(terms(rank, n=1 << 19)).bfloat16() for rank in range(comm.size)]
    x = every[comm.rank].clone()
    with apart(comm) as on:
        sent = sent_by(lambda: hpcdl.allreduce(x, on, op="mean"))
    assert sent <= 1.001 * x.nbytes * 2 * (comm.size - 1) / comm.size
    assert torch.equal(x, (sum(each.float() for each in every) / comm.size).bfloat16())


@pytest.mark.ranks(3, 5)
@pytest.mark.parametrize("form", ["blocking", "started", "plan"])
@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.exhaustive(but=["plan-np3", "float16-blocking-np3", "float16-started-np3", "float16-plan"])
def test_any_shares_give_the_bits_of_a_loop_over_the_ranks(comm, monkeypatch, form, dtype):
    count_by(monkeypatch, at_random)
    mine, expected, own = terms(comm.rank, dtype), loop(zip(range(comm.size)), dtype), random.Random(comm.rank)
    outs, before = [np.empty_like(mine) for _ in range(20 if form == "started" else 8)], spared.calls.copy()
    with apart(comm) as on:
        if form == "started":  # each rank learns of earlier calls' votes at other times
            works = []
            for out in outs:
                works.append(hpcdl.iallreduce(mine, on, out=out))
                if own.random() < 0.2:
                    own.choice(works).wait()
            hpcdl.waitall(own.sample(works, len(works)))
        else:
            with hpcdl.plan_allreduce(x := mine.copy(), on) as plan:
                for out in outs:
                    x[:] = mine
                    out[:] = plan() if form == "plan" else hpcdl.allreduce(x, on)
    assert all(out.tobytes() == expected.tobytes() for out in outs)
    assert {reason for _, reason in spared.calls - before} == {"slow", "late"}


@pytest.mark.parametrize("n", [60_001, 100_003, 400_000])
@pytest.mark.parametrize("has_out", [False, True])
def test_a_late_rank_with_another_call_is_an_error_on_all(comm, monkeypatch, n, has_out):
    """The others exchange terms before they have heard from it, but must wait for no sum."""
    count_by(monkeypatch, lambda *_: {0: "late"})
    x, out = terms(comm.rank, n=n), np.zeros(n, "float32") if has_out else None
    with apart(comm) as on:
        for _ in range(3):
            hpcdl.allreduce(x, on, algorithm="stream", out=out)
        before = x.copy()
        time.sleep(0.05 * (comm.rank == 0))
        with pytest.raises(hpcdl.MismatchError):
            hpcdl.allreduce(x, on, op="max" if comm.rank == 0 else "sum", algorithm="stream", out=out)
        assert (x == before).all() and (hpcdl.allreduce(np.ones(n), on) == comm.size).all()


@pytest.mark.ranks(4, 7)
@pytest.mark.parametrize("memory", ["private", "shared", "none"])
@pytest.mark.exhaustive(but="private-np4")
def test_under_by_node_the_nodes_shares_change_no_bit(comm, monkeypatch, memory):
    count_by(monkeypatch, at_random)
    monkeypatch.setattr("hpcdl.settings.SHARED", memory != "none")
    nodes = ((0, 1), (2,), (3,)) if comm.size == 4 else ((0, 1), (2, 3, 4), (5, 6))
    with on_nodes(comm, "+".join(str(len(node)) for node in nodes)) as on:
        for dtype in ("float32", "float16"):
            x = hpcdl.empty(2 * N, dtype, on) if memory == "shared" else np.empty(2 * N, dtype)
            expected, sent, before = loop(nodes, dtype, 2 * N), set(), spared.calls.copy()
            with hpcdl.plan_allreduce(x, on) as plan:
                for call in [plan, lambda x=x: hpcdl.allreduce(x, on)] * 5:
                    x[:] = terms(comm.rank, dtype, 2 * N)
                    sent.add(sent_by(call))
                    assert x.tobytes() == expected.tobytes()
            assert any(on.allgather(spared.calls != before))
            # Among three nodes, sending a float32 term costs as much as handing a 16-bit sum to two.
            assert dtype == "float16" or max(on.allgather(len(sent))) > 1


@pytest.mark.parametrize("form", ["call", "plan", "switched off on one rank"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_late_rank_is_spared_until_it_is_on_time_again(comm, monkeypatch, form):
    """The votes are cast from the real times of arrival, but the late rank's are put off by more than any noise."""
    monkeypatch.setattr("hpcdl.tuning.sparing.NOISE_US", HANG_S * 10**6)
    monkeypatch.setattr("hpcdl.settings.REBALANCE", not (form.startswith("switched") and comm.rank == 0))
    x, arrivals, delay_ns = terms(comm.rank), {}, 0

    def put_off(entered_ns, now_ns, spared):
        arrivals.update(entered_ns)
        entered_ns = {place: each + delay_ns * (place == 1) for place, each in entered_ns.items()}
        return late_places(entered_ns, now_ns + delay_ns, spared)

    monkeypatch.setattr("hpcdl.runtime.compile.straggler_votes.late_places", put_off)
    with apart(comm) as on, hpcdl.plan_allreduce(x, on, out=(out := np.empty_like(x))) as plan:

        def is_spared(is_late):
            nonlocal delay_ns
            delay_ns = 3 * HANG_S * 10**9 * is_late
            arrivals.clear()
            on.Barrier()
            time.sleep(0.02 * (is_late and comm.rank == 1))  # so that any other time than its arrival is too early
            came = record.now()
            sent = sent_by(plan if form == "plan" else lambda: hpcdl.allreduce(x, on, out=out))
            assert out.tobytes() == loop(zip(range(comm.size))).tobytes()
            came = on.allgather(came)
            assert all(came[place] <= each <= record.now() for place, each in arrivals.items())
            return on.bcast(sent == x.nbytes, 1)

        # A call's votes count from the next call on.
        found = [is_spared(is_late) for is_late in [True] * (2 * CALLS) + [False] * (CALLS + 1)]
        assert found == [False] * CALLS + [not form.startswith("switched")] * (2 * CALLS) + [False]


@pytest.mark.parametrize("odd", [0, 2], ids=["an owner", "the late rank"])
def test_ranks_that_differ_while_terms_travel_early_all_raise_and_go_on(comm, monkeypatch, odd):
    count_by(monkeypatch, lambda *_: {2: "late"})
    mine, expected = terms(comm.rank), loop(zip(range(comm.size)))
    with apart(comm) as on:
        for start in (hpcdl.allreduce, lambda x, on: hpcdl.iallreduce(x, on).wait()) * 2:
            assert hpcdl.allreduce(mine.copy(), on).tobytes() == expected.tobytes()
            x = mine[: N - (comm.rank == odd)].copy()
            time.sleep(0.02 * (comm.rank == 2))
            with pytest.raises(hpcdl.MismatchError):
                start(x, on)
            assert (x == mine[: len(x)]).all()
        assert hpcdl.allreduce(mine.copy(), on).tobytes() == expected.tobytes()


def test_owners_exchange_terms_before_the_late_rank_has_come(comm, monkeypatch):
    count_by(monkeypatch, lambda *_: {2: "late"})
    x = np.full(N, 1000.25 + comm.rank, "float32")
    with apart(comm) as on:
        hpcdl.allreduce(np.zeros(N, "float32"), on)
        scratch, end = np.frombuffer(channel(on).spare[-1], "float32", N), time.monotonic() + HANG_S
        if comm.rank == 2:
            comm.recv(source=0)
        work = hpcdl.iallreduce(x, on)
        if comm.rank == 0:
            while not (scratch == 1001.25).any() and time.monotonic() < end:
                work.is_completed()
            comm.send("rank 1's terms are here", 2)
        work.wait()
        assert time.monotonic() < end


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["stream", "by_node:stream", "by_master:stream"])
def test_an_exchange_of_survivors_can_be_streamed(comm, name):
    nodes, x = ((0, 1), (2,)), terms(comm.rank)
    work, ground = Vector(x, "float32"), ExchangeContext(comm, comm.rank, [0, 1, 2], 3)
    exchange = Exchange(ground, collectives.find(name, 3, nodes=nodes), "sum", work, {comm.rank: work}, [], nodes)
    finish(exchange.plan.steps())
    exchange.close()
    assert x.tobytes() == loop(nodes).tobytes()


@pytest.mark.ranks(3)
def test_the_trainers_summary_names_the_spared_node(comm, monkeypatch):
    pytest.importorskip("torch")
    from oracle import generate

    from hpcdl.train.config.flat import from_options
    from hpcdl.train.loop import Run

    count_by(monkeypatch, lambda *_: {1: "late"})
    monkeypatch.setattr("hpcdl.runtime.compile.straggler_votes.LEAST_BYTES", 8)  # the model is tiny
    case = generate(0, batches="pair", container="tensors", samples=32, frozen=False, tied=False)
    options = from_options({"epochs": 1, "batch_size": 6, "device": "cpu", "algorithm": "stream"})
    with apart(comm) as on:
        lines = Run(case.task(), options, on).fit().lines
    assert sum(line.startswith("the node of rank 1 (") and " was late, " in line for line in lines) == 1


def test_the_trace_and_the_summary_name_the_spared_node(comm, monkeypatch, folder):
    count_by(monkeypatch, lambda number, _: {1: "slow"} if number < 3 else {})
    monkeypatch.setattr("hpcdl.diagnostics.record.copy_to", lambda _: None)
    spared.changes.clear()
    before, lines = Counter(spared.calls), []
    tracer = Tracer(str(folder / "trace.json"), 1, "here")
    with apart(comm) as on:
        for _ in range(5):
            hpcdl.allreduce(terms(0), on)
    tracer.send(lambda **sent: lines.extend(sent["lines"]), last=True)
    began, ended = (event["name"] for event in map(json.loads, lines) if event["ph"] == "i")
    assert began.startswith("sparing the node of rank 1 (") and began.endswith("it is slow")
    assert ended.startswith("no longer sparing the node of rank 1 (")
    assert summarise(trace_of([*map(json.loads, lines)]))["shares"] == [began, ended]
    (line,) = spared.summary(before)
    assert line.startswith("the node of rank 1 (") and line.endswith("took over its share of 2 all-reduces")


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
def test_a_rank_that_finds_its_link_fast_has_fewer_messages_in_flight_and_the_same_bits(comm, monkeypatch):
    from hpcdl.runtime.host import programs

    n, variants, narrowed = 1_500_000, [], programs.on_a_fast_link
    monkeypatch.setattr(programs, "on_a_fast_link", lambda code: variants.append(narrowed(code)) or variants[-1])
    monkeypatch.setattr(programs.engine, "computing_ns", 0)
    monkeypatch.setattr(programs.engine, "link_ns", 1.0)
    monkeypatch.setattr("hpcdl.tuning.segments.FAST_LINK_NS", 0)  # or two nodes may choose long segments, by timing
    expected = loop(zip(range(comm.size)), n=n)
    with apart(comm) as on:
        for fast in ((), (0,), range(comm.size)):
            monkeypatch.setattr(programs, "FAST_LINK_NS", float("inf") if comm.rank in fast else 0)
            assert hpcdl.reduce_scatter(terms(comm.rank, n=n), on).tobytes() == expected[hpcdl.share(n, on)].tobytes()
            assert len(variants) == (comm.rank in fast)
            assert all(code.script.lookahead <= 4 for code in variants)
