"""A warm-up leads up to the rates of any scheduler, which neither notices it nor differs behind it."""

import copy
import io
import math
import pickle
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.optim import lr_scheduler  # noqa: E402

from hpcdl.torch.optim.schedules import GradualWarmup, linear_scaled_lr  # noqa: E402

UPDATES, STEPS = 24, 8
RATES = (0.5, 0.3)  # of two groups


def optimizer(*rates: Any) -> Any:
    groups = [{"params": [torch.nn.Parameter(torch.zeros(1))], "lr": rate} for rate in rates or RATES]
    return torch.optim.SGD(groups, lr=0.1, momentum=0.9)


SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "lambda": lambda of: lr_scheduler.LambdaLR(of, lambda epoch: 1 / (1 + epoch)),
    "multistep": lambda of: lr_scheduler.MultiStepLR(of, [2, 5, 12], 0.1),
    "polynomial": lambda of: lr_scheduler.PolynomialLR(of, UPDATES, 2.0),
    "cosine": lambda of: lr_scheduler.CosineAnnealingLR(of, UPDATES),
    "restarts": lambda of: lr_scheduler.CosineAnnealingWarmRestarts(of, 5),
    "sequence": lambda of: lr_scheduler.SequentialLR(
        of, [lr_scheduler.ExponentialLR(of, 0.9), lr_scheduler.PolynomialLR(of, UPDATES)], [4]
    ),
    "chain": lambda of: lr_scheduler.ChainedScheduler(
        [lr_scheduler.ExponentialLR(of, 0.9), lr_scheduler.StepLR(of, 3, 0.3)]
    ),
    "cyclic": lambda of: lr_scheduler.CyclicLR(of, [0.1, 0.2], [0.7, 0.9], step_size_up=3, mode="triangular2"),
    "onecycle": lambda of: lr_scheduler.OneCycleLR(of, [0.7, 0.9], total_steps=UPDATES),
    "plateau": lambda of: lr_scheduler.ReduceLROnPlateau(of, factor=0.5, patience=0),
}
METRICS = [5.0, 4.0, 4.0, 3.0, 3.0, 3.0, 2.0, 2.0, 1.0, 1.0, 1.0, 1.0] * 2  # a plateau now and then
every_scheduler = pytest.mark.parametrize("make", SCHEDULERS.values(), ids=SCHEDULERS)


def course(scheduler: Any, every: int = 1, updates: int = UPDATES, begin: int = 0) -> Iterator[tuple[Any, ...]]:
    """Rates and momenta of each update; the scheduler is stepped once in `every`."""
    for update in range(begin, updates):
        groups = scheduler.optimizer.param_groups
        yield [float(group["lr"]) for group in groups], [group["momentum"] for group in groups]
        scheduler.optimizer.step()
        if (update + 1) % every == 0:
            inner = getattr(scheduler, "scheduler", scheduler)
            scheduler.step(*([METRICS[update]] if isinstance(inner, lr_scheduler.ReduceLROnPlateau) else []))


@pytest.fixture(autouse=True)
def _silent() -> Iterator[None]:
    """torch's warnings of schedulers that are stepped wrongly are errors."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        # torch's SequentialLR gave some of its own an epoch once.
        warnings.filterwarnings("ignore", message="The epoch parameter in `scheduler.step")
        yield


def test_the_rate_is_in_proportion_to_the_batch() -> None:
    assert linear_scaled_lr(0.1, 256) == 0.1
    assert linear_scaled_lr(0.1, 8192) == 3.2  # of Goyal et al. 2017
    assert linear_scaled_lr(0.1, 3, 3) == 0.1  # to the last bit, where 0.1 * 3 / 3 is not
    for base in (0, -0.1, math.inf, math.nan):
        with pytest.raises(ValueError, match=f"batch of 128, must be positive, got {base}"):
            linear_scaled_lr(base, 256, 128)
    for batch, base_batch in ((0, 256), (256, 0), (math.nan, 256), (256, math.inf)):
        with pytest.raises(ValueError, match=f"got {batch} and {base_batch}"):
            linear_scaled_lr(0.1, batch, base_batch)


@every_scheduler
@pytest.mark.parametrize(
    ("steps", "start", "every"), [(STEPS, None, 1), (STEPS, 1 / 32, 4), (STEPS, 0, 1), (1, None, 1), (0, None, 4)]
)
@pytest.mark.thorough(but="8-None-1-lambda")
def test_each_rate_is_the_schedulers_times_a_factor_and_behind_the_warm_up_its_own(
    make: Callable[[Any], Any], steps: int, start: float | None, every: int
) -> None:
    """The wrapped scheduler does not notice."""
    alone, wrapped = make(optimizer()), GradualWarmup(make(optimizer()), steps, start_factor=start, every=every)
    begin = 1 / max(steps, 1) if start is None else start
    for update, (plain, warmed) in enumerate(zip(course(alone, every), course(wrapped), strict=True)):
        factor = begin + (1 - begin) * update / steps if update < steps else 1
        assert warmed == ([rate * factor for rate in plain[0]], plain[1])
        assert wrapped.get_last_lr() == warmed[0] and wrapped.scheduler.get_last_lr() == alone.get_last_lr()


def test_a_metric_between_the_wrapped_schedulers_steps_is_not_looked_at() -> None:
    warmup = GradualWarmup(lr_scheduler.ReduceLROnPlateau(optimizer(1.0), factor=0.5, patience=0), 0, every=4)
    for metric in [9.0] * 3 + [5.0] + [0.0] * 3 + [4.0]:
        warmup.step(metric)
    assert vars(warmup.scheduler)["best"] == 4.0 and warmup.get_last_lr() == [1.0]
    for _ in range(3):
        warmup.step()
    with pytest.raises(TypeError, match="ReduceLROnPlateau is stepped after update 11: give step"):
        warmup.step()
    warmup.step(4.0)  # and nothing has moved meanwhile
    assert warmup.last_epoch == 12 and warmup.get_last_lr() == [0.5]


def test_a_rate_in_a_tensor_stays_in_that_tensor() -> None:
    warmed, plain = (optimizer(torch.tensor(0.5), torch.tensor(0.25)) for _ in range(2))
    tensors = [group["lr"] for group in warmed.param_groups]
    warmup = GradualWarmup(lr_scheduler.ExponentialLR(warmed, 0.5), 4)
    expected = course(lr_scheduler.ExponentialLR(plain, 0.5))
    for update, ((rates, _), (plain_rates, _)) in enumerate(zip(course(warmup), expected, strict=True)):
        assert rates == [rate * min(1, 0.25 + 0.75 * update / 4) for rate in plain_rates]
    assert all(group["lr"] is tensor for group, tensor in zip(warmed.param_groups, tensors, strict=True))
    assert warmup.get_last_lr()[0] is not tensors[0]


def test_a_group_that_is_added_during_the_warm_up_is_warmed_up_too() -> None:
    warmup = GradualWarmup(lr_scheduler.ReduceLROnPlateau(optimizer(1.0)), 4, start_factor=0)
    warmup.step(1.0)
    warmup.optimizer.add_param_group({"params": [torch.nn.Parameter(torch.zeros(1))], "lr": 8.0})
    warmup.step(1.0)
    assert warmup.get_last_lr() == [0.5, 4.0]
    warmup.step(1.0)
    warmup.step(1.0)
    assert warmup.get_last_lr() == [1.0, 8.0]


def test_nonsense_is_refused_before_a_rate_is_touched() -> None:
    of = optimizer()
    for name, value in (
        ("steps", -1),
        ("steps", math.nan),
        ("start_factor", -0.1),
        ("start_factor", 1.5),
        ("start_factor", math.nan),
        ("every", 0),
    ):
        with pytest.raises(ValueError, match=f"{name} must be .*, got {value}"):
            GradualWarmup(lr_scheduler.StepLR(of, 3), **{"steps": 4, name: value})
    with pytest.raises(TypeError, match="got SGD"):
        GradualWarmup(of, 4)
    assert [group["lr"] for group in of.param_groups] == [*RATES]


# ---- going on ------------------------------------------------------------------------------------------------------


def through_a_file(state: Any) -> Any:
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


@every_scheduler
@pytest.mark.parametrize("order", [("optimizer", "scheduler"), ("scheduler", "optimizer"), ("scheduler",)])
@pytest.mark.thorough(but="order0-lambda")
def test_a_resumed_training_has_the_same_rates(make: Callable[[Any], Any], order: tuple[str, ...]) -> None:
    expected = list(course(GradualWarmup(make(optimizer()), STEPS, every=2)))
    for stopped in (0, 3, STEPS - 1, STEPS, STEPS + 3):
        first = GradualWarmup(make(optimizer()), STEPS, every=2)
        assert list(course(first, updates=stopped)) == expected[:stopped]
        saved = through_a_file({"scheduler": first.state_dict(), "optimizer": first.optimizer.state_dict()})
        resumed = GradualWarmup(make(optimizer()), STEPS, every=2)
        for name in order:
            {"optimizer": resumed.optimizer, "scheduler": resumed}[name].load_state_dict(saved[name])
        assert resumed.get_last_lr() == expected[stopped][0]
        assert [group["lr"] for group in resumed.optimizer.param_groups] == expected[stopped][0]
        if "optimizer" in order:  # whose momentum some schedulers change
            resumed.optimizer.step()  # only so that torch does not miss one before the scheduler's
            assert list(course(resumed, begin=stopped)) == expected[stopped:]


def test_a_state_can_be_loaded_twice_and_does_not_change_with_the_training() -> None:
    first = GradualWarmup(SCHEDULERS["cyclic"](optimizer()), STEPS)
    state = first.state_dict()
    before = copy.deepcopy(state)
    for _ in range(2):
        GradualWarmup(SCHEDULERS["cyclic"](optimizer()), STEPS).load_state_dict(state)
    assert len(list(course(first))) == UPDATES
    assert state == before == pickle.loads(pickle.dumps(state))


def test_another_schedulers_state_is_refused() -> None:
    warmup = GradualWarmup(lr_scheduler.StepLR(optimizer(), 3), STEPS)
    with pytest.raises(ValueError, match=r"another scheduler, of .*gamma.*: load it into that"):
        warmup.load_state_dict(warmup.scheduler.state_dict())
    with pytest.raises(ValueError, match="saved warm-up is of 2 parameter groups, this optimiser has 1"):
        GradualWarmup(lr_scheduler.StepLR(optimizer(0.1), 3), STEPS).load_state_dict(warmup.state_dict())
