"""A batch that grows leaves the noise of the gradients as a rate that falls would, in fewer updates."""

import math

import pytest

pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.optim.growth import BatchGrowth

# As wide ResNets are trained on CIFAR-10: the rate is divided by 5 behind 60, 120 and 160 of 200 epochs.
SAMPLES, EPOCHS = 50_000, 200
PAPER = BatchGrowth(128, (60, 120, 160), factor=5, limit=5_120)


def test_the_batch_grows_where_the_rate_would_fall_and_behind_the_limit_that_falls() -> None:
    epochs = (0, 59, 60, 120, 160)
    assert [PAPER.batch(epoch) for epoch in epochs] == [128, 128, 640, 3200, 5120]
    assert [PAPER.rate(epoch) for epoch in epochs] == [1, 1, 1, 1, 5120 / 16_000]
    assert [PAPER.decay(epoch) for epoch in epochs] == [1, 1, 1 / 5, 1 / 25, 1 / 125]


@pytest.mark.parametrize("factor", [2, 1.3, math.sqrt(10)])
@pytest.mark.parametrize(("batch", "limit"), [(7, 7), (7, 100), (128, 8192), (100, 10**9)])
@pytest.mark.thorough(but="7-7-2")
def test_rate_over_batch_is_the_step_decays(factor: float, batch: int, limit: int) -> None:
    growth = BatchGrowth(batch, [2, 3, 5, 8], factor=factor, limit=limit)
    for epoch in range(10):
        now = growth.batch(epoch)
        assert type(now) is int and batch <= now <= limit
        # The noise scale lr N / (B (1 - m)), but for N and m, which both have; two divisions round.
        assert growth.rate(epoch) / now == pytest.approx(growth.decay(epoch) / batch, rel=1e-15, abs=0)
        # The batch takes all it may, in whole samples.
        whole = batch / growth.decay(epoch)
        assert now == limit or whole - 1 < now <= whole * (1 + 1e-15)


def test_the_updates_fall_by_the_predicted_factor() -> None:
    assert PAPER.updates(SAMPLES, EPOCHS) == 60 * 391 + 60 * 79 + 40 * 16 + 40 * 10
    assert PAPER.updates(SAMPLES, 0) == 0
    assert BatchGrowth(64, [1], factor=10, limit=640).updates(100, 3) == 2 + 1 + 1  # more than all samples is one


@pytest.mark.parametrize("factor", [10, 10.0])
@pytest.mark.thorough(but="10")
def test_many_milestones_reach_the_limit_and_no_infinity(factor: float) -> None:
    growth = BatchGrowth(1, range(1, 500), factor=factor, limit=4096)
    assert growth.batch(499) == 4096 and growth.rate(499) == growth.decay(499) == 0


def test_it_is_a_value() -> None:
    milestones = [10, 15]
    growth = BatchGrowth(128, milestones, factor=5, limit=640)
    milestones.append(20)
    assert growth.milestones == (10, 15) and growth in {BatchGrowth(128, (10.0, 15.0), factor=5, limit=640)}


def test_nonsense_is_refused() -> None:
    for batch, milestones, factor, limit, says in (
        (0, [1], 5, 10, "at least 1, got 0"),
        (128, [1], 5, 127, "limit must be at least the first batch size .128., got 127"),
        (128, [1], 1, 256, "factor must .* got 1$"),
        (128, [1], math.inf, 256, "factor must .* got inf"),
        (128, [1], math.nan, 256, "factor must .* got nan"),
        (128, [5, 5], 5, 256, r"ascending order, got \[5, 5\]"),
        (128, [0, 4], 5, 256, r"positive integers .* got \[0, 4\]"),
        (128, [1.5], 5, 256, r"positive integers .* got \[1.5\]"),
        (128, [math.nan], 5, 256, r"got \[nan\]"),
    ):
        with pytest.raises(ValueError, match=says):
            BatchGrowth(batch, milestones, factor=factor, limit=limit)
    for samples, epochs in ((0, 1), (1, -1)):
        with pytest.raises(ValueError, match=f"got {samples} and {epochs}"):
            PAPER.updates(samples, epochs)
