"""A named schedule carries compressed and 16-bit gradients: by its own messages, and to the same sums."""

from collections import defaultdict
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.collectives import Reduce, Send, Span
from hpcdl.comm import start_and_wait
from hpcdl.comm.channel import channel
from hpcdl.kernel import Port
from hpcdl.kernel.instructions import CHECK_TAG, HEADER_BYTES

torch = pytest.importorskip("torch", reason="torch is not installed")

from training import same  # noqa: E402

from hpcdl.compress import METHODS, Compression, Piece, PowerSGD, Wire, make  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.ddp.status import FLAGS  # noqa: E402

pytestmark = pytest.mark.thorough(only=["np1", "np4", "np5"])

PEERS = defaultdict(set)
"""By communicator."""


def has_data(message, tag):
    return tag != CHECK_TAG or len(message[0]) > HEADER_BYTES


class Spy:
    """A communicator that notes to whom it sends data. A message of the check may be only its header."""

    def __init__(self, wire):
        self._wire, self.Irecv, self.Recv_init = wire, wire.Irecv, wire.Recv_init

    def Isend(self, message, peer, tag):
        PEERS[self._wire.handle].update([peer] * has_data(message, tag))
        return self._wire.Isend(message, peer, tag)

    def Send_init(self, message, peer, tag):
        request = self._wire.Send_init(message, peer, tag)

        def start():
            PEERS[self._wire.handle].update([peer] * has_data(message, tag))
            request.Start()

        return SimpleNamespace(Start=start, Test=request.Test, Free=request.Free)


@pytest.fixture(autouse=True)
def spied_ports(monkeypatch):
    monkeypatch.setattr(start_and_wait, "Port", lambda wire, *more: Port(Spy(wire), *more))


@contextmanager
def receivers(comm):
    PEERS.clear()
    yield PEERS[channel(comm).wire.handle]
    PEERS.clear()


def star(group, me, span):
    if me:
        yield Send(group[0], span)
        return Span(0, 0)
    for other in group[1:]:
        yield Reduce(other, span)
    return span


def schedules(size):
    return [*(name for name in collectives.names(size) if not name.startswith("by_")), star]


def peers_in(algorithm, comm):
    rounds = collectives.schedule(algorithm, comm.size, 1024).rounds(comm.rank)
    return {step.peer for steps in rounds for step in steps if isinstance(step, Send)}


def integers(rank, *shape):
    """Small enough for exact sums in bfloat16."""
    return torch.randint(-15, 16, shape, generator=torch.Generator().manual_seed(rank)).float()


def reduced(name, wire):
    pieces = [Piece("w", integers(wire.rank, 48, 64), True), Piece("b", integers(wire.rank, 48), False)]
    before = hpcdl.sent_bytes()
    make(name).reduce(pieces, wire)
    sent = wire.comm.allreduce(hpcdl.sent_bytes() - before)
    wire.close()
    return torch.cat([each.values.reshape(-1) for each in pieces]), sent


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only=["np2", "np4", "np5", "np7", "np8"])
def test_a_method_sends_only_along_the_schedule_and_gets_the_same_sums(comm, name):
    expected, _ = reduced(name, Wire(comm))
    for algorithm in schedules(comm.size):
        with receivers(comm) as peers:
            got, sent = reduced(name, Wire(comm, algorithm))
        assert peers == peers_in(algorithm, comm), algorithm
        assert same(comm, got)
        torch.testing.assert_close(got, expected, rtol=0, atol=1e-2 * (name == "powersgd"))  # its factors are rounded
        if name in ("fp16", "bf16") and algorithm != "doubling":
            assert sent == pytest.approx(2 * (comm.size - 1) * 2 * len(got), rel=0.01)


@pytest.mark.parametrize("length", [0, 1, 37])
@pytest.mark.exhaustive(but=["np1", "0-np3", "0-np4"])
def test_payloads_arrive_where_they_belong(comm, length):
    every = torch.stack([integers(rank, comm.size, length) for rank in range(comm.size)])
    with on_nodes(comm, "+".join(map(str, filter(None, (comm.size - comm.size // 2, comm.size // 2))))) as among:
        for algorithm in (*schedules(comm.size), "by_node", "by_master:tree"):
            wire = Wire(among, algorithm)
            for factor in (1, 2):
                assert torch.equal(wire.gather("key", factor * every[comm.rank, 0]), factor * every[:, 0])
                assert torch.equal(wire.swap("key", factor * every[comm.rank]), factor * every[:, comm.rank])
            assert torch.equal(wire.sum(every[comm.rank, 0].bfloat16()).float(), every[:, 0].sum(0))
            if algorithm != "doubling":
                share = Wire(among, algorithm, torch.bfloat16).sum_to_shares(every[comm.rank, 0])
                assert torch.equal(share, every[:, 0].sum(0)[hpcdl.share(length, comm)])
            wire.close()


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize(("name", "part"), [("topk", 0.75), ("randomk", 0.6), ("powersgd", 0.6), ("onebit", 0.95)])
@pytest.mark.thorough(but="topk-0.75-dtype0")
@pytest.mark.exhaustive(only="np2")
def test_a_methods_floats_travel_in_the_wires_dtype(comm, name, part, dtype):
    (expected, wide), (got, narrow) = (reduced(name, Wire(comm, "ring", each)) for each in (None, dtype))
    assert narrow < part * wide and same(comm, got)
    assert (got - expected).norm() < 0.03 * expected.norm()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("size", [1e-12, 1e12])
@pytest.mark.thorough(but="1e-12")
def test_a_float16_wire_has_the_range_of_float32(comm, size):
    got = Wire(comm, dtype=torch.float16).sum(size * integers(comm.rank, 50))
    assert (got / size - integers(0, 50) - integers(1, 50)).abs().max() < 0.02


def gradient(among, method=None, exchange="flat", **options):
    """Of a layer whose gradient is a matrix of rank one on each rank; and the bytes and receivers of this rank."""
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 32)
    with receivers(channel(among).other("gradients")) as peers:
        ddp = DistributedDataParallel(model, among, **options)
        if method:
            Compression(ddp, method, exchange=exchange)
        before = hpcdl.sent_bytes()
        (ddp(integers(among.rank, 1, 64)) * integers(among.rank + 9, 32)).sum().backward()
    return torch.cat([each.grad.reshape(-1) for each in model.parameters()]), hpcdl.sent_bytes() - before, peers


@pytest.mark.ranks(2, 3, 5)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_the_wrappers_schedule_carries_its_compression_and_its_16_bits(comm):
    with on_nodes(comm, "+".join("1" * comm.size)) as among:
        before = hpcdl.sent_bytes()
        hpcdl.allreduce(torch.zeros(FLAGS + 2, dtype=torch.int64), among, op="max")  # as a step of two parameters does
        agreed = hpcdl.sent_bytes() - before
        for algorithm in ("ring", "binary_blocks", "tree"):
            assert gradient(among, make("topk"), algorithm=algorithm)[2] == peers_in(algorithm, comm)
            exact, wide, _ = gradient(among, algorithm=algorithm)
            got, narrow, _ = gradient(among, algorithm=algorithm, wire_dtype=torch.bfloat16)
            assert narrow - agreed == (wide - agreed) / 2
            assert 0 < (got - exact).norm() + (comm.size == 2) * 1e-9 < 2**-7 * exact.norm() and same(comm, got)


@pytest.mark.ranks(2, 4)
def test_by_node_sends_16_bits_only_between_nodes_and_takes_powersgd(comm):
    with on_nodes(comm, f"{comm.size // 2}+{comm.size // 2}") as among:
        exact, wide, _ = gradient(among, algorithm="by_node:doubling")
        got, narrow, _ = gradient(among, algorithm="by_node:doubling", wire_dtype=torch.float16)
        assert narrow < 0.6 * wide and (got - exact).norm() < 2**-10 * exact.norm() and same(comm, got)
    for nodes in (f"{comm.size // 2}+{comm.size // 2}", str(comm.size)):
        with on_nodes(comm, nodes) as among:
            got = gradient(among, PowerSGD(rank=comm.size), "by_node")[0]
            assert (got - exact).norm() < 1e-4 * exact.norm() and same(comm, got)


@pytest.mark.ranks(3)
def test_a_schedule_that_cannot_serve_the_ranks_is_refused_before_the_first_step(comm):
    with pytest.raises(ValueError, match=r"halving needs 2\*\*k ranks"):
        Compression(DistributedDataParallel(torch.nn.Linear(2, 2), comm), make("topk"), algorithm="halving")
