"""What the comparison of the ranks' data reads and accepts, and the random states that `fit` leaves."""

import os
import random
from dataclasses import replace
from functools import partial
from itertools import count

import numpy as np
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, Dataset, IterableDataset  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.torch.random_states import generator_states  # noqa: E402
from hpcdl.train import Callback, Run, Synchronous, Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = pytest.mark.ranks(2)

X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
MODES = {
    "sync": {},
    "local": {"mode": "local", "every": 2},
    "federated": {"mode": "federated", "clients": 2, "fraction": 1.0},
    "server": {"mode": "parameter-server"},
}


def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 4))


def config(**options):
    return from_options({"epochs": 1, "batch_size": 50, "device": "cpu", **options})


def refusal(comm, train, test=None, **options):
    try:
        Run(Task("rows", model, train, test), config(**options), comm)
    except DataError as error:
        return str(error)
    return ""


class Rows(Dataset):
    def __init__(self, length, load):
        self.length, self.load, self.reads = length, load, 0

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.reads += 1
        return self.load(index % len(X))


class Idle(Callback):
    """With a callback of the user's, a checkpoint also records the data as it is then."""


class Stream(IterableDataset):
    def __init__(self, features, labels):
        self.samples = [*zip(features, labels, strict=True)]

    def __iter__(self):
        return iter(self.samples)


def test_ten_times_the_data_are_compared_by_as_many_reads(comm):
    reads = []
    for length in (1000, 10_000):
        sets = [Rows(length, lambda index: (X[index], Y[index])) for _ in range(2)]
        assert not refusal(comm, *sets)
        reads.append([each.reads for each in sets])
    assert reads[0] == reads[1] and max(reads[0]) <= 60


def test_one_differing_label_in_memory_is_noticed(comm):
    labels = Y.numpy().copy()
    labels[101] = comm.rank
    assert "rank 1 has other test samples" in refusal(comm, (X, Y), (X.numpy(), labels))


def test_augmentation_beyond_any_seed_is_accepted_and_does_not_hide_other_labels(comm):
    def augmented(shift):
        return Rows(
            200, lambda index: (X[index] + np.random.default_rng().choice([0.0, 1.0]).item(), (Y[index] + shift) % 4)
        )

    assert not refusal(comm, augmented(0))
    assert "other training samples" in refusal(comm, augmented(comm.rank))


noise = np.random.default_rng()


def add_noise(row):
    """The trainer neither finds nor seeds a generator behind a helper. A forked worker repeats its numbers."""
    return row + noise.normal()


def noisy_loader(shift=0):
    noise.bit_generator.state = np.random.PCG64().state  # test ranks are forks of one process
    return DataLoader(Rows(16, lambda index: (add_noise(X[index]), (Y[index] + shift) % 4)), 8, num_workers=1)


@pytest.mark.thorough
def test_unseeded_augmentation_in_workers_is_accepted_and_does_not_hide_other_labels(comm):
    assert not refusal(comm, noisy_loader(), noisy_loader())
    assert "other training samples" in refusal(comm, noisy_loader(comm.rank))


@pytest.mark.thorough
def test_unseeded_augmentation_in_workers_is_no_change_of_the_data_on_resume(comm, folder):
    for epochs in (1, 2):
        options = {"epochs": epochs, "checkpoint": str(folder), "resume": True}
        result = fit(Task("rows", model, noisy_loader()), config(**options), comm, callbacks=[Idle()])
    assert len(result.history) == 2


def test_an_augmentation_that_repeats_itself_on_a_small_set_is_accepted(comm):
    flips = iter([comm.rank] * 6 + [1 - comm.rank] * 100)  # equal in the first three passes
    assert not refusal(comm, (X, Y), Rows(2, lambda index: (X[index] * next(flips), Y[index])))


@pytest.mark.parametrize("draws_per_epoch", [None, 100])
def test_equal_data_are_compared_by_one_read_of_each_sample(comm, draws_per_epoch):
    samples = Rows(4, lambda index: (X[index], Y[index]))
    sampler = draws_per_epoch and [0, 1, 2, 3] * (draws_per_epoch // 4)
    assert not refusal(comm, (X, Y), DataLoader(samples, 2, sampler=sampler))
    assert samples.reads == 4


@pytest.mark.thorough
def test_the_start_asks_a_worker_for_no_more_than_a_batch_at_once(comm, monkeypatch):
    """Or else a DataLoader's timeout, which is chosen for one batch, would expire."""
    sizes = []
    sampler_iter = DataLoader._index_sampler.fget

    def recorded(loader):
        sizes.extend(sum(len(request.indices) for request in item.values()) for item in sampler_iter(loader))
        return sampler_iter(loader)

    monkeypatch.setattr(DataLoader, "_index_sampler", property(recorded))
    loader = DataLoader(Rows(8, lambda index: (X[index], Y[index])), 2, num_workers=1)
    assert not refusal(comm, loader, loader, batch_size=2)
    assert max(sizes) == 2


def test_a_collator_that_fails_on_a_single_damaged_sample_does_not_fail_the_start(comm):
    samples = Rows(200, lambda index: None if index == 199 else (X[index], Y[index]))
    loader = DataLoader(samples, 50, collate_fn=lambda batch: torch.utils.data.default_collate([*filter(None, batch)]))
    assert not refusal(comm, loader, loader)


def test_epochs_of_different_lengths_are_refused_instead_of_hanging(comm):
    length = 100 + 100 * comm.rank
    for allow in (None, "data"):
        assert "rank 1 has 200 training samples, rank 0 has 100" in refusal(comm, (X[:length], Y[:length]), allow=allow)


def test_other_data_on_each_rank_must_be_allowed(comm):
    assert "--allow data" in refusal(comm, (X, (Y + comm.rank) % 4))
    assert not refusal(comm, (X, (Y + comm.rank) % 4), allow="data")


@pytest.mark.thorough
def test_a_field_that_names_the_loading_process_is_no_difference(comm):
    assert not refusal(comm, (X, Y), Rows(8, lambda index: (X[index], Y[index], os.getpid())))


def test_a_loaders_own_iter_is_refused_on_all_ranks_unless_it_is_allowed(comm):
    class Scaling(DataLoader):
        def __iter__(self):
            return ((x / 255, y) for x, y in super().__iter__())

    loader = (Scaling if comm.rank else DataLoader)([*zip(X, Y, strict=True)], 50)
    assert "Scaling.__iter__" in refusal(comm, loader) and "Scaling.__iter__" in refusal(comm, (X, Y), loader)
    assert not refusal(comm, loader, allow="data")


def test_a_stream_may_shard_itself_but_not_number_its_classes_differently(comm):
    assert not refusal(comm, Stream(X[comm.rank :: 2], Y[comm.rank :: 2]))
    assert "but other labels" in refusal(comm, Stream(X, (Y + comm.rank) % 4))


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["local", "federated", "server"])
def test_ranks_that_step_alone_may_have_their_own_training_samples(comm, mode):
    own_samples = X[comm.rank :: 2], Y[comm.rank :: 2]
    assert not refusal(comm, own_samples, (X, Y), **MODES[mode])
    assert "other test samples" in refusal(comm, own_samples, own_samples, **MODES[mode])
    assert "but other labels" in refusal(comm, (X, (Y + comm.rank) % 4), **MODES[mode])


def draws():
    return [torch.rand(()).item(), np.random.random(), random.random()]


def seed_script(seed):
    for seed_generator in (torch.manual_seed, np.random.seed, random.seed):
        seed_generator(seed)


def fit_twice(task, comm):
    run = Run(task, config(), comm)
    run.fit()
    run.progress.epochs = 2
    run.fit()


def fit_and_fail(task, comm, failing_call):
    calls = count()

    def loss(model, batch):
        assert next(calls) < failing_call or not model.training
        return task.loss(model, batch)

    make = task.make if failing_call else lambda: task.make().requires_grad_(False)
    with pytest.raises(AssertionError if failing_call else ValueError):
        fit(replace(task, make=make, loss=loss), config(), MPI.COMM_SELF)


TRAININGS = {
    **{mode: lambda task, comm, mode=mode: fit(task, config(**MODES[mode]), comm) for mode in MODES},
    "class": lambda task, comm: Synchronous(task, comm).fit(),
    "twice": fit_twice,
    "refused": partial(fit_and_fail, failing_call=0),
    "raised": partial(fit_and_fail, failing_call=2),
}


@pytest.mark.parametrize("training", TRAININGS)
@pytest.mark.thorough(but="sync-np2")
def test_the_random_states_after_fit_are_new_and_depend_only_on_those_before(comm, training):
    task = Task("rows", model, (X, Y), epochs=1)
    for seed in (3, 4 + comm.rank):
        seed_script(seed)
        before = draws()
        seed_script(seed)
        for _ in range({"twice": 2, "refused": 0}.get(training, 1)):
            fit(task, config(seed=9, max_steps=1), MPI.COMM_SELF)
        expected = draws()
        seed_script(seed)
        TRAININGS[training](task, comm)
        assert draws() == expected
        assert training == "refused" or {*before}.isdisjoint(expected)


@pytest.mark.parametrize("call", [fit, lambda *run, **more: Run(*run, **more).fit()], ids=["fit", "Run"])
def test_rounds_draw_new_numbers_and_the_first_those_of_a_plain_loop(comm, call):
    drawn = []

    class Drawing(Callback):
        def on_step(self, run, result):
            drawn.append(draws())

    network, task = torch.nn.Linear(4, 4), Task("rows", None, (X, Y))
    seed_script(1)
    plain = draws()
    seed_script(1)
    for seed in range(4):
        call(task, config(seed=seed, max_steps=2), comm, model=network, callbacks=[Drawing()])
    assert comm.rank or drawn[0] == plain
    for of_generator in zip(*comm.allreduce(drawn), strict=True):
        assert len({*map(str, of_generator)}) == 4 * 2 * comm.size


@pytest.mark.thorough
def test_a_run_that_goes_on_after_fit_keeps_each_ranks_dropout(comm, folder):
    seed_script(0)
    task = Task("rows", model, (X, Y))
    unbroken = fit(task, config(epochs=2), comm).model.state_dict()
    run = Run(task, config(), comm)
    run.fit()
    draws()
    script_states = generator_states()
    run.save(folder)
    assert generator_states() == script_states
    run.progress.epochs = 2
    continued = run.fit().model
    assert comm.allgather(generator_states()) == [generator_states()] * comm.size
    resumed = fit(task, config(epochs=2, checkpoint=str(folder), resume=True), comm).model
    for trained in (continued, resumed):
        torch.testing.assert_close(trained.state_dict(), unbroken, rtol=0, atol=0)
