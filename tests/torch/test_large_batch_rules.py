"""The remarks of Goyal et al. 2017 (arXiv 1706.02677, sections 3 and 5.1), where large batches quietly go wrong."""

from collections.abc import Callable, Iterable

import numpy as np
import pytest
from numpy.typing import NDArray

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402

from hpcdl.data import part, shares  # noqa: E402

# Powers of two and small integers: every sum and product here is exact, unless a test says otherwise.
START = 8.0
GRADIENTS = (4.0, 2.0, 8.0, 1.0, -4.0, 2.0)
RATES = (0.5, 0.5, 0.125, 0.125, 0.25, 0.25)  # falls, and rises
MOMENTUM = 0.5


def torchs_sgd(rates: Iterable[float], *, weight_decay: float = 0.0, k: float = 1.0) -> list[float]:
    """Where torch.optim.SGD takes a weight whose loss is k times a sum over GRADIENTS, at each step's rate."""
    weight = nn.Parameter(torch.tensor(START, dtype=torch.float64))
    optimizer = torch.optim.SGD([weight], lr=0.0, momentum=MOMENTUM, weight_decay=weight_decay)
    path = []
    for rate, gradient in zip(rates, GRADIENTS, strict=True):
        optimizer.param_groups[0]["lr"] = rate
        optimizer.zero_grad()
        (k * gradient * weight).backward()
        optimizer.step()
        path.append(weight.item())
    return path


@pytest.mark.thorough
def test_r1_a_loss_times_k_is_a_rate_times_k_only_without_weight_decay() -> None:
    for weight_decay in (0.0, 0.25):
        of_rate = torchs_sgd([4 * rate for rate in RATES], weight_decay=weight_decay)
        of_loss = torchs_sgd(RATES, weight_decay=weight_decay, k=4)
        assert (of_loss == of_rate) == (weight_decay == 0)


def test_r2_the_form_with_the_rate_inside_is_torchs_only_with_the_correction() -> None:
    """v = m v + lr g, w -= v: there old steps keep their rates. torch's buffer holds gradients alone."""
    for corrected in (True, False):
        weight, velocity, before = START, 0.0, RATES[0]
        path = []
        for rate, gradient in zip(RATES, GRADIENTS, strict=True):
            velocity = (MOMENTUM * rate / before if corrected else MOMENTUM) * velocity + rate * gradient
            weight, before = weight - velocity, rate
            path.append(weight)
        assert (path == torchs_sgd(RATES)) == corrected


SAMPLES = 16
INPUTS = torch.arange(SAMPLES * 3, dtype=torch.float64).reshape(SAMPLES, 3) % 7 - 3
TARGETS = torch.arange(SAMPLES, dtype=torch.float64) % 5


def gradient(mine: NDArray[np.int64], divide: Callable[[Tensor], Tensor]) -> Tensor:
    """One rank's, of the squared errors that a small linear model makes on its samples."""
    weights = torch.tensor([1.0, -2.0, 1.0], dtype=torch.float64, requires_grad=True)
    divide((INPUTS[mine] @ weights - TARGETS[mine]).square()).backward()
    return weights.grad


@pytest.mark.parametrize(("size", "passes"), [(2, 3), (3, 1), (7, 3)])
@pytest.mark.thorough(but="2-3")
def test_r3_sums_over_the_global_batch_are_the_gradient_of_one_process(size: int, passes: int) -> None:
    """A mean of means weighs the samples of short shares too much."""
    for epoch in range(3):
        whole = next(shares(SAMPLES, epoch, seed=1, batch=8, rank=0, size=1))
        one = gradient(whole.indices, torch.mean)
        ranks = [next(shares(SAMPLES, epoch, seed=1, batch=8, rank=rank, size=size)) for rank in range(size)]
        assert {share.total for share in ranks} == {8}
        cuts = [share.indices[part(len(share.indices), each, passes)] for share in ranks for each in range(passes)]
        assert torch.equal(sum(gradient(cut, lambda losses: losses.sum() / 8) for cut in cuts), one)
        if len(set(map(len, cuts))) > 1:
            of_means = sum(gradient(cut, torch.mean) for cut in cuts) / len(cuts)
            assert not torch.allclose(of_means, one, rtol=0.01)


@pytest.mark.parametrize("size", [2, 3, 8])
@pytest.mark.thorough(but="2")
def test_r4_one_shuffle_is_cut_among_the_ranks(size: int) -> None:
    def batches(epoch: int, size: int) -> list[list[int]]:
        """The global batches of an epoch, as the ranks' parts put together."""
        ranks = [[*shares(100, epoch, seed=7, batch=12, rank=rank, size=size)] for rank in range(size)]
        return [np.concatenate([share.indices for share in together]).tolist() for together in zip(*ranks, strict=True)]

    orders = []
    for epoch in range(3):
        assert batches(epoch, size) == batches(epoch, 1)  # the same global batches for any number of ranks
        orders.append([sample for batch in batches(epoch, size) for sample in batch])
        assert sorted(orders[-1]) == list(range(100))  # every sample once an epoch
    assert orders[0] != orders[1] != orders[2] != orders[0]
