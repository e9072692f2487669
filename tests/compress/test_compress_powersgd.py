"""PowerSGD: near the best that so few columns can do, the same columns on all ranks."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor  # noqa: E402

from hpcdl.compress import Piece, PowerSGD, Wire  # noqa: E402

pytestmark = pytest.mark.ranks(3)

TOLERANCE = 1e-5
"""Of the norms: float32 has 7 digits, and a product of some dozen columns loses one or two."""


def random(rank: int, *shape: int, seed: int = 0) -> Tensor:
    """That rank's, the same whoever asks."""
    drawn: Tensor = torch.randn(*shape, generator=torch.Generator().manual_seed(100 * seed + rank))
    return drawn


def total(comm: MPI.Comm, make: Callable[[int], Tensor]) -> Tensor:
    """The exact sum over the ranks, to the digits of float32."""
    return torch.stack([make(rank).double() for rank in range(comm.size)]).sum(0).float()


def reduce(method: PowerSGD, wire: Wire, **gradients: Tensor) -> dict[str, Tensor]:
    pieces = [Piece(key, each.clone(), each.ndim > 1) for key, each in gradients.items()]
    method.reduce(pieces, wire)
    return {piece.key: piece.values for piece in pieces}


def apart(x: Tensor, y: Tensor) -> float:
    """As a share of y."""
    return float((x.double() - y.double()).norm() / y.double().norm())


def test_the_error_on_a_fixed_matrix_nears_the_best_of_that_rank(comm: MPI.Intracomm) -> None:
    exact = total(comm, lambda rank: random(rank, 40, 60))
    u, s, v = torch.linalg.svd(exact, full_matrices=False)
    for rank in (1, 4):
        best = apart((u[:, :rank] * s[:rank]) @ v[:rank], exact)
        method, wire, errors = PowerSGD(rank=rank), Wire(comm), []
        for _ in range(20):
            errors.append(apart(reduce(method, wire, a=random(comm.rank, 40, 60))["a"], exact))
            method.error.kept.clear()  # else it would not be the same matrix
        # Noise has no gap between its singular values, which is the worst case: the first step is some 2 to 20 % off.
        assert best <= errors[-1] < 1.005 * best
        assert errors[-1] < errors[0] and errors[0] > 1.01 * best


def test_a_matrix_of_that_rank_is_sent_whole_whatever_its_size(comm: MPI.Intracomm) -> None:
    right = random(99, 3, 50)
    for factor in (1.0, 1e-30, 1e30):
        exact, method, wire = total(comm, lambda rank: random(rank, 30, 3) @ right), PowerSGD(rank=3), Wire(comm)
        for _ in range(3):
            sent = reduce(method, wire, a=random(comm.rank, 30, 3) @ right * factor)["a"]
            assert apart(sent.double() / factor, exact) < TOLERANCE


def test_vectors_and_what_would_not_be_shorter_go_as_they_are(comm: MPI.Intracomm) -> None:
    method, wire = PowerSGD(rank=3), Wire(comm)
    shapes = {"bias": (50,), "small": (6, 6), "thin": (2, 500), "one": (1, 1), "row": (1, 9)}
    numbers = {key: torch.arange(torch.Size(shape).numel()).float().view(shape) for key, shape in shapes.items()}
    exchanged = reduce(method, wire, **{key: each * (comm.rank + 1) for key, each in numbers.items()})
    for key, each in numbers.items():
        assert torch.equal(exchanged[key], each * (comm.size * (comm.size + 1) // 2))
    assert not method.error.kept  # 3 * (6 + 6) is not below 6 * 6
    reduce(method, wire, a=torch.ones(7, 6))  # and 3 * (7 + 6) is below 7 * 6
    assert list(method.error.kept) == ["a"]


def test_another_rank_goes_on_with_columns_drawn_anew(comm: MPI.Intracomm) -> None:
    method, other, wire = PowerSGD(rank=2), PowerSGD(rank=3), Wire(comm)
    reduce(method, wire, a=random(comm.rank, 20, 30))
    other.load_state_dict(method.state_dict())
    assert torch.linalg.matrix_rank(reduce(other, wire, a=random(comm.rank, 20, 30))["a"], rtol=1e-4) == 3


def test_the_seed_is_what_a_training_begins_with(comm: MPI.Intracomm) -> None:
    first = [reduce(PowerSGD(1, seed=seed), Wire(comm), a=random(comm.rank, 9, 9))["a"] for seed in (0, 0, 1)]
    assert torch.equal(first[0], first[1]) and not torch.equal(first[0], first[2])
    # Parameters of one shape begin with other columns.
    both = reduce(PowerSGD(1), Wire(comm), a=random(comm.rank, 9, 9), b=random(comm.rank, 9, 9))
    assert not torch.equal(both["a"], both["b"])


def test_the_bits_are_those_of_all_ranks_whatever_threads_and_addresses_they_have(comm: MPI.Intracomm) -> None:
    method, wire, before = PowerSGD(rank=4), Wire(comm), torch.get_num_threads()
    torch.set_num_threads(1 + comm.rank)
    try:
        for step in range(2):
            flat = torch.empty(700 * 300 + 16)
            view = flat[comm.rank : comm.rank + 700 * 300].view(700, 300).copy_(random(comm.rank, 700, 300, seed=step))
            method.reduce([Piece("a", view, True)], wire)
            mine = view.numpy().tobytes() + method.right.kept["a"].numpy().tobytes()
            assert len(set(comm.allgather(mine))) == 1
    finally:
        torch.set_num_threads(before)
