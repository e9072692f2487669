"""The optimisers and schedules of a recipe, against torch's own."""

import functools
import re
import subprocess
import sys
from typing import Any

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.optim.growth import BatchGrowth  # noqa: E402
from hpcdl.train.config.recipe import Recipe  # noqa: E402
from hpcdl.train.optim.optimizers import make_optimizer  # noqa: E402
from hpcdl.train.optim.schedulers import after_evaluation, make_scheduler  # noqa: E402

schedulers = torch.optim.lr_scheduler

WITHOUT = """
import sys, torch
from hpcdl.torch.optim.growth import BatchGrowth
from hpcdl.torch.optim.fast_import import light
from hpcdl.train.config.recipe import Recipe
from hpcdl.train.optim.optimizers import make_optimizer
from hpcdl.train.optim.schedulers import make_scheduler

model = torch.nn.Linear(3, 2)
for name in ("sgd", "adam", "rmsprop", "adagrad", "lars", "SGD", "AdamW"):
    own = light(getattr(torch.optim, name)) if name[0].isupper() else None  # as the built-in tasks make theirs
    recipe = Recipe(optimizer=None if own else name, lr=0.1, weight_decay=0.1, schedule="onecycle", epochs=3)
    made = make_optimizer(recipe, model, 8, own and (lambda parameters: own(parameters, lr=1)))
    rates = make_scheduler(recipe, made, lambda epochs: 4 * int(epochs), BatchGrowth.steady(8))
    for _ in range(3):
        made.zero_grad()
        model(torch.ones(4, 3)).sum().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        made.step()
        rates.step()
    made.load_state_dict(made.state_dict())
sys.exit("torch._dynamo" in sys.modules)
"""


@pytest.mark.thorough
@pytest.mark.real_start
def test_the_compiler_is_not_imported() -> None:
    subprocess.run([sys.executable, "-c", WITHOUT], check=True, timeout=HANG_S)


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"gamma": 0.5}, "--gamma requires --schedule step, got constant"),
        ({"schedule": "cosine", "grow_batch": 512}, "--grow-batch requires --schedule step, got cosine"),
        (
            {"schedule": "step", "min_lr": 0.1},
            "--min-lr requires --schedule cyclic, onecycle, linear, cosine or polynomial, got step",
        ),
        ({"epochs": 3, "warmup_epochs": 3.5}, "--warmup-epochs must be at most --epochs (3), got 3.5"),
        ({"schedule": "step", "milestones": (2, 5)}, "--milestones must be less than --epochs (5), got 2,5"),
        ({"schedule": "step", "epochs": 1}, "--schedule step requires at least 2 epochs, got 1"),
        ({"exclude_lr": 0.1}, "--exclude-lr requires --optimizer lars"),
        ({"optimizer": "adagrad", "momentum": 0.9}, "--momentum cannot be combined with Adagrad"),
        ({"schedule": "cyclic", "min_lr": 0.1, "lr": 0.01}, "--min-lr must be at most the learning rate (0.01)"),
        ({"schedule": "onecycle", "low_momentum": 0.95}, "--low-momentum must be at most the momentum (0.9)"),
        ({"schedule": "steps"}, "--schedule must be constant, step, linear"),
    ],
)
@pytest.mark.thorough(but="options0")
def test_what_contradicts_itself_is_refused(options: dict[str, Any], line: str) -> None:
    def follow() -> None:
        recipe = Recipe(**options)
        made = make_optimizer(recipe, torch.nn.Linear(2, 2), 8)
        make_scheduler(recipe, made, lambda epochs: int(4 * epochs), BatchGrowth.steady(8))

    with pytest.raises(ValueError, match=re.escape(line)):
        follow()


def test_the_rate_falls_behind_a_third_two_thirds_and_eight_ninths() -> None:
    assert Recipe(schedule="step", epochs=90).falls == (30, 60, 80) and Recipe(schedule="step", epochs=2).falls == (1,)


@pytest.mark.parametrize("name", ["SGD", "AdamW", "RMSprop", "Adagrad", "LARS"])
@pytest.mark.thorough(but="SGD")
def test_they_are_torchs_to_the_bit(name: str) -> None:
    from hpcdl.torch import LARS
    from hpcdl.torch.optim.fast_import import light

    kind, ends = LARS if name == "LARS" else getattr(torch.optim, name), []
    for each in (kind, light(kind)):
        torch.manual_seed(0)
        model = torch.nn.Linear(20, 3)
        made = each(model.parameters(), lr=0.1, weight_decay=0.01)

        def closure(made: torch.optim.Optimizer = made, model: torch.nn.Module = model) -> torch.Tensor:
            made.zero_grad()
            loss = model(torch.ones(4, 20)).square().sum()
            loss.backward()
            return loss

        for _ in range(5):
            loss = made.step(closure)
            made.load_state_dict(made.state_dict())
        ends.append([loss, *model.parameters()])
        assert isinstance(made, kind) and type(made).__name__ == name
    assert all(torch.equal(mine, theirs) for mine, theirs in zip(*ends, strict=True))


# ---- schedules -------------------------------------------------------------------------------------------------------


def four_steps(epochs):
    return int(4 * epochs)


def rates(recipe, steps, own=None, updates=four_steps, losses=(), resume_at=None):
    """The learning rate of each step, from 1. An evaluation with one of the losses follows each."""

    def build():
        optimizer = make_optimizer(recipe, torch.nn.Linear(1, 1), 8, lambda each: torch.optim.SGD(each, lr=1.0))
        return optimizer, make_scheduler(
            recipe, optimizer, updates, BatchGrowth.steady(8), own and (lambda it, *_: own(it))
        )

    (optimizer, scheduler), found = build(), []
    for step in range(steps):
        if step == resume_at:
            states = optimizer.state_dict(), scheduler.state_dict()
            optimizer, scheduler = build()
            optimizer.load_state_dict(states[0])
            scheduler.load_state_dict(states[1])
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
        if losses:
            after_evaluation(scheduler, {"test_loss": losses[step], "f1": -losses[step]})
    return found


@pytest.mark.parametrize("updates", [four_steps, None])
@pytest.mark.parametrize("resume_at", [None, 1, 4])
@pytest.mark.thorough(but="None-four_steps")
def test_linear_decay_after_a_warm_up_in_steps(updates, resume_at):
    recipe = Recipe(schedule="linear", max_steps=6, warmup_steps=2)
    assert rates(recipe, 7, updates=updates, resume_at=resume_at) == [0, 0.5, 1, 0.75, 0.5, 0.25, 0]


@pytest.mark.parametrize(
    ("options", "total"),
    [({}, 20), ({"max_steps": 100}, 100), ({"max_steps": 100, "epochs": 5}, 20), ({"max_steps": 3, "epochs": 2}, 3)],
)
@pytest.mark.thorough(but="options0-20")
def test_a_schedule_ends_with_the_run(options, total):
    recipe = Recipe(schedule="cosine", **options)
    *_, last, after = rates(recipe, total + 1)
    assert recipe.total_steps(four_steps) == total and last > 1e-9 > after


def test_the_step_schedule_decays_by_steps_where_there_are_no_epochs():
    assert rates(Recipe(schedule="step", max_steps=9, gamma=0.5), 9) == [1] * 3 + [0.5] * 3 + [0.25] * 2 + [0.125]


def halving(optimizer):
    return schedulers.ExponentialLR(optimizer, 0.5)


def plateau(optimizer, mode="min"):
    return schedulers.ReduceLROnPlateau(optimizer, mode, factor=0.5, patience=1, threshold=0)


def test_a_named_schedule_replaces_the_tasks_scheduler():
    recipe = Recipe(schedule="linear", max_steps=4)
    assert rates(recipe, 4, own=halving) == pytest.approx([1, 0.75, 0.5, 0.25])


@pytest.mark.parametrize("resume_at", [None, 2, 4])
@pytest.mark.parametrize(
    ("own", "warmup", "expected"),
    [
        (halving, 0, [1, 0.5, 0.25, 0.125, 0.0625]),
        (halving, 2, [0, 0.25, 0.25, 0.125, 0.0625]),
        (lambda it: {"scheduler": halving(it), "interval": "epoch"}, 0, [1] * 4 + [0.5] * 4 + [0.25]),
        (lambda it: {"scheduler": halving(it), "interval": "epoch"}, 2, [0, 0.5, 1, 1, 0.5]),
        (plateau, 0, [1, 1, 1, 0.5, 0.5, 0.25]),
        (lambda it: {"scheduler": plateau(it, "max"), "monitor": "f1"}, 0, [1, 1, 1, 0.5, 0.5, 0.25]),
    ],
)
@pytest.mark.thorough(but="halving-0-expected0-None")
def test_the_scheduler_of_a_task_is_followed(own, warmup, expected, resume_at):
    assert rates(Recipe(warmup_steps=warmup), len(expected), own, losses=[1] * 9, resume_at=resume_at) == expected


@pytest.mark.parametrize(
    ("options", "more", "message"),
    [
        ({"warmup_steps": 1}, {"own": plateau}, "cannot be combined with the task's ReduceLROnPlateau"),
        ({}, {"own": lambda it: plateau(it, "max"), "losses": [1]}, "monitors 'accuracy', but .* gives test_loss, f1"),
        ({}, {"own": lambda it: 0.5}, "must return a torch scheduler"),
        ({}, {"own": lambda it: {"scheduler": halving(it), "frequency": 2}}, "got 'frequency'"),
        ({"schedule": "linear"}, {"updates": None}, "--schedule linear requires --max-steps"),
        ({"warmup_epochs": 1}, {"updates": None}, "--warmup-epochs counts epochs, .* use --warmup-steps"),
        ({"warmup_steps": 21}, {}, r"--warmup-steps must not be longer than the run \(20 steps\)"),
    ],
)
@pytest.mark.thorough(but="options0")
def test_a_schedule_that_cannot_be_followed_is_refused(options, more, message):
    with pytest.raises(ValueError, match=message):
        rates(Recipe(**options), 1, **more)


# ---- the optimiser of a task -----------------------------------------------------------------------------------------


def two_layers():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))


def test_weight_decay_leaves_the_task_its_parameters():
    model = two_layers()
    model[0].requires_grad_(False)
    made = make_optimizer(
        Recipe(weight_decay=0.1), model, 8, lambda all: torch.optim.AdamW([p for p in all if p.requires_grad])
    )
    groups = [([*map(id, group["params"])], group["weight_decay"]) for group in made.param_groups]
    assert groups == [([id(model[1].weight)], 0.1), ([id(model[1].bias)], 0)]


def test_a_task_gets_the_names_and_keeps_the_ratios_of_its_groups():
    def optimizer(named_parameters):
        base, head = ([each for name, each in named_parameters if name[0] == layer] for layer in "01")
        return torch.optim.SGD([{"params": base}, {"params": head, "lr": 1.0}], lr=0.25)

    made = make_optimizer(Recipe(lr=0.5, weight_decay=0.1), two_layers(), 8, optimizer)
    groups = [(len(group["params"]), group["lr"], group["weight_decay"]) for group in made.param_groups]
    assert groups == [(1, 0.5, 0.1), (1, 0.5, 0), (1, 2.0, 0.1), (1, 2.0, 0)]


def test_an_optimiser_class_of_a_task_is_left_as_it_is():
    calls = []

    def counted(step):
        @functools.wraps(step)
        def wrapper(*arguments):
            calls.append(torch.is_grad_enabled())
            return step(*arguments)

        return wrapper

    class Own(torch.optim.Optimizer):
        @counted
        def step(self):
            pass

    made = make_optimizer(Recipe(), two_layers(), 8, lambda parameters: Own(parameters, {"lr": 1.0}))
    made.step()
    assert (type(made), calls) == (Own, [True])
