"""TopK, RandomK and DGC: few elements travel, and where that does not pay all do."""

from itertools import product
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor  # noqa: E402

from hpcdl.compress import DGC, Piece, RandomK, TopK, Wire, sparse  # noqa: E402
from hpcdl.compress.dgc import merge  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)

TYPES = pytest.mark.parametrize("value_dtype", [torch.float32, torch.float16], ids=["float32", "float16"])


def normal(shape: tuple[int, ...], step: int, rank: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(1000 * step + rank))


def kept(method: Any) -> Tensor:
    waiting: Tensor = method.unsent.kept.get("x", torch.zeros(()))
    return waiting.clone()


@pytest.mark.exhaustive(only="np2")
def test_some_of_anything_is_sent_and_no_more_than_the_density_says() -> None:
    assert [
        sparse.selected_count(density, n) for density, n in ((1e-8, 9), (0.07, 100), (0.071, 100), (1, 5), (0.1, 0))
    ] == [*(1, 7, 8, 5, 0)]


@TYPES
@pytest.mark.thorough(but="float32")
@pytest.mark.exhaustive(only="np2")
def test_the_largest_travel(comm: MPI.Intracomm, value_dtype: Any) -> None:
    method, wire = TopK(0.1, value_dtype), Wire(comm)
    for step in range(3):
        piece = Piece("x", normal((7, 9), step, comm.rank), True)
        known = (piece.values + kept(method)).view(-1)
        method.reduce([piece], wire)
        largest, left = known.abs().topk(7).indices, kept(method).view(-1)
        rounding = torch.finfo(value_dtype).eps / 2 if value_dtype is torch.float16 else 0.0
        assert (left[largest].abs() <= known[largest].abs() * rounding).all()
        others = torch.ones(left.shape, dtype=torch.bool).index_fill_(0, largest, False)
        assert torch.equal(left[others], known[others])


@TYPES
@pytest.mark.thorough(but="float32")
@pytest.mark.exhaustive(only="np2")
def test_what_rounding_loses_is_kept_at_any_size(comm: MPI.Intracomm, value_dtype: Any) -> None:
    # Of a double float32's value is sent, and the remainder has no more than the other bits: nothing rounds.
    for size, dtype in product((1e-30, 1e-9, 1.0, 1e9, 3e38), (torch.float32, torch.float64)):
        method, x = TopK(0.1, value_dtype), torch.linspace(0.1, 1, 100, dtype=dtype).view(10, 10) * size
        piece = Piece("x", x.clone(), True)
        method.reduce([piece], Wire(MPI.COMM_SELF))
        assert torch.equal(piece.values + kept(method), x) and kept(method).dtype is dtype
        assert int(piece.values.count_nonzero()) == 10
        assert torch.allclose(piece.values[-1], x[-1], rtol=torch.finfo(value_dtype).eps / 2, atol=0)


@pytest.mark.exhaustive(only="np2")
def test_a_rank_with_nothing_to_send_is_no_hindrance(comm: MPI.Intracomm) -> None:
    x = torch.zeros(200, 200)
    if comm.rank:
        x[3, 4] = 5.0
    piece = Piece("x", x, True)
    TopK(0.001).reduce([piece], Wire(comm))
    assert piece.values[3, 4] == 5 * (comm.size - 1) and piece.values.count_nonzero() == 1


@pytest.mark.exhaustive(only="np2")
def test_where_a_ring_is_cheaper_all_is_sent_which_is_said_once(comm: MPI.Intracomm, monkeypatch: Any) -> None:
    told: list[str] = []
    monkeypatch.setattr(sparse.logger, "info", told.append)
    method, wire = TopK(1 / comm.size + 0.1), Wire(comm)
    for step in range(2):
        for shape in [(9, 11), (4, 3, 2, 5)]:
            every = [normal(shape, step, rank).round() for rank in range(comm.size)]
            order = torch.channels_last if len(shape) == 4 else torch.contiguous_format
            piece = Piece("x", every[comm.rank].clone(memory_format=order), True)
            method.reduce([piece], wire)
            assert torch.equal(piece.values, sum(every))
    assert len(told) == (comm.rank == 0) and all("so everything is sent" in each for each in told)
    assert not method.unsent.kept


@pytest.mark.exhaustive(only="np2")
def test_a_module_may_be_converted_in_between(comm: MPI.Intracomm) -> None:
    for method in TopK(0.1), RandomK(0.1):
        came, whole, wire = torch.zeros(10, 10), torch.zeros(10, 10), Wire(comm)
        for step, dtype in enumerate((torch.float32, torch.float64, torch.float64, torch.float32)):
            piece = Piece("x", (normal((10, 10), step, comm.rank) * 9).round().to(dtype), True)
            whole += sum(comm.allgather(piece.values.float()))
            method.reduce([piece], wire)
            assert piece.values.dtype is dtype
            came += piece.values.float()
        assert torch.equal(came + sum(comm.allgather(kept(method).float())), whole)


@pytest.mark.parametrize("differs", ["seed", "state"])
@pytest.mark.thorough(but="seed")
@pytest.mark.exhaustive(only="np2")
def test_ranks_that_would_draw_differently_are_told_so(comm: MPI.Intracomm, differs: str) -> None:
    odd = comm.rank == comm.size - 1
    method = RandomK(0.1, seed=4 + (differs == "seed" and odd))
    if differs == "state" and odd:
        method.load_state_dict({"unsent": {}, "calls": 7})
    with pytest.raises(ValueError, match=r"seeds are 4 to 5.*0 to 0" if differs == "seed" else r"4 to 4.*0 to 7"):
        method.reduce([Piece("x", torch.ones(4, 4), True)], Wire(comm))


SHAPES = [(9, 11), (5,), (), (0, 3), (1, 1), (4, 3, 2)]


def integers(shape: tuple[int, ...], step: int, rank: int) -> Tensor:
    """They add up without rounding, and float16 holds their sums over some steps."""
    random = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randint(-20, 21, shape, generator=random).float() * 16


def given(step: int, rank: int) -> list[Piece]:
    tensors = [integers(shape, step + 50 * number, rank) for number, shape in enumerate(SHAPES)]
    return [Piece(f"p{number}", values, values.ndim > 1) for number, values in enumerate(tensors)]


def dgc(density: float = 0.1, **options: Any) -> DGC:
    return DGC(density, **{"warmup_epochs": 0, "momentum": 0.5, **options})


@pytest.mark.ranks(3)
@pytest.mark.parametrize(("masking", "nesterov"), [(True, False), (True, True), (False, False), (False, True)])
@pytest.mark.thorough
def test_velocity_is_what_is_sent_and_masked_where_it_was(comm: MPI.Intracomm, masking: bool, nesterov: bool) -> None:
    """Algorithm 7 on paper, element by element; without masking, what was sent and V are the sum of all U."""
    method, wire = dgc(masking=masking, nesterov=nesterov, value_dtype=torch.float32), Wire(comm)
    u, v, came, moved = ([torch.zeros(shape) for shape in SHAPES] for _ in range(4))
    for step in range(5):
        gradients, pieces = given(step, comm.rank), given(step, comm.rank)
        method.reduce(pieces, wire)
        for number, (gradient, piece) in enumerate(zip(gradients, pieces, strict=True)):
            u[number] = u[number] * 0.5 + gradient.values
            grown = gradient.values + u[number] * 0.5 if nesterov else u[number]
            moved[number] += sum(comm.allgather(grown))
            v[number] = v[number] + grown
            left = method.unsent.kept.get(piece.key, torch.zeros_like(piece.values)).clone()
            gone = left != v[number]
            assert not left[gone].any()  # whole elements go
            n = left.numel()
            assert int(gone.sum()) <= (sparse.selected_count(0.1, n) if piece.is_matrix else n)
            assert torch.equal(sum(comm.allgather(v[number] - left)), piece.values)
            if masking and piece.is_matrix and n:
                # What is 0 may have been sent too.
                u[number][gone] = 0
                unlike = method.velocity.kept[piece.key] != u[number]
                assert (v[number][unlike] == 0).all()
                u[number] = method.velocity.kept[piece.key].clone()
            assert torch.equal(method.velocity.kept.get(piece.key, u[number]), u[number])
            v[number] = left
            came[number] += piece.values
            if not masking:
                assert torch.equal(came[number] + sum(comm.allgather(v[number])), moved[number])


@pytest.mark.ranks(2)
def test_fewer_ranks_take_over_what_the_lost_ones_remember(comm: MPI.Intracomm) -> None:
    """With all sent in the end, as if nobody had been lost; gradients have 1/N inside, whatever N was."""
    method, alone, wire, one = dgc(masking=False), dgc(1.0), Wire(comm), Wire(MPI.COMM_SELF)
    came, whole = torch.zeros(SHAPES[0]), torch.zeros(SHAPES[0])
    for step in range(3):
        piece = given(step, comm.rank)[0]
        total = Piece("p0", sum(comm.allgather(piece.values)), True)
        method.density = 0.1 if step else 1.0
        method.reduce([piece], wire)
        alone.reduce([total], one)
        came += piece.values
        whole += total.values
    survivor = dgc(1.0)
    survivor.load_state_dict(merge(comm.allgather(method.state_dict())))
    for step in range(3, 5):
        piece, total = (Piece("p0", integers(SHAPES[0], step, 0), True) for _ in range(2))
        survivor.reduce([piece], one)
        alone.reduce([total], one)
        came += piece.values
        whole += total.values
        assert torch.equal(piece.values, total.values) == (step > 3)
    assert torch.equal(came, whole)
