"""Weighted micro-batches add up to the plain loop's step. The ranks are played one after another, without MPI."""

import logging
import random

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402

from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import make_batches  # noqa: E402
from hpcdl.train.evaluation.evaluate import evaluate  # noqa: E402
from hpcdl.train.ranks.group import SingleRankGroup  # noqa: E402
from hpcdl.train.task.checks import check_task  # noqa: E402
from hpcdl.train.task.definition import Task  # noqa: E402


@pytest.fixture
def said(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("hpcdl"), "propagate", True)
    caplog.set_level(logging.INFO, "hpcdl")
    return caplog


@pytest.mark.parametrize("seed", range(60))
@pytest.mark.thorough(but="0")
@pytest.mark.exhaustive(but=[str(seed) for seed in range(16)])
def test_the_ranks_weighted_gradients_are_those_of_the_plain_loop(seed, said):
    case, ranks = generate(seed), 1 + seed % 4
    expected, model, config = plain_loop(case), case.model(), TrainConfig(**case.options())
    optimizer = case.optimizer(model.parameters())
    sources = [make_batches(case.task(), config, rank, ranks) for rank in range(ranks)]
    loss = check_task(case.task(), model, sources[0], SingleRankGroup())
    for step in range(expected.steps):
        optimizer.zero_grad()
        total = 0.0
        for source in sources:
            batch = next(source)
            for micro in batch.micro_batches or [source.filler()]:
                value, count = loss.weighted(model, micro, batch.samples)
                value.backward()
                total += count
        for each in optimizer.param_groups[0]["params"]:
            each.grad *= loss.correction(batch.samples, total)
        if case.clip_norm:
            nn.utils.clip_grad_norm_(model.parameters(), case.clip_norm)
        optimizer.step()
        if step == seed % expected.steps:  # resume on another number of ranks
            state, ranks = sources[0].state_dict(), 1 + (seed + 2) % 5
            sources = [make_batches(case.task(), config, rank, ranks) for rank in range(ranks)]
            for source in sources:
                source.load_state_dict(state)
    assert (batch.epoch, batch.ends_epoch) == (1, True)
    assert_same_model(model, expected.model, case=case)
    found = evaluate(model, case.task(), SingleRankGroup(), batch_size=1 + seed % 5, loss=loss)
    assert found["test_loss"] == pytest.approx(expected.metrics["test_loss"], rel=1e-9)
    assert not loss.problem
    assert not [each for each in said.records if each.levelno >= logging.WARNING]


def checked(loss, model=None, data=None, **options):
    generator = torch.Generator().manual_seed(0)
    data = data or (torch.randn(16, 4, generator=generator), torch.arange(16) % 3)
    torch.manual_seed(0)
    model = nn.Linear(4, 3) if model is None else model
    task = Task("check", lambda: model, data, loss=loss)
    batches = make_batches(task, TrainConfig(batch_size=8, **options), 0, 2)
    return check_task(task, model, batches, SingleRankGroup()), batches


@pytest.mark.parametrize(
    ("loss", "advice"),
    [
        (lambda m, b: (cross_entropy(m(b[0]), b[1]), m(b[0]).sigmoid().mean()), "taken for a count"),
        (lambda m, b: cross_entropy(m(b[0]) @ m(b[0]).T, torch.arange(len(b[0]))), "in-batch negatives"),
        (lambda m, b: cross_entropy(m(b[0]), b[1], reduction="sum"), "It is a sum"),
        (lambda m, b: (m(b[0]).square().sum(1) * (b[0][:, 0].abs())).sum() / b[0][:, 0].abs().sum(), "(sum, count)"),
    ],
)
@pytest.mark.thorough(but="<lambda>-taken for a count")
def test_a_loss_that_is_no_mean_over_samples_or_labels_is_reported(loss, advice):
    assert advice in checked(loss)[0].problem


def test_in_batch_negatives_get_no_micro_batch_of_one_sample():
    _, batches = checked(lambda m, b: cross_entropy(m(b[0]) @ m(b[0]).T, torch.arange(len(b[0]))), micro_batch=1)
    assert next(batches).sizes == [2, 2, 2, 2]


def test_a_loss_with_noise_dropout_or_16_bits_is_not_reported():
    assert not checked(lambda m, b: cross_entropy(m(b[0] + torch.randn_like(b[0])), b[1]))[0].problem
    assert not checked(lambda m, b: cross_entropy(m(b[0]), b[1]), nn.Sequential(nn.Dropout(), nn.Linear(4, 3)))[
        0
    ].problem
    assert not checked(lambda m, b: m(b[0]).bfloat16().square().mean())[0].problem


@pytest.mark.parametrize("reduction", ["sum", "mean"])
@pytest.mark.thorough(but="sum")
def test_a_count_may_come_with_a_sum_or_a_mean(reduction):
    loss, batches = checked(lambda m, b: (cross_entropy(m(b[0]), b[1], reduction=reduction), len(b[1])))
    model, (x, y) = nn.Linear(4, 3), batches.filler().data
    assert loss.mean(model, (x, y))[0].item() == pytest.approx(cross_entropy(model(x), y).item())


def test_the_check_changes_no_state_and_reports_a_loss_that_raises():
    def loss(model, batch):
        model.calls += 1
        model.seen += random.random() + np.random.rand() + torch.rand(())
        model.last = batch[0]
        raise RuntimeError("training mode only")

    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3).eval())
    model.calls = 0
    model.register_buffer("seen", torch.zeros(()))
    model.register_buffer("last", torch.zeros(1))
    before = {name: each.clone() for name, each in model.state_dict().items()}
    states = random.getstate(), np.random.get_state()[1:3], torch.manual_seed(0).get_state()
    found, batches = checked(loss, model)
    assert random.getstate() == states[0] and torch.equal(torch.get_rng_state(), states[2])
    np.testing.assert_equal(np.random.get_state()[1:3], states[1])
    torch.testing.assert_close(dict(model.state_dict()), before, rtol=0, atol=0)
    assert (model.calls, model[0].training, model[1].training, batches.min_samples) == (0, True, False, 2)
    assert "training mode only" in found.problem


@pytest.mark.thorough
def test_the_check_compiles_nothing():
    graphs = []
    model = torch.compile(nn.Linear(4, 3), backend=lambda graph, _: graphs.append(graph) or graph)
    checked(lambda m, b: cross_entropy(m(b[0]), b[1]), model)
    assert not graphs
    model(torch.ones(2, 4))
    assert graphs


def test_a_filler_leaves_buffers_and_gradients_alone():
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))
    loss, batches = checked(lambda m, b: cross_entropy(m(b[0]), b[1]), model, micro_batch=2)
    value, count = loss.weighted(model, batches.filler(), 8)
    value.backward()
    assert (value.item(), count, model[0].num_batches_tracked.item()) == (0, 0, 0)
    assert not model[0].running_mean.any() and not any(each.grad.any() for each in model.parameters())


def test_a_masked_mean_without_labels_adds_zeros_and_no_nan():
    def masked(model, batch):
        mask = batch[1] != -100
        return (cross_entropy(model(batch[0]), batch[1], reduction="none") * mask / mask.sum()).sum()

    model, x = nn.Linear(4, 3), torch.randn(16, 4)
    loss, _ = checked(lambda m, b: masked(m, b) * m(b[0]).mean().mul(0).exp(), model, (x, torch.arange(16) % 3))
    loss.mean(model, (x, torch.zeros(16).long()))[0].backward()
    before = model.weight.grad.clone()
    value, count = loss.mean(model, (x, torch.full((16,), -100)))
    value.backward()
    assert (value.item(), count) == (0, 0) and torch.equal(model.weight.grad, before)


def test_a_constant_for_a_micro_batch_without_labels_still_reaches_every_parameter():
    model = nn.Linear(4, 3)
    loss, _ = checked(lambda m, b: cross_entropy(m(b[0]), b[1]) if (b[1] >= 0).any() else 0.0, model)
    loss.mean(model, (torch.ones(2, 4), torch.full((2,), -100)))[0].backward()
    assert not model.weight.grad.any() and not model.bias.grad.any()
