"""Batch norm sees the global batch, and what depends on how a batch is split is refused unless it is allowed."""

from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS, SUMS, trained  # noqa: E402
from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.train import Callback, ConfigError, Run, Task, fit  # noqa: E402
from hpcdl.train.checkpoint import state  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]

WAYS = {
    **{name: LAYOUTS[name] for name in ("replicated", "sharded optimiser", "sharded model")},
    **{name: SUMS[name] for name in ("buckets", "compressed")},
}
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(19, 4, generator=GENERATOR).double() * torch.linspace(0.5, 2, 19)[:, None]
Y = (X[:, 0] > 0).long()
"""In batches of 8, the last has 3 samples, which leaves a rank idle."""


def network(norm=lambda: nn.BatchNorm1d(6)):
    return nn.Sequential(nn.Linear(4, 6), norm(), nn.Tanh(), nn.Linear(6, 2)).double()


def plain():
    return network(nn.Identity)


def config(**options):
    return from_options({"epochs": 2, "batch_size": 8, "optimizer": "sgd", "lr": 0.1, "device": "cpu"} | options)


def model_of(comm, make=network, data=(X, Y), loss=None, **options):
    return fit(Task("norm", make, data, **({"loss": loss} if loss else {})), config(**options), comm).model


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.thorough(but="0-np2")
@pytest.mark.exhaustive(but=["0-np2", "1-np3", "3-np3", "7-np3", "9-np2"])
def test_a_task_with_batch_norm_is_the_plain_loop(comm, folder, seed):
    case = generate(seed, batch_norm=True, micro_batch=None)
    if case.container in ("collator", "stream loader"):  # which pads each rank's part to another length
        case = replace(case, container="dataset")
    options = [*WAYS.values()][seed % len(WAYS)] | {"activation_checkpointing": seed % 2 == 1}
    result, expected = trained(case, comm, folder, options), plain_loop(case)
    assert_same_model(result.model, expected.model, 1e-6 if "compress" in options else 1e-9, case)
    assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-6)


class Activated(nn.BatchNorm1d):
    keeps_samples_apart = True

    def forward(self, x):
        return super().forward(x).relu()


def penalised(model, batch):
    x = batch[0].clone().requires_grad_(torch.is_grad_enabled())
    scores = model(x)
    slope = torch.autograd.grad(scores.sin().sum(), x, create_graph=True)[0] if x.requires_grad else 0 * x
    return functional.cross_entropy(scores, batch[1]) + slope.square().mean()


def frozen_stem():
    model = network()
    model[:2].requires_grad_(False)
    return model


UNUSUAL = {
    "a rank without targets": {"data": (X, Y.masked_fill(torch.arange(19) % 4 > 0, -100))},
    "subclass": {"make": lambda: network(lambda: Activated(6, momentum=None))},
    "gradient penalty": {"loss": penalised},
    "frozen weights": {"make": frozen_stem},
    "idle shard": {"shard": "optimizer"},
    "recomputed filler": {"activation_checkpointing": True},
    "compiled": {"compile": True},
}


@pytest.mark.parametrize("name", UNUSUAL)
@pytest.mark.thorough(but="a rank without targets")
@pytest.mark.exhaustive(only="compiled")
def test_an_unusual_batch_norm_gives_one_ranks_plain_model(comm, name):
    ours, alone = model_of(comm, **UNUSUAL[name]), model_of(MPI.COMM_SELF, **UNUSUAL[name])
    assert_same_model(ours, alone)
    assert type(ours[1]) is type(alone[1])


@pytest.mark.parametrize(("is_frozen", "calls"), [(False, 2), (True, 0)])
def test_a_layer_makes_two_calls_in_a_step_and_a_frozen_one_none(comm, monkeypatch, is_frozen, calls):
    class Counting:
        def __getattr__(self, name):
            made.extend([name] * (name != "size"))
            return getattr(hpcdl, name)

    made = []
    monkeypatch.setattr("hpcdl.torch.global_statistics.hpcdl", Counting())
    model_of(comm, lambda: network(lambda: nn.BatchNorm1d(6).train(not is_frozen)), max_steps=1)
    assert len(made) == calls


def norm_with_bound_forward():
    layer = nn.BatchNorm1d(6)
    layer.forward = layer.forward
    return layer


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"same_result": True, "batch_size": 16}, "--same-result cuts"),
        (LAYOUTS["stages"], "--mode pipeline cuts"),
        ({"make": lambda: network(lambda: nn.BatchNorm1d(6, track_running_stats=False))}, "running statistics"),
        ({"make": lambda: network(norm_with_bound_forward)}, "forward was replaced"),
    ],
    ids=["exact", "stages", "no statistics", "replaced forward"],
)
@pytest.mark.thorough
def test_a_batch_norm_that_cannot_see_the_global_batch_is_refused_unless_allowed(comm, options, reason):
    with pytest.raises(ConfigError, match=f"batch norm '1' .*{reason}.*--allow batch-norm"):
        model_of(comm, **options)
    model_of(comm, **options, max_steps=1, allow="batch-norm")
    model_of(comm, **options, max_steps=1, micro_batch=4)


@pytest.mark.parametrize("way", ["replicated", "sharded optimiser", "sharded model"])
@pytest.mark.parametrize("other", [nn.Identity, lambda: nn.BatchNorm1d(6)], ids=["none", "another"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["another-sharded optimiser", "another-sharded model", "none-sharded model"])
def test_ranks_that_run_other_layers_are_all_told_of_the_option(comm, way, other):
    class Either(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.second = nn.BatchNorm1d(6, affine=False), other()

        def forward(self, x):
            return self.second(x) if comm.rank and self.training else self.first(x)

    with pytest.raises(hpcdl.MismatchError, match=r"^Turn off LayerDrop .* --allow batch-norm"):
        model_of(comm, lambda: network(Either), **WAYS[way])


@pytest.mark.parametrize("way", ["replicated", "sharded optimiser", "sharded model"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sharded model")
def test_a_layer_that_only_some_ranks_losses_use_is_refused(comm, way):
    def loss(model, batch):
        hidden = model[0](batch[0])
        normalised = model[1](hidden)
        return functional.cross_entropy(model[3](hidden if comm.rank and model.training else normalised), batch[1])

    with pytest.raises(hpcdl.MismatchError, match="--allow batch-norm"):
        model_of(comm, loss=loss, **WAYS[way])


@pytest.mark.parametrize("options", [SUMS["exact"], LAYOUTS["replicas of a stage"]], ids=["exact", "pipeline"])
@pytest.mark.thorough(but="exact")
def test_a_batch_norm_that_is_unfrozen_later_is_refused_in_micro_batches(comm, options):
    class Unfreezing(Callback):
        def on_step(self, run, result):
            steps.append(result)
            run.model.train()

    steps, task = [], Task("norm", lambda: network(lambda: nn.BatchNorm1d(6).eval()), (X, Y))
    with pytest.raises(ConfigError, match=r"batch norm '1' .*cuts.*--allow batch-norm"):
        fit(task, config(batch_size=16, **options), comm, callbacks=[Unfreezing()])
    assert len(steps) == 1


# ---- losses and metrics ----


def dice(model, batch):
    said = model(batch[0]).softmax(1)[:, 1]
    return 1 - (2 * (said * batch[1]).sum() + 1) / (said.sum() + batch[1].sum() + 1)


def noisy_sum(model, batch):
    return functional.cross_entropy(model(batch[0] + 0.01 * torch.randn_like(batch[0])), batch[1], reduction="sum")


def f1(model, batch):
    said = model(batch[0]).argmax(1)
    return {"f1": 2 * (said * batch[1]).sum() / (said.sum() + batch[1].sum()).clamp(min=1)}


SPLITS = {**LAYOUTS, "exact": SUMS["exact"], "local micro-batches": {"mode": "local", "micro_batch": 4}}


@pytest.mark.parametrize("split", SPLITS)
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["replicated", "stages", "local micro-batches", "sharded model"])
def test_a_loss_or_measure_of_the_whole_batch_is_refused_unless_allowed(comm, split):
    remedies = {"Dice loss": {"loss": dice}, "It is a sum": {"loss": noisy_sum}, r"in metrics\(\)": {"measure": f1}}
    for remedy, functions in remedies.items():
        task = Task("whole", plain, (X, Y), (X, Y), **functions)
        with pytest.raises(ConfigError, match=f"{remedy}.*--allow loss"):
            fit(task, config(batch_size=32, **SPLITS[split]), comm)
    assert fit(task, config(allow="loss", max_steps=1, **SPLITS[split]), comm).status == 0


@pytest.mark.thorough
def test_a_loss_of_the_whole_batch_is_refused_beside_an_embedding_that_renormalises(comm):
    def make():
        return nn.Sequential(nn.Embedding(19, 4, max_norm=0.5), plain()).double()

    run = Run(Task("rows", make, (torch.arange(19), Y), loss=dice), config(), comm)
    with pytest.raises(ConfigError, match="--allow loss"):
        run.check()
    assert run.model[0].weight.norm(dim=1).min() > 0.5


@pytest.mark.thorough
def test_a_measure_is_checked_on_as_many_samples_in_small_micro_batches(comm):
    test = torch.cat([X[:1].expand(10, 4), X]), torch.cat([Y[:1].expand(10), Y])
    with pytest.raises(ConfigError, match="'f1' of measure"):
        fit(Task("whole", plain, (X, Y), test, measure=f1), config(micro_batch=2), comm)


@pytest.mark.thorough
def test_a_measure_that_is_a_mean_of_random_values_is_accepted(comm):
    def noisy(model, batch):
        return {"noisy": model(batch[0] + torch.randn_like(batch[0])).square().mean()}

    Run(Task("noisy", plain, (X, Y), (X, Y), measure=noisy), config(), comm).check()


@pytest.mark.thorough
def test_a_batch_that_is_not_split_may_have_any_loss_and_measure(comm):
    task = Task("whole", plain, (X, Y), (X, Y), loss=dice, measure=f1)
    assert fit(task, config(max_steps=1), MPI.COMM_SELF).status == 0
    assert fit(task, config(max_steps=1, mode="local", eval_batch_size=8), comm).status == 0
    with pytest.raises(ConfigError, match="--allow loss"):
        fit(task, config(micro_batch=4), MPI.COMM_SELF)


SQUARED_MEAN = """
import torch
def model():
    return torch.nn.Linear(1, 1)
def data():
    return [(torch.arange(21.0)[:, None], torch.zeros(21))] * 2
def loss(model, batch):
    return 0 * model(batch[0]).mean() + batch[0].mean() ** {loss}
def measure(model, batch):
    return dict(moment=batch[0].mean() ** {measure})
"""


@pytest.mark.parametrize("name", ["test_loss", "moment"])
@pytest.mark.thorough(but="moment")
def test_evaluate_gives_one_processs_figure_for_what_is_no_mean(comm, command, folder, name):
    if comm.rank == 0:
        powers = {"loss": 1, "measure": 2} if name == "moment" else {"loss": 2, "measure": 1}
        (folder / "task.py").write_text(SQUARED_MEAN.format(**powers))
    comm.Barrier()
    printed = command("evaluate", folder / "task.py", "--batch-size", 8).stdout.split()
    expected = sum(batch.mean() ** 2 * len(batch) for batch in torch.arange(21.0).split(8)) / 21
    assert float(printed[printed.index(name) + 1]) == pytest.approx(float(expected))


@pytest.mark.parametrize("began", ["in an earlier release", "with the option", "on one rank"])
@pytest.mark.thorough
def test_a_run_resumes_as_it_began(comm, folder, monkeypatch, began):
    task, allowed = Task("whole", network, (X, Y), loss=dice), {"allow": "loss,batch-norm"}
    if began == "on one rank":
        folder /= str(comm.rank)
        fit(task, config(max_steps=1, checkpoint=folder), MPI.COMM_SELF)
        with pytest.raises(ConfigError, match="--allow loss"):
            fit(task, config(checkpoint=comm.bcast(folder), resume=True), comm)
        return
    with monkeypatch.context() as patch:
        if began == "in an earlier release":
            loop_state = state.loop_state
            patch.setattr(state, "loop_state", lambda run: {k: v for k, v in loop_state(run).items() if k != "allowed"})
        fit(task, config(max_steps=1, checkpoint=folder, **allowed), comm)
    fit(task, config(max_steps=2, checkpoint=folder, resume=True), comm)
    run = Run(task, config(), comm)
    run.resume(folder)
    assert_same_model(run.fit().model, fit(task, config(**allowed), comm).model, 0)
