"""What compression decides without messages: bits in bytes, which elements are sent, how numbers are rounded."""

import math
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.compress import DGC, METHODS, Piece, make  # noqa: E402
from hpcdl.compress.bits import WIDTHS, pack, packed_bytes, unpack  # noqa: E402
from hpcdl.compress.codecs import Levels, Noise  # noqa: E402
from hpcdl.compress.dgc import merge  # noqa: E402
from hpcdl.compress.selection import (  # noqa: E402
    MIN_SAMPLED_LENGTH,
    ROW_LENGTH,
    _indices_above,
    _row_search,
    random_indices,
    select_largest,
    selected_count,
)


@given(st.data(), st.sampled_from(WIDTHS), st.integers(0, 70), st.integers(1, 3), st.integers(0, 9))
@pytest.mark.thorough
def test_what_is_packed_comes_out_again(data: st.DataObject, bits: int, n: int, rows: int, behind: int) -> None:
    row = st.lists(st.integers(0, 2**bits - 1), min_size=n, max_size=n)
    drawn = [data.draw(row) for _ in range(rows)]
    values = torch.tensor(drawn, dtype=torch.uint8)
    packed = pack(values, bits)
    assert packed.dtype is torch.uint8
    assert packed.shape == (rows, packed_bytes(n, bits))
    assert torch.equal(pack(values[0], bits), packed[0])  # of one dimension, and of many, alike
    if bits == 1:
        assert torch.equal(pack(values.bool(), bits), packed)
    # Whatever stands behind it, and in memory of its own.
    for made in (pack(values, bits), unpack(packed, n, bits)):
        made.zero_()
    assert unpack(torch.nn.functional.pad(packed, (0, behind), value=255), n, bits).tolist() == drawn


def test_the_number_is_rounded_up_and_at_least_one_of_some() -> None:
    assert [selected_count(0.1, n) for n in (0, 1, 9, 10, 11, 30, 70)] == [0, 1, 1, 1, 2, 3, 7]
    assert [selected_count(0.001, n) for n in (1, 999, 1000, 1001, 10_000_000)] == [1, 1, 1, 2, 10_000]
    assert [selected_count(0.07, n) for n in (99, 100, 101)] == [7, 7, 8]
    assert [selected_count(1, n) for n in (0, 1, 7)] == [0, 1, 7]


@pytest.mark.parametrize("density", [1e-4, 0.007, 0.01, 0.25, 1.0])
@pytest.mark.parametrize("n", [1, 100, MIN_SAMPLED_LENGTH - 1, MIN_SAMPLED_LENGTH, (1 << 16) + 17])
@pytest.mark.thorough(but="1-0.0001")
def test_what_is_chosen_is_the_largest_and_about_as_much_as_asked(n: int, density: float) -> None:
    for power in (1, 5):
        x, k = torch.randn(n, generator=torch.Generator().manual_seed(n)).pow(power), selected_count(density, n)
        chosen = select_largest(x, k)
        assert 0.8 * k <= len(chosen) <= k
        assert set(chosen.tolist()) == set(x.abs().topk(len(chosen)).indices.tolist())


@pytest.mark.parametrize("n", [100, 200_000])
@pytest.mark.thorough(but="100")
def test_ties_and_zeros_neither_fill_the_wire_nor_stop_it(n: int) -> None:
    k = n // 100
    assert len(select_largest(torch.zeros(n), k)) <= k
    for equal in torch.ones(n), -torch.ones(n), torch.full((n,), 1e-42):
        assert len(set(select_largest(equal, k).tolist())) == k
    few = torch.zeros(n)
    few[n // 3 : n // 3 + k // 2] = torch.arange(1.0, k // 2 + 1) * -1
    chosen = set(select_largest(few, k).tolist())
    assert chosen >= set(range(n // 3, n // 3 + k // 2)) and len(chosen) <= k
    assert n < MIN_SAMPLED_LENGTH or len(chosen) == k // 2  # what is 0 is not sent where nobody has to sort


@pytest.mark.parametrize("width", [100, 101, 128])
@pytest.mark.thorough(but="100")
def test_a_matrix_with_few_large_columns_is_sampled_fairly(width: int) -> None:
    x = torch.randn(3000, width, generator=torch.Generator().manual_seed(0))
    x[:, 0] *= 1000
    k = x.numel() // 1000
    chosen = select_largest(x.view(-1), k)
    assert 0.8 * k <= len(chosen) <= k and (chosen % width == 0).all()


@pytest.mark.parametrize("n", [1, ROW_LENGTH - 1, ROW_LENGTH, 5 * ROW_LENGTH + 3])
@pytest.mark.thorough(but="1")
def test_to_look_through_rows_hides_nothing(n: int) -> None:
    x = torch.randn(2 * n, generator=torch.Generator().manual_seed(n))[::2]  # apart in memory
    x[::3] = 0
    for threshold in (0.0, 0.5, 2.0, 100.0):
        for each in (x, -x):
            assert sorted(_row_search(each)(threshold).tolist()) == _indices_above(each, threshold).tolist()
            assert len(_indices_above(each, threshold)) == int(((each.abs() >= threshold) & (each != 0)).sum())


@pytest.mark.parametrize(("n", "k"), [(0, 0), (1, 1), (7, 3), (100, 1), (100, 99), (1000, 37)])
@pytest.mark.thorough(but="0-0")
def test_drawn_indices_are_distinct_and_each_as_likely(n: int, k: int) -> None:
    random, often, draws = torch.Generator().manual_seed(0), torch.zeros(n), 2000
    for _ in range(draws):
        indices = random_indices(n, k, random)
        assert len(set(indices.tolist())) == k
        often[indices] += 1
    # The parts differ by one element in length; beside that, five standard deviations of a binomial distribution.
    if n:
        least, most = 1 / -(-n // k), 1 / (n // k)
        spread = 5 * (draws * most * (1 - least)) ** 0.5
        assert often.min() >= draws * least - spread and often.max() <= draws * most + spread


def test_density_falls_by_the_same_factor_each_epoch() -> None:
    for method, densities in (
        (DGC(), [0.25, 0.0625, 0.015625, 0.004, 0.001, 0.001, 0.001]),
        (DGC(0.01, warmup_epochs=1), [0.1, 0.01, 0.01]),
        (DGC(0.01, warmup_epochs=0), [0.01, 0.01]),
    ):
        for epoch, density in enumerate(densities):
            assert epoch or method.density == pytest.approx(density, rel=0.02)  # also before the first epoch
            method.begin_epoch(epoch)
            assert method.density == pytest.approx(density, rel=0.02)


def test_what_one_rank_alone_remembers_is_merged_too() -> None:
    a, b = ({"method": "dgc", "velocity": {key: torch.ones(2)}, "unsent": {}} for key in "ab")
    merged = merge([a, b, b])
    assert merged["method"] == "dgc" and merged["unsent"] == {}
    assert {key: value.tolist() for key, value in merged["velocity"].items()} == {"a": [1, 1], "b": [2, 2]}
    assert b["velocity"]["b"].tolist() == [1, 1]
    with pytest.raises(ValueError, match="same method, got"):
        merge([a, {**b, "method": "topk"}])
    with pytest.raises(ValueError, match="no states"):
        merge([])


@pytest.mark.parametrize(
    ("bits", "kind"), [(2, "normal"), (4, "normal"), (8, "normal"), (2, "one"), (2, "equal"), (4, "tiny"), (8, "huge")]
)
@pytest.mark.thorough(but="2-normal")
def test_a_level_is_unbiased_and_within_the_variance_bound(bits: int, kind: str) -> None:
    draws, n = 2000, 256
    vector = {
        "normal": torch.randn(n, generator=torch.Generator().manual_seed(1)),
        "equal": torch.ones(n),
        "one": torch.arange(float(n)) == 5,
        "tiny": torch.linspace(-1, 1, n) * 1e-30,
        "huge": torch.linspace(-1, 1, n) * 1e30,
    }[kind].float()
    noise = Noise(3)
    noise.begin(0, vector.device)
    codec = Levels(bits, n, noise)
    payload = codec.encode(vector.expand(draws, n).contiguous(), torch.full((draws, 1), float(n)))
    decoded = codec.decode(payload, n).double()
    exact = vector.double()
    assert payload.shape == (draws, 4 + n * bits // 8)
    # The mean of each is within 5 standard errors of what it should be. Bernstein's inequality has a second term for
    # what is drawn seldom; 1e-6 is for float32's own rounding.
    strays = (decoded - exact).abs().max()
    allowed = 5 * decoded.std(0) / math.sqrt(draws) + 9 * strays / draws + 1e-6 * exact.abs().max()
    assert ((decoded.mean(0) - exact).abs() <= allowed).all()
    ratio = float(decoded.square().sum(1).mean() / exact.square().sum())
    # E||Q||**2 is ||v||**2 and the variance; the mean of 2,000 draws strays by a hundredth or two of it.
    bound = 1 + min(n / codec.levels**2, math.sqrt(n) / codec.levels)
    assert 0.99 <= ratio <= bound


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("topk", {"density": 0}, "above 0 and at most 1, got 0"),
        ("randomk", {"density": 1.1}, "above 0 and at most 1, got 1.1"),
        ("dgc", {"density": math.nan}, "above 0 and at most 1, got nan"),
        ("topk", {"value_dtype": torch.float64}, "or torch.bfloat16, got torch.float64"),
        ("randomk", {"seed": -1}, r"2\*\*32 - 1, got -1"),
        ("dgc", {"momentum": 1.0}, "momentum must be at least 0 and below 1, got 1.0"),
        ("dgc", {"momentum": -0.1}, "momentum must be at least 0 and below 1, got -0.1"),
        ("dgc", {"momentum": 0.0, "nesterov": True}, "nesterov needs a momentum above 0"),
        ("dgc", {"clip_norm": 0.0}, "positive or None, got 0.0"),
        ("dgc", {"warmup_epochs": -1}, "a non-negative number, got -1"),
        ("onebit", {"column": 0}, "column must be a positive integer, got 0"),
        ("qsgd", {"bits": 3}, "bits must be 2, 4 or 8, got 3"),
        ("qsgd", {"seed": -1}, "seed must be an integer from 0 to 4294967295, got -1"),
        ("terngrad", {"clip": 0.0}, "clip must be a positive number of standard deviations, or None, got 0.0"),
        ("signsgd", {"block": 2.5}, "block must be a positive integer, got 2.5"),
        ("powersgd", {"rank": 0}, "rank must be a positive integer, got 0"),
        ("powersgd", {"seed": 2**32}, "seed must be an integer from 0 to 4294967295, got 4294967296"),
        ("zip", {}, "'zip' is not a compression method: there are dgc, topk, "),
        ("topk", {"rank": 3}, "topk has no option rank: its options are density, "),
        ("fp16", {"density": 0.1}, "fp16 has no option density: it has none"),
    ],
)
@pytest.mark.thorough(but="topk-options0")
def test_what_makes_no_sense_is_refused(name: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make(name, **options)


def test_each_method_is_made_by_its_name() -> None:
    assert [make(name).name for name in METHODS] == [*METHODS]


def test_terngrad_refuses_more_ranks_than_a_byte_can_add() -> None:
    wire: Any = SimpleNamespace(size=128, rank=0)
    with pytest.raises(ValueError, match="at most 127 ranks, got 128"):
        make("terngrad").reduce([Piece("w", torch.ones(2, 2), True)], wire)
