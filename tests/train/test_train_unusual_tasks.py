"""Losses and models that users write in other ways than the oracle's tasks still train as in a plain loop."""

from functools import partial
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy, mse_loss, nll_loss  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset, default_collate  # noqa: E402

from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train.config import FederatedConfig, LocalConfig, PipelineConfig, SameResultConfig, SyncConfig  # noqa: E402
from hpcdl.train.task.definition import _schedule  # noqa: E402

pytestmark = pytest.mark.ranks(2)
X = torch.randn(24, 2, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = torch.tensor([[1, 1]] * 9 + [[2, 0], [1, 2], [0, 2]] + [[0, 0]] * 6 + [[2, 1], [0, 1], [2, 2]] * 2)
"""The first samples, which the check at the start sees, show neither padding (0) nor class weights."""
WEIGHTS = torch.tensor([0.25, 1, 7.5], dtype=torch.float64)


def linear():
    return nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)).double()


def frozen_norm():
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(2).eval(), nn.Dropout().eval(), nn.Linear(5, 3)).double()


def plain(model, batch, **options):
    return cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten(), **options)


def penalised(model, batch):
    x = batch[0].clone().requires_grad_()
    return torch.autograd.grad(model(x).sum(), x, create_graph=True)[0].square().mean()


def nested(rows):
    x, y = default_collate(rows)
    return {"x": x, "targets": {"y": y.masked_fill(y == 0, -100)}}


CASES = {
    "class weights": {"loss": lambda m, b: plain(m, b, weight=WEIGHTS, label_smoothing=0.1)},
    "ignore_index": {"loss": lambda m, b: nn.CrossEntropyLoss(ignore_index=0)(m(b[0]).mT, b[1])},
    "nll_loss": {"loss": lambda m, b: nll_loss(m(b[0]).mT.log_softmax(1), b[1], WEIGHTS, ignore_index=0)},
    "skips": {"loss": lambda m, b: plain(m, b, ignore_index=0) if b[1].any() else 0.0},
    "with decay": {"loss": lambda m, b: plain(m, b, weight=WEIGHTS) + m[0].weight.square().sum() / 9},
    "nested labels": {"loss": lambda m, b: plain(m, (b["x"], b["targets"]["y"])), "collate": nested},
    "dict": {"loss": plain, "own": lambda m, b: {"loss": plain(m, b)}},
    "model output": {"loss": plain, "own": lambda m, b: SimpleNamespace(loss=plain(m, b))},
    "regression": {"loss": lambda m, b: mse_loss(m(b[0]), b[0][..., :3]), "y": X},
    "gradient penalty": {"loss": penalised},
    "frozen batch norm": {"loss": plain, "model": frozen_norm},
    "classes second": {
        "loss": lambda m, b: cross_entropy(m(b[0]), b[1].long()),
        "own": Task.loss,
        "model": lambda: nn.Conv1d(2, 3, 3).double(),
        "y": Y.int(),
    },
}


def optimizer(parameters):
    return torch.optim.SGD(parameters, 0.1)


def compare(comm, mode, loss, own=None, model=linear, collate=None, y=Y):
    loader = DataLoader(TensorDataset(X, y), 12, collate_fn=collate)
    torch.manual_seed(0)
    expected = model()
    stepper = optimizer(expected.parameters())
    for batch in [*loader] * 2:
        stepper.zero_grad()
        loss(expected, batch).backward()
        stepper.step()
    task = Task("unusual", model, loader, loader, loss=own or loss, optimizer=optimizer)
    result = fit(task, TrainConfig(recipe=Recipe(epochs=2), mode=mode, micro_batch=3, device="cpu"), comm)
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), atol=1e-5, rtol=0)
    whole = loss(expected, (collate or default_collate)([*loader.dataset]))
    assert result.history[-1].test_loss == pytest.approx(whole.item(), rel=1e-4)
    return result, expected


@pytest.mark.parametrize("mode", [SyncConfig(), SameResultConfig()], ids=["sync", "exact"])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.thorough(but="class weights-sync")
def test_it_is_the_plain_loop(comm, case, mode):
    compare(comm, mode, **CASES[case])


@pytest.mark.usefixtures("world")
@pytest.mark.parametrize("case", ["class weights", "frozen batch norm"])
@pytest.mark.thorough
def test_in_a_pipeline(comm, case):
    options = CASES[case]
    loader = DataLoader(TensorDataset(X, Y), 12)
    task = Task("unusual", options.get("model", linear), loader, loader, loss=options["loss"], optimizer=optimizer)
    result = fit(task, TrainConfig(recipe=Recipe(epochs=2), mode=PipelineConfig(), micro_batch=3), comm)
    expected, _ = compare(comm, SyncConfig(), **options)
    assert result.history[-1].test_loss == pytest.approx(expected.history[-1].test_loss)


def test_class_weights_do_not_weight_the_accuracy(comm):
    result, model = compare(comm, SyncConfig(), **CASES["class weights"])
    assert result.history[-1].accuracy == pytest.approx((model(X).argmax(-1) == Y).double().mean().item())


@pytest.mark.parametrize("mode", [LocalConfig(), FederatedConfig(clients=2)], ids=["local", "federated"])
@pytest.mark.thorough(but="local")
def test_a_batch_norm_stays_frozen_in_other_modes(comm, mode):
    result = fit(Task("frozen", frozen_norm, (X, Y)), TrainConfig(recipe=Recipe(epochs=1), mode=mode), comm)
    assert not result.model[1].running_mean.any()


@pytest.mark.parametrize("part", [lambda model: model, lambda model: model[0]], ids=["model", "backbone"])
@pytest.mark.thorough(but="model")
def test_what_a_loader_has_left_in_evaluation_mode_trains(comm, part):
    def model():
        made = nn.Sequential(frozen_norm(), nn.Identity())
        part(made).eval()
        return made

    result = fit(Task("loaded", model, (X, Y)), TrainConfig(recipe=Recipe(epochs=1)), comm)
    assert result.model[0][1].running_mean.any()


@pytest.mark.thorough
def test_runs_that_end_inside_epochs_resume_to_the_same_early_stop_and_plateaus(comm, folder):
    def plateau(optimizer):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)

    def run(steps=None, **options):
        scheduler = partial(_schedule, plateau)  # as a task file's
        task = Task("worse", linear, (X, Y * 0), (X, Y * 0 + 1), optimizer=optimizer, scheduler=scheduler)
        return fit(
            task, TrainConfig(recipe=Recipe(epochs=9, max_steps=steps), batch_size=8, early_stopping=3, **options), comm
        )

    expected = run()
    for steps in 4, 7, None:
        result = run(steps, checkpoint=folder, resume=True)
    assert (len(expected.history), result.stopped_by) == (4, expected.stopped_by)
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"loss": lambda m, b: (plain(m, b), m(b[0]).square().mean())}, "return the loss alone.* is not one"),
        ({"loss": lambda m, b: (plain(m, b), {"aux": 1})}, "got a dict. Return the loss alone"),
        ({"loss": lambda m, b: plain(m, b).detach()}, "does not depend on a trainable parameter"),
        ({"make": lambda: linear().requires_grad_(False)}, "no parameter to train"),
        ({"train": (X, X[..., :3])}, "define loss.* for regression"),
    ],
)
@pytest.mark.thorough(but="given0")
def test_mistakes_are_named(comm, given, message):
    with pytest.raises((TypeError, ValueError), match=message):
        fit(Task(**{"name": "wrong", "make": linear, "train": (X, Y)} | given), TrainConfig(), comm)
