"""What the comparison of the ranks' data reads and accepts, and the random states that `fit` leaves."""

import random
import warnings
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, Dataset, IterableDataset  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Run, Task, fit  # noqa: E402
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


def warnings_at_start(comm, train, test=None, **options):
    # With a log handler, which an earlier test may have left, the warning would go there.
    with warnings.catch_warnings(record=True) as caught, patch("hpcdl.train.loop.is_log_handled", lambda: False):
        warnings.simplefilter("always")
        Run(Task("rows", model, train, test), config(**options), comm)
    return "\n".join(comm.allreduce([str(each.message) for each in caught]))


class Rows(Dataset):
    def __init__(self, length, load):
        self.length, self.load, self.reads = length, load, 0

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.reads += 1
        return self.load(index % len(X))


class Stream(IterableDataset):
    def __init__(self, features, labels):
        self.samples = [*zip(features, labels, strict=True)]

    def __iter__(self):
        return iter(self.samples)


def test_ten_times_the_data_are_compared_by_as_many_reads(comm):
    reads = []
    for length in (1000, 10_000):
        sets = [Rows(length, lambda index: (X[index], Y[index])) for _ in range(2)]
        assert not warnings_at_start(comm, *sets)
        reads.append([each.reads for each in sets])
    assert reads[0] == reads[1] and max(reads[0]) <= 60


def test_one_differing_label_in_memory_is_noticed(comm):
    labels = Y.numpy().copy()
    labels[101] = comm.rank
    assert "rank 1 has other test samples" in warnings_at_start(comm, (X, Y), (X.numpy(), labels))


def test_augmentation_beyond_any_seed_is_accepted_and_does_not_hide_other_labels(comm):
    def augmented(shift):
        return Rows(
            200, lambda index: (X[index] + np.random.default_rng().choice([0.0, 1.0]).item(), (Y[index] + shift) % 4)
        )

    assert not warnings_at_start(comm, augmented(0))
    assert "other training samples" in warnings_at_start(comm, augmented(comm.rank))


def test_a_collator_that_fails_on_a_single_damaged_sample_does_not_fail_the_start(comm):
    samples = Rows(200, lambda index: None if index == 199 else (X[index], Y[index]))
    loader = DataLoader(samples, 50, collate_fn=lambda batch: torch.utils.data.default_collate([*filter(None, batch)]))
    assert not warnings_at_start(comm, loader, loader)


def test_epochs_of_different_lengths_are_refused_instead_of_hanging(comm):
    length = 100 + 100 * comm.rank
    with pytest.raises(DataError, match=r"rank 1 has 200 training samples, rank 0 has 100\. .*seed"):
        warnings_at_start(comm, (X[:length], Y[:length]))


def test_a_stream_may_shard_itself_but_not_number_its_classes_differently(comm):
    assert not warnings_at_start(comm, Stream(X[comm.rank :: 2], Y[comm.rank :: 2]))
    assert "but other labels" in warnings_at_start(comm, Stream(X, (Y + comm.rank) % 4))


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["local", "federated", "server"])
def test_ranks_that_step_alone_may_have_their_own_training_samples(comm, mode):
    own_samples = X[comm.rank :: 2], Y[comm.rank :: 2]
    assert not warnings_at_start(comm, own_samples, (X, Y), **MODES[mode])
    assert "other test samples" in warnings_at_start(comm, own_samples, own_samples, **MODES[mode])
    assert "but other labels" in warnings_at_start(comm, (X, (Y + comm.rank) % 4), **MODES[mode])


def draws():
    return [torch.rand(()).item(), np.random.random(), random.random()]


@pytest.mark.parametrize("mode", ["sync", "local", "federated"])
@pytest.mark.thorough(but="sync")
def test_the_generators_that_were_equal_before_fit_are_equal_after_it(comm, mode):
    def draws_after_fit(python_seed):
        torch.manual_seed(3)
        np.random.seed(3)
        random.seed(python_seed)
        fit(Task("rows", model, (X, Y)), config(**MODES[mode]), comm)
        return comm.allgather(draws())

    first, second = draws_after_fit(3)
    assert first == second
    assert mode == "federated" or first[2] == random.Random(3).random()  # which seeds the generators for each client
    first_again, second = draws_after_fit(3 + comm.rank)
    assert first_again == first and second[:2] == first[:2] and second[2] != first[2]


@pytest.mark.thorough
def test_a_run_that_goes_on_after_fit_keeps_each_ranks_dropout(comm, folder):
    torch.manual_seed(0)
    task = Task("rows", model, (X, Y))
    unbroken = fit(task, config(epochs=2), comm).model.state_dict()
    run = Run(task, config(), comm)
    run.fit()
    run.save(folder)
    run.progress.epochs = 2
    continued = run.fit().model
    resumed = fit(task, config(epochs=2, checkpoint=str(folder), resume=True), comm).model
    for trained in (continued, resumed):
        torch.testing.assert_close(trained.state_dict(), unbroken, rtol=0, atol=0)
