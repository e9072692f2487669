"""Whatever the optimiser, the schedule of rates and the precision, several ranks train as one does."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from training import RATES, assert_trained_alike, flat, noise, same, train, trainer  # noqa: E402

from hpcdl.train import Run  # noqa: E402

pytestmark = pytest.mark.ranks(2)

GROWTH = {"schedule": "step", "milestones": (1, 2), "gamma": 1 / 3, "grow_batch": 50}


@pytest.mark.parametrize("kind", RATES)
@pytest.mark.thorough
def test_several_ranks_are_one_rank_with_every_optimiser(comm: MPI.Intracomm, kind: str) -> None:
    one, several = (trainer(noise(40), each, kind=kind, clip_norm=1.0) for each in (MPI.COMM_SELF, comm))
    decayed, plain = several.learner.optimizer.param_groups
    assert {each.ndim for each in decayed["params"]} == {2} and decayed["weight_decay"] == 0.01
    assert {each.ndim for each in plain["params"]} == {1} and plain["weight_decay"] == 0
    assert (decayed["betas"][0] if kind == "adam" else decayed["momentum"]) == 0.9
    before, norms = flat(several.model), []
    several.learner.optimizer.register_step_pre_hook(
        lambda *_: norms.append(float(torch.cat([each.grad.flatten() for each in several.model.parameters()]).norm()))
    )
    train(one, 3)
    train(several, 3)
    assert max(norms) == pytest.approx(1, rel=1e-3)  # of the gradient that all ranks have
    assert float((flat(several.model) - before).norm() / before.norm()) > 0.01
    assert_trained_alike(one, several)


@pytest.mark.thorough
def test_the_rates_are_those_that_were_asked_for(comm: MPI.Intracomm) -> None:
    def run(name: str, kind: str = "sgd", **options: Any) -> tuple[list[float], list[float]]:
        """Of 3 epochs with 10 updates each: rates as shares of the highest, and momenta."""
        ready, rates, momenta = trainer(noise(120), comm, schedule=name, kind=kind, **options), [], []
        group = ready.learner.optimizer.param_groups[0]
        for _ in range(30):
            rates.append(group["lr"] / RATES[kind])
            momenta.append(group["betas"][0] if "betas" in group else group["momentum"])
            ready.learner.optimizer.step()
            ready.learner.scheduler.step()
        return rates, momenta

    rates, momenta = run("step", milestones=(1, 2), gamma=0.5)
    assert rates == [1] * 10 + [0.5] * 10 + [0.25] * 10 and set(momenta) == {0.9}
    rates, _ = run("step", milestones=(1,), warmup_epochs=1.5, base_batch=3, lr=RATES["sgd"] / 4)
    assert rates == pytest.approx([(0.25 + 0.05 * t) * (1 if t < 10 else 0.1) for t in range(15)] + [0.1] * 15)
    rates, _ = run("polynomial")
    assert rates == pytest.approx([(1 - t / 30) ** 2 for t in range(30)])
    rates, _ = run("cosine")
    assert rates == pytest.approx([(1 + math.cos(math.pi * t / 30)) / 2 for t in range(30)])
    for kind in ("sgd", "adam", "lars"):
        rates, momenta = run("cyclic", kind, cycle_epochs=2, min_lr=0.2 * RATES[kind])
        there = [abs(abs(t % 20) - 10) / 10 for t in range(30)]  # 1 where the rate is lowest
        assert rates == pytest.approx([1 - 0.8 * each for each in there])
        assert momenta == pytest.approx([0.85 + 0.05 * each for each in there])
        rates, momenta = run("onecycle", kind)
        top = rates.index(max(rates))
        assert rates[0] == pytest.approx(0.1) and max(rates) == pytest.approx(1, abs=0.05) and 10 <= top <= 14
        assert rates[-1] == pytest.approx(0.001, rel=0.01)
        assert momenta[0] == momenta[-1] == 0.9 and momenta[top] == pytest.approx(0.85, abs=0.01)


SCHEDULES = {
    "warm-up": ("sgd", {"schedule": "cosine", "warmup_epochs": 1.5}),
    "step": ("rmsprop", {"schedule": "step", "milestones": (1, 2)}),
    "onecycle": ("adam", {"schedule": "onecycle"}),
    "cyclic": ("lars", {"schedule": "cyclic", "cycle_epochs": 1.5}),
    "batch growth": ("sgd", {**GROWTH, "micro_batch": 5}),
}


@pytest.mark.parametrize(("kind", "options"), SCHEDULES.values(), ids=SCHEDULES)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["cyclic", "step"])
def test_a_schedule_resumes_to_the_bit(comm: MPI.Intracomm, folder: Path, kind: str, options: Any) -> None:
    whole, rates = trainer(noise(40), comm, kind=kind, **options), []
    train(whole, 3, lambda _: rates.append([group["lr"] for group in whole.learner.optimizer.param_groups]))
    # All groups' rates go alike: what is left out by LARS has a rate of its own, in proportion.
    ratio = 0.01 if kind == "lars" else 1
    assert [low for _, low in rates] == pytest.approx([high * ratio for high, _ in rates])

    for last in (4, 5):  # at the end of an epoch and amid one
        killed, resumed = (trainer(noise(40), comm, kind=kind, **options) for _ in range(2))
        train(killed, 3, lambda _, killed=killed, last=last: killed.progress.step == last)
        killed.save(folder)
        assert resumed.resume(folder) is not None and resumed.progress.step == last
        train(resumed, 3)
        assert torch.equal(flat(resumed.model), flat(whole.model)) and resumed.progress.step == whole.progress.step
        assert [group["lr"] for group in resumed.learner.optimizer.param_groups] == rates[-1]
        assert [epoch.loss for epoch in resumed.history] == [epoch.loss for epoch in whole.history]  # clocks differ
        assert train(resumed, 3) == []  # nothing is left to do


@pytest.mark.ranks(3)
@pytest.mark.parametrize("micro_batch", [None, 7])
@pytest.mark.thorough
def test_a_batch_grows_where_the_rate_would_fall(comm: MPI.Intracomm, micro_batch: int | None) -> None:
    one, several = (trainer(noise(100), each, micro_batch=micro_batch, **GROWTH) for each in (MPI.COMM_SELF, comm))
    sizes = []
    several.model.register_forward_pre_hook(
        lambda _, inputs: sizes.append(len(inputs[0])) if torch.is_grad_enabled() else None
    )
    epochs = train(several, 3)
    train(one, 3)
    assert several.progress.step == 9 + 3 + 2 < 27
    assert [epoch.batch for epoch in epochs] == [12, 36, 50]
    assert [epoch.lr for epoch in epochs] == pytest.approx([0.05, 0.05, 0.05 * 50 / 108])
    assert max(sizes) <= (micro_batch or 17) and comm.allreduce(sum(sizes)) >= 300
    assert (len(sizes) > several.progress.step) == (micro_batch is not None)
    assert_trained_alike(one, several)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
@pytest.mark.thorough
def test_16_bits_stay_in_step_and_close_to_32(comm: MPI.Intracomm, precision: str) -> None:
    task = noise(48, torch.float32)
    exact, short = (trainer(task, comm, precision=each, passes=2, batch_size=16) for each in ("fp32", precision))
    losses = [[epoch.loss for epoch in train(each, 4)] for each in (exact, short)]
    assert {each.dtype for each in short.model.parameters()} == {torch.float32}
    assert {state["momentum_buffer"].dtype for state in short.learner.optimizer.state.values()} == {torch.float32}
    assert losses[1] == pytest.approx(losses[0], rel=0.02) and losses[1] != losses[0]
    assert losses[1][-1] < losses[1][0]
    assert same(comm, flat(short.model))


@contextmanager
def inf_at(ready: Run, steps: dict[int, int]) -> Iterator[None]:
    """In these steps this rank's loss is infinite, and so are all its gradients."""

    def overflow(_: Any, inputs: Any, output: Any) -> Any:
        bad = steps.get(ready.progress.step) == ready.comm.rank and torch.is_grad_enabled()
        return output * (math.inf if bad else 1)

    handle = ready.model.register_forward_hook(overflow)
    yield
    handle.remove()


@pytest.mark.thorough
def test_a_step_that_one_rank_cannot_take_is_taken_by_none(comm: MPI.Intracomm, folder: Path) -> None:
    states, options = list[Any](), {"precision": "fp16", "schedule": "polynomial", "clip_norm": 1.0}
    ready, resumed = (trainer(noise(72, torch.float32), comm, **options) for _ in range(2))
    with inf_at(ready, {1: 1, 4: 0}):
        (epoch,) = train(ready, 1, lambda _: states.append((flat(ready.model), ready.learner.lr)))
    assert epoch.skipped == 2 and math.isfinite(epoch.loss)
    assert [torch.equal(before[0], after[0]) for before, after in pairwise(states)] == [True, False, False, True, False]
    rates = [rate for _, rate in states]
    assert rates[1] == rates[0] > rates[2] > rates[3] == rates[4] > rates[5]
    assert ready.learner.scaler.get_scale() == 65536 / 4
    assert same(comm, flat(ready.model)) and ready.strategy.first_not_finite() is None
    ready.save(folder)
    assert resumed.resume(folder) is not None
    assert resumed.learner.scaler.state_dict() == ready.learner.scaler.state_dict()


def test_where_a_training_first_went_wrong_is_told(comm: MPI.Intracomm) -> None:
    ready = trainer(noise(72), comm)
    with inf_at(ready, {2: 1}):
        train(ready, 1)
    assert ready.strategy.first_not_finite() == "step 3 on rank 1 with the gradient of 1.weight"
