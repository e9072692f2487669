"""What holds for every method of compression: the same bits on all ranks, nothing lost, as few bytes as claimed."""

from collections.abc import Iterable
from typing import Any
from zlib import crc32

import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor  # noqa: E402
from training import SMALL, data, loss_of, network, same  # noqa: E402

from hpcdl.compress import METHODS, Compression, Method, Piece, Wire, make  # noqa: E402
from hpcdl.compress.sparse import payload_bytes  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)

KINDS: dict[str, dict[str, Any]] = {
    "dgc": {"density": 0.1, "momentum": 0.0, "warmup_epochs": 0},
    "dgc with momentum": {"density": 0.1, "nesterov": True, "warmup_epochs": 0},
    "topk": {"density": 0.1},
    "chunked": {"density": 0.1, "chunk": 100},
    "randomk": {"density": 0.1, "seed": 3},
    "onebit": {"column": 16},
    "qsgd": {"bits": 4, "bucket": 24},
    "qsgd of 2 bits": {"bits": 2, "bucket": 7},
    "terngrad": {},
    "signsgd": {},
    "signsgd with feedback": {"feedback": True, "block": 16},
    "powersgd": {"rank": 2},
    "fp16": {},
    "bf16": {},
}
"""By the name of the method, and what is special: its options."""
FED = ("dgc", "topk", "chunked", "randomk", "onebit", "signsgd with feedback", "powersgd")
"""What these do not send they send later."""
every_kind = pytest.mark.parametrize("kind", KINDS)
every_fed = pytest.mark.parametrize("kind", FED)

SHAPES = {"a": (33, 31), "bias": (5,), "c": (7, 5), "d": (0, 3), "e": (1, 1), "f": (2, 1), "g": (3, 5, 2, 2)}
"""Odd, empty, of fewer elements than ranks."""


def method_of(kind: str, options: dict[str, Any] | None = None) -> Method:
    return make(kind.split()[0], **(KINDS[kind] if options is None else options))


def numbers(key: str, rank: int, step: int = 0) -> Tensor:
    """What a rank has for a parameter: normal numbers, of another size for each; for the bias whole ones."""
    random = torch.Generator().manual_seed(crc32(f"{key} {rank} {step}".encode()))
    if key == "bias":
        return torch.randint(-99, 99, SHAPES[key], generator=random).float()
    return torch.randn(SHAPES[key], generator=random) * 10.0 ** (-(ord(key[0]) % 3))


def total(key: str, ranks: int, step: int = 0) -> Tensor:
    return torch.stack([numbers(key, rank, step).double() for rank in range(ranks)]).sum(0)


def reduced(method: Method, wire: Wire, keys: Iterable[str] = SHAPES, step: int = 0) -> dict[str, Tensor]:
    pieces = [Piece(key, numbers(key, wire.rank, step), key != "bias") for key in keys]
    method.reduce(pieces, wire)
    return {piece.key: piece.values for piece in pieces}


def one(method: Method, wire: Wire, values: Tensor) -> Tensor:
    """A single matrix, reduced."""
    method.reduce([Piece("w", values, True)], wire)
    return values


def waiting(method: Method, comm: MPI.Intracomm, key: str) -> Tensor:
    """What all ranks together have not sent yet of a parameter."""
    mine = torch.zeros(SHAPES[key], dtype=torch.float64)
    for name, memory in method.memories():
        if name not in ("velocity", "right") and key in memory.kept:
            mine += memory.kept[key]
    return hpcdl.allreduce(mine, comm)  # type: ignore[no-any-return]


@pytest.mark.exhaustive(only="np2")
def test_there_is_a_row_for_each_method() -> None:
    assert {method_of(kind).name for kind in KINDS} == METHODS.keys()


@every_kind
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only="np2")
def test_all_ranks_get_the_same_bits_and_vectors_come_whole(comm: MPI.Intracomm, kind: str) -> None:
    method, wire = method_of(kind), Wire(comm)
    for step in range(3):
        results = reduced(method, wire, step=step)
        assert same(comm, *results.values())
        assert all(each.isfinite().all() and each.shape == SHAPES[key] for key, each in results.items())
        exact = total("bias", comm.size, step)
        if kind == "signsgd":
            assert torch.equal(results["bias"], torch.where(exact >= 0, 1.0, -1.0))
        elif kind != "dgc with momentum":
            assert torch.allclose(results["bias"].double(), exact, rtol=2**-8 if kind == "bf16" else 1e-7, atol=0)
    wire.close()


@every_kind
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only="np2")
def test_where_the_numbers_lie_does_not_matter(comm: MPI.Intracomm, kind: str) -> None:
    values = numbers("g", comm.rank)
    turned = values.clone().contiguous(memory_format=torch.channels_last)
    cut = torch.zeros(3, 5, 2, 4)[..., ::2].copy_(values)
    assert not turned.is_contiguous() and not cut.is_contiguous()
    plain, wire = one(method_of(kind), Wire(comm), values.clone()), Wire(comm)
    assert torch.equal(one(method_of(kind), wire, turned), plain)
    assert torch.equal(one(method_of(kind), wire, cut), plain)
    assert torch.allclose(one(method_of(kind), wire, values.double()), plain.double(), rtol=1e-5, atol=1e-7)


@every_kind
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only="np2")
def test_nothing_gives_nothing_and_is_no_trap(comm: MPI.Intracomm, kind: str) -> None:
    method, wire = method_of(kind), Wire(comm)
    method.reduce([], wire)
    method.reduce([Piece("none", torch.zeros(0, 4), True), Piece("bias", torch.zeros(0), False)], wire)
    for _ in range(2):
        assert (one(method, wire, torch.zeros(20, 30)) == (1 if kind == "signsgd" else 0)).all()
    # Behind which columns begun with are zeros, say, and would be for ever.
    gradient = torch.zeros(20, 30)
    gradient[5:15, 5:15] = 1
    assert one(method, wire, gradient)[5:15, 5:15].sum() > 5


@every_kind
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only="np2")
def test_a_state_goes_on_to_the_bit(comm: MPI.Intracomm, kind: str) -> None:
    """Also one from before the first step."""
    straight, resumed, wire, other = method_of(kind), method_of(kind), Wire(comm), Wire(comm)
    for step in range(4):
        if step in (0, 2):
            resumed = method_of(kind)
            resumed.load_state_dict(straight.state_dict())
        expected = reduced(straight, wire, step=step)
        assert all(torch.equal(each, expected[key]) for key, each in reduced(resumed, other, step=step).items())


@pytest.mark.parametrize("kind", ["fp16", "bf16"])
@pytest.mark.thorough(but="fp16")
@pytest.mark.exhaustive(only="np2")
def test_each_number_is_rounded_once_on_its_rank_and_once_as_the_sum(comm: MPI.Intracomm, kind: str) -> None:
    dtype = torch.float16 if kind == "fp16" else torch.bfloat16
    every = torch.randn(comm.size, 40, 30, generator=torch.Generator().manual_seed(0))
    got = one(make(kind), Wire(comm), every[comm.rank].clone())
    # A power of two changes no digit, as long as nothing is near the small end of the range: noise is not.
    expected = every.to(dtype).float().sum(0).to(dtype).float()
    exact_ties = comm.size < 3  # of more ranks the order of adding may decide the last bit
    assert torch.equal(got, expected) if exact_ties else torch.allclose(got, expected, rtol=torch.finfo(dtype).eps)
    assert not torch.equal(got, every.sum(0))
    # No range is too small or too large, also beside another one.
    for largest in (1e-30, 1e-12, 65504.0, 1e30):
        tensors = torch.linspace(0.01, 1, 50) * largest, torch.linspace(1, 2, 50)
        pieces = [Piece(str(number), each * (comm.rank + 1), False) for number, each in enumerate(tensors)]
        make(kind).reduce(pieces, Wire(comm))
        for piece, each in zip(pieces, tensors, strict=True):
            exact = each * comm.size * (comm.size + 1) / 2
            assert torch.allclose(piece.values, exact, rtol=2 * torch.finfo(dtype).eps, atol=0)


@every_fed
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(only="np2")
def test_what_was_sent_and_what_waits_is_what_was_given(comm: MPI.Intracomm, kind: str) -> None:
    """In whatever buckets it travels."""
    method, wire = method_of(kind), Wire(comm)
    sent = {key: torch.zeros(shape, dtype=torch.float64) for key, shape in SHAPES.items()}
    for step in range(9):
        keys, cut = [*SHAPES][:: 1 if step < 6 else -1], 3 if step < 3 else 5
        for bucket in (keys[:cut], keys[cut:]):
            for key, result in reduced(method, wire, bucket, step).items():
                sent[key] += result
    for key in SHAPES:
        given = sum(total(key, comm.size, step) for step in range(9))
        waits = waiting(method, comm, key)
        # Each step rounds numbers of the residual's size some times, to float32.
        size = float(given.abs().amax() + waits.abs().amax()) * comm.size if waits.numel() else 0
        assert ((sent[key] + waits - given).abs() <= 100 * 2.0**-24 * size).all()
    assert waiting(method, comm, "a").any()


@pytest.mark.ranks(2)
@every_fed
@pytest.mark.thorough(but="dgc")
def test_a_gradient_that_stays_gets_through(comm: MPI.Intracomm, kind: str) -> None:
    # What is kept of it is bounded, so the mean of what is sent comes to the gradient in the end.
    method, wire = method_of(kind), Wire(comm)
    exact, sent, errors = total("a", comm.size), torch.zeros(SHAPES["a"]), []
    for step in range(1, 61):
        sent += reduced(method, wire, ["a"])["a"]
        if step in (1, 15, 60):
            errors.append(float((sent / step - exact).norm() / exact.norm()))
    assert errors[0] < 1  # nearer than zeros
    assert errors[1] < errors[0] and errors[2] < errors[1] / 1.7


N, M = 512, 60
BLOCKS = N * M // 512
CLAIMED: dict[str, tuple[dict[str, Any], int]] = {
    "dgc": ({"density": 0.001, "warmup_epochs": 0}, payload_bytes([31], torch.float16)),
    "topk": ({"density": 0.001}, payload_bytes([31], torch.float32)),
    "randomk": ({"density": 0.001}, 31 * 4),
    "onebit": ({}, N * M // 8 + BLOCKS * 8),
    "qsgd": ({}, N * M + BLOCKS * 4),
    "qsgd of 4 bits": ({"bits": 4}, N * M // 2 + BLOCKS * 4),
    "terngrad": ({}, N * M),
    "signsgd": ({}, N * M // 8),
    "signsgd with feedback": ({"feedback": True}, N * M // 8 + BLOCKS * 4),
    "powersgd": ({"rank": 2}, 4 * 2 * (N + M)),
    "fp16": ({}, 2 * N * M),
    "bf16": ({}, 2 * N * M),
}
"""What one of two ranks sends of a matrix; plainly it would be 4 N M."""


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", CLAIMED)
@pytest.mark.thorough(but="dgc")
def test_as_many_bytes_are_sent_as_are_claimed(comm: MPI.Intracomm, kind: str) -> None:
    options, claimed = CLAIMED[kind]
    method = method_of(kind, options)
    with on_nodes(comm, "1+1") as among:
        wire = Wire(among)
        for step in range(3):
            values = torch.zeros(N, M) if step == 2 else torch.randn(N, M)
            before = hpcdl.sent_bytes()
            one(method, wire, values)
            sent = hpcdl.sent_bytes() - before
            assert claimed <= sent <= claimed + (32 if kind == "randomk" and not step else 4)  # a scale, an agreement
        assert wire.seconds > 0
        wire.close()


@pytest.mark.ranks(2)
@every_kind
@pytest.mark.thorough(but="dgc")
@pytest.mark.exhaustive(but=["dgc", "dgc with momentum", "bf16"])
def test_a_network_learns_by_it(comm: MPI.Intracomm, kind: str) -> None:
    model, x, losses = network().float(), data(0, comm.rank).float(), []
    ddp = DistributedDataParallel(model, comm, overlap=False, **SMALL)
    compression = Compression(ddp, method_of(kind))
    optimizer = light(torch.optim.SGD)(ddp.parameters(), lr=0.03 if kind == "signsgd" else 0.1)
    for _ in range(15):
        optimizer.zero_grad()
        losses.append(loss_of(ddp, x))
        losses[-1].backward()
        optimizer.step()
    first, last = (float(hpcdl.allreduce(each.detach(), comm)) for each in (losses[0], losses[-1]))
    assert same(comm, *model.parameters())
    assert last < first / 2
    assert compression.told().steps == 15
    assert (compression.residual_norm() > 0) == (kind in (*FED, "dgc with momentum"))
