"""The checks at the start leave no trace in a run, and what they cannot judge is refused."""

import threading
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS  # noqa: E402
from oracle import assert_same_model  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402
from torch.utils.data import DataLoader, default_collate  # noqa: E402

from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.train import ConfigError, Run, Task, fit  # noqa: E402
from hpcdl.train.checkpoint import state  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.task import probing  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :3].argmax(1)
ROWS = [*zip(X, Y, strict=True)]
EVERY_LAYOUT = pytest.mark.parametrize("layout", ["replicated", "sharded optimiser", "sharded model", "stages"])


def network(middle=nn.Tanh):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), middle(), nn.Linear(4, 3)).double()


def usual_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def sgd(parameters):
    return torch.optim.SGD(parameters, 0.1)


def config(**options):
    return from_options({"epochs": 1, "device": "cpu"} | options)


def task_of(make=network, loss=usual_loss, data=None, **fields):
    return Task("probed", make, DataLoader(ROWS, 8) if data is None else data, loss=loss, **{"optimizer": sgd} | fields)


def plain_loop(task):
    model = task.make()
    optimizer = sgd(model.parameters())
    for batch in task.train.loader:
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    return model


# ---- no trace ----


class Remembering(nn.Module):
    """As Transformers' models do, it hooks a layer at its first use. It also keeps a list and a generator."""

    def __init__(self):
        super().__init__()
        self.inner, self.calls, self.generator = nn.Tanh(), [], np.random.default_rng(0)
        self.inner.register_forward_hook(lambda *_: self.calls.append("hook"))

    def forward(self, x):
        if not self.calls:
            self.inner.register_forward_hook(lambda module, inputs, output: 2 * output)
        self.calls.append(self.generator.random())
        return self.inner(x)


@EVERY_LAYOUT
@pytest.mark.thorough(but="replicated")
def test_the_checks_do_not_run_the_model_that_is_trained(comm, layout):
    made = []

    def make():
        made.append(model := network(Remembering))
        made.append(model[1])
        return model

    task = task_of(make, test=(X, Y), measure=lambda model, batch: {"size": model(batch[0]).mean()})
    run = Run(task, config(**LAYOUTS[layout]), comm)
    run.check()
    assert len(made) == 2 and not made[1].calls and len(made[1].inner._forward_hooks) == 1


class Annealed(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, model, batch):
        return usual_loss(model, batch) / self.calls.add_(1).item()


@pytest.mark.parametrize("test", [None, (X, Y)], ids=["untested", "tested"])
def test_a_model_and_a_loss_with_state_get_the_plain_loops_bits(test, comm):
    def task():
        return task_of(lambda: network(Remembering), Annealed(), test=test)

    assert_same_model(fit(task(), config(), MPI.COMM_SELF).model, plain_loop(task()), 0)


def test_a_forward_that_wraps_the_original_is_checked_on_the_copy(comm):
    def make():
        model = network()
        forward = model.forward
        model.forward = lambda x: forward(2 * x)
        return model

    assert_same_model(fit(task_of(make), config(), comm).model, plain_loop(task_of(make)))


def test_a_copy_may_write_to_its_frozen_parameters(comm):
    model = network().requires_grad_(False)
    with probing.throwaway(model) as duplicate:
        duplicate[0].weight.add_(1)
        assert torch.equal(duplicate[0].weight, model[0].weight + 1)
    assert_same_model(model, network(), 0)


class Merging(nn.Linear):
    """As loralib's layer, it adds its adapter to its frozen weight in evaluation mode."""

    def __init__(self):
        super().__init__(4, 41)
        self.weight.requires_grad_(False)

    def train(self, mode=True):
        self.weight.data += (self.training - mode) * self.bias.data[:, None]
        return super().train(mode)


def with_base(layer=lambda: nn.Linear(4, 41).requires_grad_(False)):
    torch.manual_seed(0)
    return nn.Sequential(layer(), nn.Linear(41, 4).requires_grad_(False), nn.Linear(4, 3)).double()


def test_a_copy_shares_large_frozen_parameters_and_leaves_them_alone(comm, monkeypatch):
    monkeypatch.setattr(probing, "COPIED_BYTES", 0)
    model = with_base(Merging)
    with probing.throwaway(model) as duplicate:
        pairs = zip(model.named_parameters(), duplicate.parameters(), strict=True)
        assert [name for (name, own), copied in pairs if own.is_set_to(copied)] == ["0.weight", "1.weight"]
        duplicate.eval()
    assert_same_model(model, with_base(Merging), 0)


def test_a_copy_does_not_share_an_embedding_that_renormalises(comm, monkeypatch):
    monkeypatch.setattr(probing, "COPIED_BYTES", 0)
    model = nn.Embedding.from_pretrained(X.clone(), max_norm=0.1)
    with probing.throwaway(model) as duplicate:
        duplicate(Y)
    assert torch.equal(model.weight, X)


@EVERY_LAYOUT
@pytest.mark.thorough
def test_shared_parameters_change_neither_the_verdict_nor_the_training(comm, monkeypatch, layout):
    def trained(loss):
        return fit(task_of(with_base, loss, test=(X, Y)), config(**LAYOUTS[layout]), comm).history[-1].test_loss

    def refusal():
        with pytest.raises(ConfigError, match="weighted mean of its parts") as refused:
            trained(masked)
        return str(refused.value)

    with_copies = trained(usual_loss), refusal()
    monkeypatch.setattr(probing, "COPIED_BYTES", 0)
    assert (trained(usual_loss), refusal()) == with_copies


@pytest.mark.thorough
def test_a_sharded_copy_shares_large_frozen_shards_and_frees_the_others(comm, monkeypatch):
    def loss(model, batch):
        first_shards.setdefault(model, model[1].weight.to_local().data_ptr())
        return usual_loss(model, batch)

    first_shards = {}
    monkeypatch.setattr(probing, "COPIED_BYTES", 0)
    fit(task_of(with_base, loss), config(**LAYOUTS["sharded model"]), comm)
    duplicate, model = first_shards
    assert first_shards[duplicate] == first_shards[model]
    assert not duplicate[2].weight.to_local().untyped_storage().nbytes()


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_collator_gets_the_global_batch_and_not_two_ranks_parts(comm):
    def collate(samples):
        sizes.add(len(samples))
        return default_collate(samples)

    sizes = set()
    fit(task_of(data=DataLoader(ROWS * 3, 48, collate_fn=collate)), config(), comm)
    assert sizes == {48, 16}


@pytest.mark.thorough
@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("kind", ["indexed", "stream"])
def test_a_collator_gets_only_batches_of_this_run_or_of_one_process(comm, kind):
    sizes = set()

    def collate(samples):
        sizes.add(len(samples))
        return default_collate(samples)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(ROWS[:24])

    train, test = (DataLoader(Stream() if kind == "stream" else ROWS[:24], 12, collate_fn=collate) for _ in range(2))
    fit(task_of(data=train, test=test), config(), comm)
    assert sizes == {12, 12 // comm.size}


# ---- the loss ----


def masked(model, batch):
    weights = batch[0][:, 0].exp()
    return (cross_entropy(model(batch[0]), batch[1], reduction="none") * weights).sum() / weights.sum()


def only_in_training(model, batch):
    assert model.training
    return masked(model, batch)


def contrastive(model, batch):
    first, second = (model(batch[0] + 0.01 * torch.randn_like(batch[0])) for _ in range(2))
    return cross_entropy(first @ second.T, torch.arange(len(first)))


def zero_head():
    model = network()
    for parameter in model[2].parameters():
        nn.init.zeros_(parameter)
    return model


def locked():
    model = network()
    model.lock = threading.Lock()
    return model


def by_another_name():
    model = network()
    return {"make": lambda: model, "loss": lambda _, batch: usual_loss(model, batch)}


REFUSED = {
    "training mode": (lambda: {"loss": only_in_training}, "sum, count"),
    "a term of training": (lambda: {"loss": lambda m, b: (masked if m.training else usual_loss)(m, b)}, "sum, count"),
    "zero head": (lambda: {"make": zero_head, "loss": masked}, "sum, count"),
    "noise": (lambda: {"loss": contrastive}, "in-batch negatives"),
    "no copy": (lambda: {"make": locked, "test": (X, Y)}, "deepcopy fails"),
    "another name": (by_another_name, "another name"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", REFUSED)
def test_a_loss_that_differs_or_cannot_be_checked_is_refused_unless_it_is_allowed_or_not_split(comm, name):
    fields, cause = REFUSED[name]
    with pytest.raises(ConfigError, match=f"(?s){cause}.*--allow loss"):
        fit(task_of(**fields()), config(), comm)
    assert fit(task_of(**fields()), config(allow="loss"), comm).status == 0
    alone = fit(task_of(**fields()), config(), MPI.COMM_SELF).model
    if name != "noise":
        assert_same_model(alone, plain_loop(task_of(**fields())))


@pytest.mark.parametrize("layout", ["sharded model", "stages"])
@pytest.mark.thorough
def test_a_head_of_zeros_hides_nothing_in_a_divided_model(comm, layout):
    with pytest.raises(ConfigError, match="--allow loss"):
        fit(task_of(zero_head, masked), config(**LAYOUTS[layout]), comm)


@pytest.mark.parametrize("layout", ["sharded model", "replicas of a stage"])
@pytest.mark.thorough
def test_a_divided_model_that_cannot_be_copied_is_refused_unless_it_is_allowed(comm, layout):
    def make():
        model = network()
        model[0].lock = threading.Lock()
        return model

    task = task_of(make, test=(X, Y), measure=lambda model, batch: {"size": model(batch[0]).mean()})
    with pytest.raises(ConfigError, match=r"(?s)deepcopy fails.*--allow loss"):
        fit(task, config(**LAYOUTS[layout]), comm)
    assert fit(task, config(allow="loss", **LAYOUTS[layout]), comm).status == 0


@pytest.mark.thorough
@pytest.mark.parametrize("make", [network, zero_head])
def test_cross_entropies_with_one_divisor_count_as_one(comm, make):
    def loss(model, batch):
        scores = model(batch[0])
        return sum(cross_entropy(factor * scores, batch[1], ignore_index=2) for factor in (1, 0.4))

    task = task_of(make, loss)
    assert_same_model(fit(task, config(), comm).model, plain_loop(task))


def test_an_error_of_the_loss_is_reported_before_the_option_that_skips_the_check(comm):
    with pytest.raises(ConfigError, match=r"(?s)^correct the error .* no attribute 'scores'.*--allow loss"):
        fit(task_of(loss=lambda model, batch: model(batch[0]).scores), config(), comm)


@pytest.mark.thorough
def test_a_measure_that_is_no_mean_is_refused_whatever_the_first_weights_predict(comm):
    def measure(model, batch):
        found, true = model(batch[0]).argmax(1) == 0, batch[1] == 0
        return {"f1": 2 * (found & true).sum() / (found.sum() + true.sum()).clamp(min=1)}

    def make(seed):
        torch.manual_seed(seed)
        return nn.Linear(4, 3).double()

    for seed in range(12):
        with pytest.raises(ConfigError, match="'f1' of measure"):
            Run(task_of(partial(make, seed), test=(X, Y), measure=measure), config(), comm).check()


def test_a_padding_collator_is_named(comm):
    def pad(samples):
        return nn.utils.rnn.pad_sequence(samples, batch_first=True)

    data = DataLoader([X[: 1 + index] for index in range(16)], 8, collate_fn=pad)
    with pytest.raises(ConfigError, match=r"^pad to one fixed length"):
        fit(task_of(loss=lambda model, x: model(x[:, -1]).square().mean(), data=data), config(), comm)


# ---- batch norm ----


def with_norm():
    return network(lambda: nn.BatchNorm1d(4))


CALLS = {
    "bags": lambda model, x: torch.stack([model(X[:3] + row).amax(0) for row in x]),
    "ghost batches of a rank's size": lambda model, x: torch.cat([model(part) for part in x.split(4)]),
    "small ghost batches": lambda model, x: torch.cat([model(part) for part in x.split(2)]),
    "halves": lambda model, x: torch.cat([model(part) for part in x.chunk(2)]),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", CALLS)
def test_a_batch_norm_that_is_called_on_parts_of_a_batch_is_refused(comm, name):
    task = task_of(with_norm, lambda model, batch: cross_entropy(CALLS[name](model, batch[0]), batch[1]))
    with pytest.raises(ConfigError, match=r"^pass --allow batch-norm"):
        Run(task, config(), comm).check()
    if name != "halves":
        trained = fit(task, config(allow="batch-norm"), comm).model
        torch.testing.assert_close([*trained.parameters()], [*plain_loop(task).parameters()])


def test_a_batch_norm_may_be_called_on_each_view_and_on_a_constant(comm):
    def loss(model, batch):
        return ((model(batch[0]) - model(batch[0].flip(1))) @ model(X[:3]).T).square().mean()

    task = task_of(with_norm, loss)
    torch.testing.assert_close([*fit(task, config(), comm).model.parameters()], [*plain_loop(task).parameters()])


# ---- the optimiser, and stored runs ----


@EVERY_LAYOUT
@pytest.mark.thorough(but="replicated")
def test_an_optimizer_whose_argument_is_model_gets_the_model(comm, layout):
    def optimizer(model):
        return sgd([{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.0}])

    def by_name(named_parameters):
        return sgd([{"params": [each], "lr": 0.1 * name.startswith("0")} for name, each in named_parameters])

    tasks = (task_of(optimizer=function, test=(X, Y)) for function in (optimizer, by_name))
    first, second = (fit(task, config(**LAYOUTS[layout]), comm).history[-1].test_loss for task in tasks)
    assert first == second


@pytest.mark.thorough
@pytest.mark.parametrize("is_old", [True, False])
def test_a_run_of_an_earlier_release_is_not_refused_by_the_newer_checks(comm, folder, monkeypatch, is_old):
    def save_as_released(folder, sampler, **parts):
        old = {key: value for key, value in sampler.items() if key != "first_checks" or not is_old}
        return save_checkpoint(folder, sampler=old | {"allowed": []}, **parts)

    save_checkpoint = state.save_checkpoint
    options = {"checkpoint": folder, "resume": True}
    with monkeypatch.context() as patch:
        patch.setattr(state, "save_checkpoint", save_as_released)
        fit(task_of(loss=only_in_training), config(allow="loss", **options), comm)
    for epochs in (2, 3):
        with nullcontext() if is_old else pytest.raises(ConfigError, match="--allow loss"):
            assert len(fit(task_of(loss=only_in_training), config(epochs=epochs, **options), comm).history) == epochs


@pytest.mark.thorough
def test_an_earlier_run_with_an_enclosed_generator_is_not_resumed_without_its_migration(comm, folder, monkeypatch):
    def save_as_released(folder, sampler, **parts):
        return save_checkpoint(folder, sampler=sampler | {"first_checks": True}, **parts)

    def collate(samples):
        x, y = default_collate(samples)
        return x + generator.normal(), y

    generator = np.random.default_rng(0)
    save_checkpoint = state.save_checkpoint
    monkeypatch.setattr(state, "save_checkpoint", save_as_released)
    task = task_of(data=DataLoader(ROWS, 8, collate_fn=collate))
    fit(task, config(checkpoint=folder), comm)
    with pytest.raises(CheckpointError, match="resume=True"):
        Run(task, config(), comm).resume(folder)


@pytest.mark.thorough
def test_a_resume_on_other_ranks_compares_a_collators_first_samples(comm, folder):
    class Shifted(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index] + shift, Y[index]

    def resume(epochs, comm):
        task = task_of(data=DataLoader(Shifted(), 8, shuffle=True, collate_fn=lambda rows: default_collate(rows)))
        return fit(task, config(epochs=epochs, checkpoint=folder, resume=True), comm)

    shift = 0
    resume(1, comm)
    alone = comm.rank == 0 and resume(2, MPI.COMM_SELF)
    assert comm.bcast(alone and len(alone.history)) == 2
    shift = 1
    with pytest.raises(CheckpointError, match="data has changed"):
        resume(3, comm)


@pytest.mark.thorough
@pytest.mark.parametrize("watch", [torch.Tensor.retain_grad, lambda x: x.register_hook(lambda _: None)])
def test_a_loss_that_watches_the_gradient_of_an_activation_trains_as_in_a_plain_loop(comm, watch):
    def loss(model, batch):
        scores = model(batch[0])
        watch(scores)
        return cross_entropy(scores, batch[1])

    task = task_of(loss=loss)
    assert_same_model(fit(task, config(), comm).model, plain_loop(task))
