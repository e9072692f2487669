"""Binned sums have the same bits in any order and grouping, and are close to the exact sum."""

import math

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.exact.binned import BinnedSums  # noqa: E402


def summed(groups):
    """Each group of terms is a rank's."""
    out = torch.empty_like(next(term for group in groups for term in group))
    ranks = [BinnedSums({"empty": out[:0], "x": out}) for _ in groups]
    for sums, group in zip(ranks, groups, strict=True):
        for term in group:
            sums.add("x", term)
    for sums in ranks:
        for other in ranks:
            sums.align(other.tops)
    ranks[0].words += sum(each.words for each in ranks[1:])
    ranks[0].total("x", out)
    return out


@pytest.mark.parametrize("exponents", [(-3, 3), (-45, -35), (-130, 100), (-1070, -700), (900, 1010)])
@pytest.mark.thorough(but="exponents0")
def test_order_and_grouping_change_no_bit(exponents):
    random = np.random.default_rng(0)
    terms = [torch.from_numpy(random.normal(size=50) * 2.0**each) for each in random.uniform(*exponents, 12)]
    first = summed([terms])
    for _ in range(10):
        groups = np.split(random.permutation(12), sorted(random.integers(0, 13, 3)))
        assert torch.equal(summed([[terms[at] for at in group] for group in groups]), first)
    exact = torch.tensor([math.fsum(column) for column in torch.stack(terms).T.tolist()], dtype=torch.float64)
    assert (first - exact).abs().max() <= 12 * 2.0**-40 * torch.stack(terms).abs().max()


def test_complex_terms_are_summed_and_one_that_is_not_finite_spoils_the_sum():
    assert summed([[torch.tensor([1 + 2j, -3j])], [torch.tensor([0.5, 1j])]]).tolist() == [1.5 + 2j, -2j]
    for bad in (math.inf, math.nan):
        assert summed([[torch.ones(2)], [torch.tensor([bad, 1.0]), torch.ones(2)]]).isnan().all()
