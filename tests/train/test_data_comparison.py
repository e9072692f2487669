"""What the comparison of the ranks' data reads and accepts."""

import os

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, Dataset, IterableDataset  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Callback, Run, Task, fit  # noqa: E402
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


@pytest.mark.thorough
def test_augmentation_beyond_any_seed_is_accepted_and_does_not_hide_other_labels(comm):
    def augmented(shift):
        return Rows(
            200, lambda index: (X[index] + np.random.default_rng().choice([0.0, 1.0]).item(), (Y[index] + shift) % 4)
        )

    assert not refusal(comm, augmented(0))
    assert "other training samples" in refusal(comm, augmented(comm.rank))


noise = [np.random.default_rng()]  # in a list, where the trainer does not look


def add_noise(row):
    """The trainer neither finds nor seeds this generator. A forked worker repeats its numbers."""
    return row + noise[0].normal()


def noisy_loader(shift=0):
    noise[0].bit_generator.state = np.random.PCG64().state  # test ranks are forks of one process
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
