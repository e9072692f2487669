"""Quantised gradients: exact where bits suffice, unbiased or remembered elsewhere, and nobody's rest is forgotten."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
from mpi4py import MPI

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor  # noqa: E402

from hpcdl.compress import QSGD, Method, OneBit, Piece, SignSGD, TernGrad, Wire  # noqa: E402

pytestmark = pytest.mark.ranks(3)

KINDS: dict[str, Callable[[], Method]] = {
    "onebit": lambda: OneBit(column=16),
    "signs": lambda: SignSGD(feedback=True, block=16),
}
every_fed = pytest.mark.parametrize("kind", KINDS)


def numbers(rank: int, step: int = 0, shape: tuple[int, ...] = (33, 31)) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(100 * step + rank))


def one(method: Method, comm: MPI.Intracomm | Wire, values: Tensor, key: str = "w") -> Tensor:
    """A single matrix, reduced."""
    method.reduce([Piece(key, values, True)], comm if isinstance(comm, Wire) else Wire(comm))
    return values


# ---- what is kept ----------------------------------------------------------------------------------------------------


@every_fed
@pytest.mark.thorough(but="onebit")
def test_what_travels_together_does_not_matter(comm: MPI.Intracomm, kind: str) -> None:
    shapes = {"a": (33, 31), "b": (0, 3), "c": (7, 5), "d": (2, 1)}
    pieces = [Piece(key, numbers(comm.rank, shape=shape), True) for key, shape in shapes.items()]
    KINDS[kind]().reduce(pieces, Wire(comm))
    for piece in pieces:
        alone = numbers(comm.rank, shape=shapes[piece.key])
        assert torch.equal(one(KINDS[kind](), comm, alone, piece.key), piece.values)


@every_fed
@pytest.mark.thorough(but="onebit")
def test_what_a_lost_rank_has_kept_is_sent_by_the_others(comm: MPI.Intracomm, kind: str) -> None:
    """The parts of which ranks make the sums are others then."""
    method, wire = KINDS[kind](), Wire(comm)
    sent, given = torch.zeros(33, 31, dtype=torch.float64), torch.zeros(33, 31, dtype=torch.float64)

    def step_on(among: MPI.Intracomm, wire: Wire, steps: range) -> None:
        for step in steps:
            sent.add_(one(method, wire, numbers(among.rank, step)))
            given.add_(sum(numbers(rank, step).double() for rank in range(among.size)))
        own, summed = (memory.kept["w"] for _, memory in method.memories())
        # How many keep something of each element's sum: of more than one, somebody's would never be sent.
        assert hpcdl.allreduce((summed != 0).to(torch.int32), among).max() == 1
        kept = hpcdl.allreduce(own.double() + summed, among)
        size = float(given.abs().amax() + kept.abs().amax()) * comm.size
        assert (sent + kept - given).abs().max() <= 100 * 2.0**-24 * size

    step_on(comm, wire, range(4))
    lost, states = comm.size - 1, comm.gather(method.state_dict())
    if states is not None:
        for name in ("own", "summed"):
            states[0][name]["w"] = states[0][name]["w"] + states[lost][name]["w"]
        method.load_state_dict(states[0])
    fewer = comm.Split(int(comm.rank == lost), comm.rank)
    if comm.rank != lost:
        step_on(fewer, Wire(fewer), range(4, 8))
    fewer.Free()


@every_fed
@pytest.mark.thorough(but="onebit")
def test_numbers_too_large_to_add_do_not_stay(comm: MPI.Intracomm, kind: str) -> None:
    method = KINDS[kind]()
    one(method, comm, torch.full((6, 6), 3e38))
    assert all(each.isfinite().all() for each in method.residuals())
    assert one(method, comm, torch.ones(6, 6)).isfinite().all()


# ---- what is exact ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rows", [1, 5, 64])
@pytest.mark.thorough(but="1")
def test_columns_of_two_values_travel_exactly(comm: MPI.Intracomm, rows: int) -> None:
    # Whatever part of a block is filled: a gap has no part in the means.
    signs, method = torch.arange(rows * 13) % 3 == 1, OneBit(column=16)
    for _ in range(2):
        every = [torch.where(signs, 3.0 * rank + 1, -rank - 2.0).view(rows, 13) for rank in range(comm.size)]
        assert torch.equal(one(method, comm, every[comm.rank].clone()), sum(every))
    assert not any(each.any() for each in method.residuals())


def test_numbers_of_one_magnitude_travel_exactly_as_scaled_signs(comm: MPI.Intracomm) -> None:
    signs, method = torch.where(torch.arange(65) % 3 == 1, 1.0, -1.0).view(5, 13), KINDS["signs"]()
    assert torch.equal(one(method, comm, signs * (comm.rank + 1)), signs * sum(range(1, comm.size + 1)))
    assert not any(each.any() for each in method.residuals())


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(only="np2")
def test_signs_are_voted_for(comm: MPI.Intracomm) -> None:
    every = [(torch.arange(77) * (2 * rank + 3) % 5 - 2.0).view(7, 11) for rank in range(comm.size)]
    votes = sum(torch.where(each >= 0, 1, -1) for each in every)
    assert (votes == 0).any() == (comm.size == 2)
    assert torch.equal(one(SignSGD(), comm, every[comm.rank]), torch.where(votes >= 0, 1.0, -1.0))


def test_a_number_alone_in_its_bucket_is_not_rounded(comm: MPI.Intracomm) -> None:
    values = torch.zeros(40, 8)
    values[::5, 3], values[::10, 3] = 127.0, -127.0
    exact = values * sum(range(1, comm.size + 1))
    assert torch.equal(one(QSGD(bucket=40), comm, values * (comm.rank + 1)), exact)


def test_ternary_sums_are_integers_times_the_largest_of_all(comm: MPI.Intracomm) -> None:
    pieces = [Piece("w", torch.ones(60, 6) * (comm.rank + 1), True), Piece("v", torch.zeros(3, 3), True)]
    pieces[0].values[0, 0] = 64.0 if comm.rank == comm.size - 1 else 0
    TernGrad(clip=None).reduce(pieces, Wire(comm))
    counts = pieces[0].values / 64
    assert torch.equal(counts, counts.round())
    assert counts.min() >= 0 and counts.max() <= comm.size and counts[0, 0] == 1
    assert 0 < counts.sum() < 360 * comm.size / 4
    assert not pieces[1].values.any()


def test_the_clip_makes_the_scale_smaller_and_cuts_no_single_number(comm: MPI.Intracomm) -> None:
    values = torch.ones(100, 10)
    values[0, 0] = 1000.0
    most = 2.5 * math.sqrt((999 + 1e6) / 1000)
    result = one(TernGrad(), comm, values)
    assert result[0, 0] == pytest.approx(comm.size * most)
    assert float(result.max()) <= comm.size * most * 1.00001
    assert one(TernGrad(), comm, torch.full((1, 1), -3.0)) == comm.size * -3


# ---- what is right in the mean ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make",
    [lambda: QSGD(bucket=35), lambda: QSGD(bits=2, bucket=7), lambda: TernGrad(clip=None)],
    ids=["8 bits", "2 bits", "ternary"],
)
@pytest.mark.thorough(but="8 bits")
def test_the_mean_of_many_is_the_exact_sum(comm: MPI.Intracomm, make: Callable[[], Method]) -> None:
    # 2,000 equal rows of whole buckets: as many draws.
    rows = [numbers(rank, shape=(1, 35)).repeat(2000, 1) for rank in range(comm.size)]
    drawn = one(make(), comm, rows[comm.rank].clone()).double()
    exact = sum(each[0].double() for each in rows)
    assert ((drawn.mean(0) - exact).abs() <= 5 * drawn.std(0) / math.sqrt(2000) + 1e-6).all()
    assert len(drawn.unique(dim=0)) > 1000


@pytest.mark.parametrize("make", [QSGD, TernGrad])
@pytest.mark.thorough(but="QSGD")
def test_ranks_do_not_round_alike(comm: MPI.Intracomm, make: Callable[[], Method]) -> None:
    # With the same noise on all of them the errors of equal numbers would add up, and not partly cancel.
    method = make()
    one(method, comm, torch.ones(6, 6))
    states = comm.allgather(method.state_dict()["noise"]["state"].numpy().tobytes())
    assert len(set(states)) == comm.size
