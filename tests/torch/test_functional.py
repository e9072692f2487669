"""The collectives that gradients flow through."""

from functools import partial

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError, UnsupportedArrayError

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch import functional  # noqa: E402
from hpcdl.torch.functional import all_reduce  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.mark.parametrize(("op", "f"), [("sum", 1), ("mean", 1 / 2)])
@pytest.mark.thorough(but="sum-1")
def test_the_gradient_is_the_all_reduce_of_the_gradients_and_has_one_itself(
    comm: MPI.Intracomm, op: str, f: float
) -> None:
    # With y the all-reduced x, the ranks' losses (r + 1) y**3 have the gradient f 3 S y**2 and the second f f 6 S p y,
    # where S = 3 is the sum of the r + 1, f the op's factor and p = 2 the number of ranks that ask for the second.
    mine = torch.tensor([2.0, -1.0], dtype=torch.float64) * (comm.rank + 1)
    x = mine.clone().requires_grad_()
    y = all_reduce(x, comm, op=op)
    assert y.tolist() == [f * 3 * 2, f * 3 * -1] and torch.equal(x, mine)  # it is a new tensor
    (first,) = torch.autograd.grad(((comm.rank + 1) * y**3).sum(), x, create_graph=True)
    torch.testing.assert_close(first, f * 9 * y**2, rtol=1e-10, atol=0)
    (second,) = torch.autograd.grad(first.sum(), x)
    torch.testing.assert_close(second, f * f * 36 * y, rtol=1e-10, atol=0)


def test_layouts_do_not_matter(comm: MPI.Intracomm) -> None:
    x = torch.ones(4, 3, requires_grad=True)
    all_reduce(x, comm).sum().backward()  # whose gradient is one element in memory
    assert (x.grad == 2).all()
    values = torch.arange(24.0).reshape(4, 3, 2)
    for x in (values.transpose(1, 2), values[:, ::2], values[:1].expand(5, 3, 2), values[0, 0, 0], values[:0]):
        assert torch.equal(all_reduce(x, comm), 2 * x)
    x = values.contiguous() if comm.rank == 0 else values.permute(2, 1, 0).contiguous().permute(2, 1, 0)
    assert torch.equal(all_reduce(x, comm), 2 * values)
    z = torch.tensor([1 + 2j, 3j]).conj()
    assert torch.equal(all_reduce(z, comm), 2 * z)


def test_what_one_rank_must_refuse_all_refuse(comm: MPI.Intracomm) -> None:
    x = torch.ones(3, requires_grad=True)
    for odd, op, error, words in (
        (x, "max", ValueError, "op must be one of sum, mean"),
        (np.ones(3), "sum", UnsupportedArrayError, "x must be a torch tensor, got ndarray"),
        (x.detach().to_sparse(), "sum", UnsupportedArrayError, "to_dense"),
        (x, "mean", MismatchError, "do not call the same collective"),
    ):
        with pytest.raises(error, match=words):
            all_reduce(odd if comm.rank == 1 else x, comm, op=op if comm.rank == 1 else "sum")
    assert (all_reduce(x, comm) == 2).all()


def counts_of(rank, size):
    return [(rank + 2 * peer) % 3 for peer in range(size)]


def cases(size):
    """By name: a rank's rows, our call, and the same in plain torch on all ranks' tensors."""
    return {
        "all_gather": (lambda r: 2, functional.all_gather, lambda xs, r: torch.cat(xs)),
        "unequal all_gather": (lambda r: 2 * r, functional.all_gather, lambda xs, r: torch.cat(xs)),
        "reduce_scatter": (lambda r: 2 * size, functional.reduce_scatter, lambda xs, r: sum(xs).tensor_split(size)[r]),
        "unequal mean": (
            lambda r: size + 1,
            partial(functional.reduce_scatter, op="mean"),
            lambda xs, r: (sum(xs) / size).tensor_split(size)[r],
        ),
        "all_to_all": (lambda r: size, functional.all_to_all, lambda xs, r: torch.stack([x[r] for x in xs])),
        "unequal all_to_all": (
            lambda r: sum(counts_of(r, size)),
            lambda x, comm: functional.all_to_all(x, comm, counts=counts_of(comm.rank, size)),
            lambda xs, r: torch.cat([x.split(counts_of(s, size))[r] for s, x in enumerate(xs)]),
        ),
        "gather": (lambda r: 2, partial(functional.gather, root=1), lambda xs, r: torch.cat(xs)[: 99 * (r == 1)]),
        "scatter": (
            lambda r: size,
            partial(functional.scatter, root=1),
            lambda xs, r: (xs[1] + 0 * sum(xs))[r : r + 1],
        ),
    }


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("name", cases(2))
@pytest.mark.thorough(but="all_gather")
@pytest.mark.exhaustive(only="np2")
def test_results_and_two_derivatives_are_those_of_one_process(comm, name):
    rows, ours, plain = cases(comm.size)[name]
    dice = torch.Generator().manual_seed(0)
    xs = [torch.randn(rows(r), 3, dtype=torch.float64, generator=dice).requires_grad_() for r in range(comm.size)]

    def derivatives(inputs, results):
        loss = sum(((rank + 1) * y**3).sum() for rank, y in results.items())
        first = torch.autograd.grad(loss, inputs, create_graph=True)
        return first, torch.autograd.grad(sum((each**2).sum() for each in first), inputs)

    results, mine = {r: plain(xs, r) for r in range(comm.size)}, ours(xs[comm.rank], comm).mul_(1)
    torch.testing.assert_close(mine, results[comm.rank])
    for found, right in zip(derivatives([xs[comm.rank]], {comm.rank: mine}), derivatives(xs, results), strict=True):
        torch.testing.assert_close(found[0], right[comm.rank])
