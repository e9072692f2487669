"""A training set is an object that changes between epochs, and a resume continues the unbroken run or is refused."""

import random
from itertools import count, islice

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils import data as td  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.torch.checkpoint import CheckpointError, save_checkpoint  # noqa: E402
from hpcdl.train import Callback, Run, Task  # noqa: E402
from hpcdl.train.checkpoint import state  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = pytest.mark.ranks(2)

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X.argmax(1)
EPOCHS = 3
MODES = {
    "local": {"mode": "local", "every": 1},
    "federated": {"mode": "federated", "clients": 2, "fraction": 1.0},
    "backup-workers": {"mode": "backup-workers", "backups": 0},
    "pipeline": {"mode": "pipeline"},
    "sharded": {"shard": "model"},
}


class Rows(td.Dataset):
    def __init__(self, growth=0):
        self.length, self.growth, self.scale, self.shift, self.epochs = 12, growth, 1.0, 0, []

    def set_epoch(self, epoch):
        self.epochs.append(epoch)
        self.scale *= 0.8
        self.length += self.growth

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return X[index] * self.scale + self.shift, Y[index]


class Stream(Rows, td.IterableDataset):
    def __iter__(self):
        return map(self.__getitem__, range(self.length))


class Window(td.Sampler):
    def __init__(self):
        self.start, self.order = 0, [*range(8)]

    def set_epoch(self, epoch):
        random.Random(epoch).shuffle(self.order)

    def __iter__(self):
        return (self.start + index for index in self.order)


def model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)).double()


def sgd(parameters):
    return torch.optim.SGD(parameters, 0.3)


def halving(optimizer):
    return torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)


def shift(loader, epochs):
    loader.dataset.shift = epochs


def relabel(loader, epochs):
    loader.dataset.tensors = X, (Y + epochs) % 4


def lengthen(loader, epochs):
    loader.dataset.length = 12 + 4 * epochs


def slide(loader, epochs):
    loader.sampler.start = epochs


def recollate(loader, epochs):
    loader.collate_fn = lambda rows: td.default_collate([(x + epochs, y) for x, y in rows])


CASES = {
    "workers": (lambda: td.DataLoader(Rows(), 4, num_workers=1), shift),
    "persistent": (lambda: td.DataLoader(Rows(), 4, num_workers=1, persistent_workers=True), lambda *_: None),
    "tensors": (lambda: td.DataLoader(td.TensorDataset(X, Y), 8), relabel),
    "length": (lambda: td.DataLoader(Rows(), 4, shuffle=True, generator=torch.Generator().manual_seed(1)), lengthen),
    "sampler": (lambda: td.DataLoader(Rows(), 4, sampler=Window()), slide),
    "collator": (lambda: td.DataLoader(Rows(), 4), recollate),
    "stream": (lambda: td.DataLoader(Stream(), 4), lengthen),
}


class Change(Callback):
    """Changes the data after each epoch, and forgets that on a resume."""

    def __init__(self, loader, change):
        self.loader, self.change, self.epochs = loader, change, 0

    def on_epoch(self, run, figures):
        self.epochs = run.progress.epoch
        self.change(self.loader, self.epochs)


class RestoredChange(Change):
    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]
        self.change(self.loader, self.epochs)


def trained(comm, train, callbacks=(), test=None, scheduler=None, **options):
    task = Task("rows", model, train, test, optimizer=sgd, scheduler=scheduler)
    return Run(task, from_options({"epochs": EPOCHS, "device": "cpu", **options}), comm, callbacks=callbacks).fit(
        check=False
    )


def changed(comm, name, kind=RestoredChange, **options):
    make, change = CASES[name]
    loader = make()

    def scheduler(optimizer, *lengths):
        return {"scheduler": halving(optimizer), "interval": "epoch"}

    return trained(comm, loader, [kind(loader, change)], scheduler=scheduler, **options)


def plain_loop(name):
    make, change = CASES[name]
    given, network = make(), model()
    optimizer = sgd(network.parameters())
    scheduler = halving(optimizer)
    for epoch in range(EPOCHS):
        for each in (given.dataset, given.sampler):
            getattr(each, "set_epoch", int)(epoch)
        for x, y in td.DataLoader(given.dataset, 4) if given.num_workers else given:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(network(x), y).backward()
            optimizer.step()
        scheduler.step()
        change(given, epoch + 1)
    return network


@pytest.mark.parametrize("name", CASES)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="persistent")
def test_changes_give_a_plain_loop_and_a_resume_the_same_bits(comm, folder, name):
    unbroken = changed(comm, name, checkpoint=str(folder), checkpoint_every=1, keep_checkpoints=20).model.state_dict()
    torch.testing.assert_close(unbroken, plain_loop(name).state_dict(), rtol=0, atol=1e-12)
    checkpoints = comm.bcast(sorted(folder.glob("checkpoint-*")))
    for path in checkpoints[-4:-1]:  # within an epoch, and between two
        resumed = changed(comm, name, checkpoint=str(path), resume=True, keep_checkpoints=20).model.state_dict()
        torch.testing.assert_close(resumed, unbroken, rtol=0, atol=0)


@pytest.mark.parametrize("name", ["tensors", "length"])
@pytest.mark.thorough
def test_a_resume_that_lacks_a_callbacks_change_is_refused(comm, folder, name):
    options = {"kind": Change, "checkpoint": str(folder), "resume": True}
    changed(comm, name, keep_checkpoints=EPOCHS, **options)
    with pytest.raises(CheckpointError, match=r"load_state_dict.*--allow data"):
        changed(comm, name, **options | {"checkpoint": str(comm.bcast(min(folder.glob("checkpoint-*"))))})


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.thorough
def test_every_mode_begins_each_epoch_once_and_no_test_set_does(comm, mode):
    rows, held_out = Rows(), Rows()
    test = td.ConcatDataset([rows, held_out])
    trained(comm, td.Subset(rows, range(8)), test=test, batch_size=4, **MODES[mode])
    assert rows.epochs[:EPOCHS] == [*range(EPOCHS)] and rows.epochs[EPOCHS:] in ([], [EPOCHS])  # a worker runs ahead
    assert not held_out.epochs


@pytest.mark.thorough
def test_a_mode_that_cannot_follow_a_change_stops(comm):
    with pytest.raises(DataError, match="counts the training samples once"):
        trained(comm, Rows(growth=2), batch_size=4, **MODES["federated"])
    assert "samples once" in trained(comm, Rows(growth=2), batch_size=4, **MODES["backup-workers"]).problem
    assert "run no callbacks" in changed(comm, "tensors", **MODES["backup-workers"]).problem


@pytest.mark.parametrize("name", ["length", "tensors", "sampler"])
@pytest.mark.thorough(but="length-np2")
def test_a_change_on_one_rank_is_refused_on_all(comm, name):
    def kind(loader, change):
        return Change(loader, change if comm.rank else lambda *_: None)

    with pytest.raises(DataError, match="the ranks' data differ in epoch 2"):
        changed(comm, name, kind=kind)


def test_a_mean_is_over_the_samples_that_a_collator_has_left(comm):
    def collate(rows):
        inputs = [x for index, x in rows if index not in (8, 9, 10, 11, 13)]
        return torch.stack(inputs) if inputs else X[:0]

    def loss(network, x):
        return (network(x) - x).square().mean()

    loader, expected = td.DataLoader([*enumerate(X)], 8, collate_fn=collate), model()
    optimizer = sgd(expected.parameters())
    for x in loader:
        optimizer.zero_grad()
        loss(expected, x).backward()
        optimizer.step()
    task = Task("rows", model, loader, loader, loss=loss, optimizer=sgd)
    result = Run(task, from_options({"epochs": 1, "micro_batch": 2, "device": "cpu"}), comm).fit()
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)
    assert result.history[-1].test_loss == pytest.approx(loss(expected, torch.cat([*loader])).item())


@pytest.mark.parametrize("given", [{"lr": 0.01}, {"weight_decay": 0.1}, {"clip_norm": 0.5}], ids=str)
@pytest.mark.thorough
def test_a_resume_may_change_an_option_but_not_forget_it(comm, folder, given):
    ((name, value),) = given.items()
    options = {"checkpoint": str(folder), "resume": True, "batch_size": 24}
    trained(comm, (X, Y), epochs=1, **options, **given)
    with pytest.raises(CheckpointError, match=f"--{name.replace('_', '-')} {value}, which this one lacks"):
        trained(comm, (X, Y), epochs=2, **options)
    assert len(trained(comm, (X, Y), epochs=2, **options, **{name: value / 2}).history) == 2


def save_as_released(folder, sampler, **parts):
    new_keys = ("follows_data", "data_digests", "first_checks", "given_options")
    old = {key: value for key, value in sampler.items() if key not in new_keys}
    return save_checkpoint(folder, sampler=old | {"version": 4}, **parts)


def run_of(comm, folder, make=model, **options):
    options = {"checkpoint": folder / "saved", "resume": True, "batch_size": 24, "device": "cpu", **options}
    return Run(Task("rows", make, (X, Y), (X, Y), optimizer=sgd), from_options(options), comm)


FORGOTTEN = {
    "--warmup-steps 1": {"warmup_steps": 1},
    "--staleness-bound 0": {"mode": "parameter-server", "staleness_bound": 0},
    "--softsync 1": {"mode": "parameter-server", "softsync": 1},
    "--stale-rate,": {"mode": "parameter-server", "stale_rate": True},
    "--push-every 2": {"mode": "parameter-server", "push_every": 2},
    "--fetch-every 2": {"mode": "parameter-server", "fetch_every": 2},
    "--weight-decay 0.5": {"weight_decay": 0.5},
    "--momentum 0.5": {"momentum": 0.5},
}


@pytest.mark.parametrize("words", FORGOTTEN)
@pytest.mark.thorough
def test_a_forgotten_option_is_named_also_for_an_earlier_releases_run(comm, folder, monkeypatch, words):
    options = FORGOTTEN[words]
    mode = options.get("mode", "sync")
    if mode == "sync":  # of the others, those releases have left no trace
        monkeypatch.setattr(state, "save_checkpoint", save_as_released)
    run_of(comm, folder, epochs=1, **options).fit()
    with pytest.raises(CheckpointError, match=words):
        run_of(comm, folder, mode=mode)
    assert run_of(comm, folder, **options).resumed_from


@pytest.mark.thorough
def test_a_resume_may_return_to_the_defaults_by_naming_them(comm, folder):
    run_of(comm, folder, epochs=1, mode="parameter-server", stale_rate=True, push_every=2).fit()
    assert run_of(comm, folder, mode="parameter-server", stale_rate=False, push_every=1).resumed_from


@pytest.mark.thorough
def test_a_resume_does_not_forget_to_stop_early(comm, folder):
    run_of(comm, folder, epochs=1, early_stopping=3).fit()
    with pytest.raises(CheckpointError, match="--early-stopping 3"):
        run_of(comm, folder)


@pytest.mark.thorough
def test_a_resume_may_leave_out_an_option_that_only_repeated_the_tasks_value(comm, folder):
    run_of(comm, folder, epochs=1, lr=0.3).fit()
    assert run_of(comm, folder).resumed_from


@pytest.mark.thorough
def test_a_resume_may_leave_out_the_micro_batch_unless_batch_norm_sees_it(comm, folder):
    def make(is_trained=True):
        return model().append(torch.nn.BatchNorm1d(4).double().train(is_trained))

    run_of(comm, folder, make, epochs=1, micro_batch=4).fit()
    with pytest.raises(CheckpointError, match="--micro-batch 4"):
        run_of(comm, folder, make)
    assert run_of(comm, folder, make, allow="batch-norm").resumed_from
    assert run_of(comm, folder, lambda: make(is_trained=False)).resumed_from


@pytest.mark.parametrize("epochs", [1, 2])
@pytest.mark.thorough
def test_a_resume_without_keep_best_does_not_replace_the_best_model(comm, folder, monkeypatch, epochs):
    monkeypatch.setattr(state, "save_checkpoint", save_as_released)
    run_of(comm, folder, epochs=1, output=folder / "best", keep_best="accuracy").fit()
    with pytest.raises(CheckpointError, match="--keep-best max:accuracy"):
        run_of(comm, folder, epochs=epochs, output=folder / "best")
    assert run_of(comm, folder, epochs=epochs, output=folder / "last").resumed_from


@pytest.mark.thorough
def test_a_run_of_an_earlier_release_keeps_its_data_and_its_rate(folder, comm, monkeypatch):
    options = {"checkpoint": str(folder / str(comm.rank)), "resume": True, "batch_size": 4}
    with monkeypatch.context() as patch:
        patch.setattr(state, "save_checkpoint", save_as_released)
        trained(MPI.COMM_SELF, td.Subset([Rows()[index] for index in range(12)], range(8)), epochs=1, lr=0.1, **options)
    with pytest.raises(CheckpointError, match=r"--lr 0\.1"):
        trained(MPI.COMM_SELF, td.Subset(Rows(), range(8)), allow="data", **options)
    for epochs in (2, 3):
        rows = Rows()
        trained(MPI.COMM_SELF, td.Subset(rows, range(8)), epochs=epochs, lr=0.1, allow="data", **options)
        assert not rows.epochs


class Endless(td.Sampler):
    """Each epoch continues an iterator, which no copy of the sampler can have to itself."""

    def __init__(self):
        self.sources = [count()]

    def __iter__(self):
        return (index % 12 for index in islice(self.sources[0], 4))


class Forwarding(td.Sampler):
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def __iter__(self):
        return iter(self.inner)


@pytest.mark.thorough
def test_watching_the_data_takes_no_samples_from_a_sampler(comm, folder):
    def drawn(callbacks, **options):
        sampler = Endless()
        trained(comm, td.DataLoader(Rows(), 4, sampler=sampler), callbacks, **options)
        return next(sampler.sources[0])

    class Watching(Callback):
        pass

    assert drawn([Watching()], checkpoint=str(folder)) == drawn([])


@pytest.mark.thorough
def test_watching_the_data_loads_no_sample(comm, folder):
    class Counted(Rows):
        reads = 0

        def __getitem__(self, index):
            self.reads += 1
            return super().__getitem__(index)

    watched, unwatched = Counted(), Counted()
    trained(comm, watched, [Change(None, lambda *_: None)], checkpoint=str(folder / "a"), batch_size=4)
    trained(comm, unwatched, checkpoint=str(folder / "b"), batch_size=4)
    assert watched.reads == unwatched.reads


def test_a_sampler_may_forward_its_attributes(comm):
    assert trained(comm, td.DataLoader(Rows(), 4, sampler=Forwarding(range(4))), epochs=1).status == 0


def test_a_collator_may_cache_in_its_samples_and_one_rank_may_have_a_callback(comm):
    def collate(rows):
        return td.default_collate([(row.setdefault("x", X[row["index"]]), Y[row["index"]]) for row in rows])

    class Printing(Callback):
        pass

    loader = td.DataLoader([{"index": index} for index in range(24)], 12, collate_fn=collate)
    assert trained(comm, loader, [] if comm.rank else [Printing()]).status == 0


@pytest.mark.parametrize(("mode", "name", "default"), [("diloco", "outer_lr", 0.7), ("elastic", "moving_rate", 0.9)])
@pytest.mark.thorough
def test_a_resume_may_return_to_an_options_default(comm, folder, mode, name, default):
    options = {"checkpoint": str(folder), "resume": True, "batch_size": 24, "mode": mode, "every": 1}
    trained(comm, (X, Y), epochs=1, **options, **{name: 0.5})
    assert len(trained(comm, (X, Y), epochs=2, **options, **{name: default}).history) == 2
