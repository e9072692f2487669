"""Between nodes a short call is the messages of its check: one for each pair of nodes, whatever the collective."""

import random
from itertools import product

import numpy as np
import pytest
from cases import FORMS, call
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.collectives import radix
from hpcdl.comm import channel as channels
from hpcdl.comm import start_and_wait
from hpcdl.diagnostics import record
from hpcdl.kernel.instructions import CHECK_TAG

NODES = {2: ["1+1"], 3: ["2+1", "0,1,0", "1+1+1"], 4: ["2+2", "1+1+1+1"], 5: ["0,1,2,1,0", "1+1+1+1+1"]}
COLLECTIVES = ("allreduce", "reduce", "reduce_scatter", "allgather", "broadcast", "gather", "scatter", "alltoall")
pytestmark = [pytest.mark.ranks(*NODES), pytest.mark.thorough(only=["np4", "np5"])]


def layouts(comm):
    for nodes in NODES[comm.size]:
        with on_nodes(comm, nodes) as on:
            yield on


@pytest.fixture(params=[8, 2])
def max_radix(request, monkeypatch):
    """With 2, a few ranks take several rounds, as many nodes do."""
    from hpcdl.tuning.short import widths

    monkeypatch.setattr(radix, "MAX_RADIX", request.param)
    widths.cache_clear()
    yield
    widths.cache_clear()


def outcome(collective, form, x, comm, root, **options):
    options |= {"root": root} if collective in ("reduce", "broadcast", "gather", "scatter") else {}
    return call(collective, form, x.copy(), comm, **options)


def test_pieces_with_counts_are_forwarded_through_all_rounds(comm, max_radix):
    dice, ranks = np.random.default_rng(0), np.arange(comm.size)
    for on in layouts(comm):
        for longest in (2, 50, 9000):
            table = dice.integers(longest, size=(comm.size, comm.size))
            received, _ = hpcdl.alltoallv((10 * comm.rank + ranks).repeat(table[comm.rank]), table[comm.rank], on)
            assert np.array_equal(received, (10 * ranks + comm.rank).repeat(table[:, comm.rank]))
            assert np.array_equal(hpcdl.allgatherv(np.full(table[0, comm.rank], comm.rank), on), ranks.repeat(table[0]))


@pytest.mark.exhaustive
def test_every_short_call_takes_radix_and_gives_what_direct_does(comm, max_radix):
    chance = random.Random(0)
    for on in layouts(comm):
        for collective, form, n in product(COLLECTIVES, FORMS, (0, 3, 3, 3, 400)):
            root, dtype = chance.randrange(comm.size), chance.choice(["f2", "f4", "i1", "c16"] if n < 9 else ["f2"])
            x = np.random.default_rng(comm.rank).integers(0, 20, n * comm.size).astype(dtype)
            got = outcome(collective, form, x, on, root)
            assert record.snapshot()[-1][record.ABOUT].algorithm == "radix"
            np.testing.assert_array_equal(got, outcome(collective, form, x, on, root, algorithm="direct"))


def test_sums_have_the_bits_of_the_proved_schedule_in_every_form(comm, max_radix):
    for on, dtype in ((on, dtype) for on in layouts(comm) for dtype in ("f4", "f2")):
        terms = {rank: np.random.default_rng(rank).normal(0, 999, 50).astype(dtype) for rank in range(comm.size)}
        paper = collectives.radix_schedule(comm.size, 50, nodes=channels.channel(on).nodes)
        played = collectives.play(paper, {rank: [*x.astype("f4")] for rank, x in terms.items()})
        right = (np.array(played[comm.rank]) / np.float32(comm.size)).astype(dtype)
        for form in FORMS:
            assert call("allreduce", form, terms[comm.rank].copy(), on, op="mean").tobytes() == right.tobytes()


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_radix_by_name_serves_arrays_of_any_length(comm):
    x = np.arange(comm.size * 200_000.0) * (comm.rank + 1)
    for collective in COLLECTIVES:
        got, right = (outcome(collective, "i", x, comm, 1, algorithm=name) for name in ("radix", "direct"))
        np.testing.assert_array_equal(got, right)
    for on in layouts(comm):
        np.testing.assert_array_equal(hpcdl.allreduce(x.copy(), on, algorithm="radix"), comm.allreduce(x))


class Counting(MPI.Intracomm):
    """Notes the peer of each message that is sent."""

    def Isend(self, message, peer, tag):
        self.peers.append(peer)
        return super().Isend(message, peer, tag)


def test_one_message_goes_from_each_node_to_each_and_a_long_call_still_knows_the_nodes(comm, monkeypatch):
    def counting(wire, *more):
        counted = Counting(wire)
        counted.peers = peers
        return start_and_wait.new_port(counted, *more)

    peers, x = [], np.ones(comm.size)
    monkeypatch.setattr(channels, "new_port", counting)
    for on in layouts(comm):
        own = channels.channel(on)
        right = [node[0] for node in own.nodes if comm.rank == own.node[0] != node[0]]
        for collective, form in product(COLLECTIVES, ("plain", "i")):
            own.clear_plan_cache()  # or a kept request might be started
            peers.clear()
            outcome(collective, form, x, on, comm.size - 1)
            assert sorted(peers) == right, collective
        peers.clear()
        hpcdl.ibarrier(on).wait()
        assert sorted(peers) == right
        assert (hpcdl.iallreduce(np.ones(1 << 18), on, algorithm="by_node").result() == comm.size).all()
        assert not set(peers) & set(own.node)


@pytest.mark.thorough(but="np2")
@pytest.mark.exhaustive(but=["np2", "8-np3"])
def test_any_two_calls_that_differ_meet_and_change_no_array(comm, max_radix):
    chance = random.Random(1)
    kinds = [*product(COLLECTIVES, (0, 1, 500, 8000, 40_000), FORMS)]
    for on in layouts(comm):
        for _ in range(40):
            usual, other = chance.sample(kinds, 2)
            collective, n, form = other if chance.randrange(comm.size) == comm.rank else usual
            x = np.full(n * comm.size, comm.rank + 1, "f4")
            with pytest.raises(hpcdl.MismatchError) as caught:
                call(collective, form, x, on)
            assert (x == comm.rank + 1).all() and len(set(comm.allgather(str(caught.value)))) == 1
            assert hpcdl.allreduce(np.ones(1), on) == comm.size


@pytest.mark.ranks(2)
def test_calls_in_flight_overlap(comm):
    """Rank 1 receives the messages of all of rank 0's calls, without answering one."""
    with on_nodes(comm, "1+1") as on:
        wire, room = channels.channel(on).wire, bytearray(1000)
        if comm.rank == 0:
            works = [hpcdl.iallreduce(np.full(3, number), on) for number in range(5)]
            assert [work.result()[0] for work in works[::-1]] == [8, 6, 4, 2, 0]
        else:
            for message in [(wire.Recv(room, 0, CHECK_TAG), room[:40])[1] for _ in range(5)]:
                wire.Send(message, 0, CHECK_TAG)  # as a rank with the same calls and numbers would


def test_choose_and_explain_name_it(comm):
    for on in layouts(comm):
        assert hpcdl.choose(8, on) == "radix" != hpcdl.choose(1 << 20, on)
        assert hpcdl.choose(8, on, kind="device") != "radix"
        assert "it is short, so its data is sent in the messages" in str(hpcdl.explain(8, on))
