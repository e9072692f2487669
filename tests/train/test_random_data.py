"""The check of the loss does not blame a sound loss for random data, and allows for no more than its noise."""

from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy, one_hot  # noqa: E402
from torch.nn.utils.rnn import pack_sequence, pad_sequence  # noqa: E402
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate  # noqa: E402

from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import make_batches  # noqa: E402
from hpcdl.train.ranks.group import SingleRankGroup  # noqa: E402
from hpcdl.train.task.checks import check_task  # noqa: E402
from hpcdl.train.task.definition import Task  # noqa: E402

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
ROWS = [(row, index % 3) for index, row in enumerate(X)]
SEQUENCES = [X[: 1 + index * 5 % 7] + index for index in range(16)]
noise = [np.random.default_rng(0)]  # in a list, where the trainer does not look


def add_noise(row):
    return row + noise[0].normal()


class Noisy(Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return add_noise(ROWS[index][0]), ROWS[index][1]


class Batched(list):
    """As a Hugging Face dataset with a transform."""

    def __getitems__(self, indices):
        return [(row + torch.randn(4), label) for row, label in map(self.__getitem__, indices)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def mix_up(samples):
    x, labels = default_collate(samples)
    share, targets = torch.rand(()), one_hot(labels, 3).float()
    return x.lerp(x.roll(1, 0), share), targets.lerp(targets.roll(1, 0), share)


def noisy(samples):
    x, labels = default_collate(samples)
    return x + torch.randn_like(x), labels


def as_pair(batch):
    return batch


# Each has a data set, its collator, and what makes (inputs, labels) of a batch.
RANDOM_DATA = {
    "mixup": (ROWS, mix_up, as_pair),
    "helper": (Noisy(), None, as_pair),
    "getitems": (Batched(ROWS), None, as_pair),
    "stream": (Stream(), mix_up, as_pair),
    "dict": (ROWS, lambda rows: {"pair": mix_up(rows), "names": ["a"] * len(rows)}, lambda batch: batch["pair"]),
    "object": (ROWS, lambda rows: SimpleNamespace(pair=mix_up(rows)), lambda batch: batch.pair),
    "arrays": (ROWS, lambda rows: [x.numpy() for x in noisy(rows)], lambda batch: [*map(torch.tensor, batch)]),
    "list": (ROWS, lambda rows: [*zip(*noisy(rows), strict=True)], default_collate),
    "transposed": (ROWS, lambda rows: [x.t() for x in noisy(rows)], lambda batch: [x.t() for x in batch]),
    "float": (ROWS, lambda rows: (*default_collate(rows), np.random.rand()), lambda b: (b[0] * b[2], b[1])),
}


def check(loss, samples, collate, seed=0):
    """Return the weighting of the loss, and its problem."""
    torch.manual_seed(seed)
    model = nn.Linear(4, 3)
    task = Task("check", lambda: model, DataLoader(samples, 8, collate_fn=collate), loss=loss)
    batches = make_batches(task, TrainConfig(seed=seed), 0, 2)
    weighting = check_task(task, model, batches, SingleRankGroup())
    assert "cannot be checked" not in (weighting.problem or "")
    return weighting, weighting.problem or ""


@pytest.mark.parametrize("kind", RANDOM_DATA)
@pytest.mark.thorough
def test_a_loss_on_random_data_is_judged_as_on_any_data(kind):
    samples, collate, unpack = RANDOM_DATA[kind]

    def loss(model, batch, reduction="mean"):
        x, labels = unpack(batch)
        return cross_entropy(model(x), labels, reduction=reduction)

    def mean_and_count(model, batch):
        return loss(model, batch), len(unpack(batch)[1])

    for seed in range(5):
        assert not check(loss, samples, collate, seed)[1]
        assert "It is a sum" in check(lambda model, batch: loss(model, batch, "sum"), samples, collate, seed)[1]
        weighting, problem = check(mean_and_count, samples, collate, seed)
        assert not (weighting.returns_sum or problem)


@pytest.mark.parametrize("side", ["right", "left"])
@pytest.mark.thorough
def test_padding_is_not_taken_for_random_data(side):
    def pad(sequences):
        return pad_sequence(sequences, batch_first=True, padding_side=side)

    def masked(model, x):
        mask = x.any(2)
        return (model(x).square().sum(2) * mask).sum(), mask.sum()

    def with_noise(sequences):
        return pad([sequence + 1e-3 * torch.randn_like(sequence) for sequence in sequences])

    assert "weighted mean" in check(lambda model, x: model(x).square().mean(), SEQUENCES, pad)[1]
    assert not check(masked, SEQUENCES, with_noise)[1]
    assert "(sum, count)" in check(lambda model, x: torch.div(*masked(model, x)), SEQUENCES, with_noise)[1]


@pytest.mark.thorough
def test_joined_graphs_are_reported_unless_they_are_random():
    def join(graphs, scale=0):
        nodes = torch.cat(graphs)
        graph_of_node = torch.arange(len(graphs)).repeat_interleave(torch.tensor([*map(len, graphs)]))
        return {"nodes": nodes + scale * torch.randn_like(nodes), "graph": graph_of_node}

    def by_node(model, batch):
        return model(batch["nodes"]).square().mean()

    def by_graph(model, batch):
        return model(batch["nodes"]).square().sum() / (batch["graph"].max() + 1)

    assert "(sum, count)" in check(by_node, SEQUENCES, join)[1]
    assert not check(by_graph, SEQUENCES, lambda graphs: join(graphs, 1))[1]


@pytest.mark.thorough
def test_a_collator_that_only_rearranges_samples_does_not_hide_a_wrong_loss():
    def bags(sequences):
        return torch.cat(sequences), torch.tensor([0, *map(len, sequences[:-1])]).cumsum(0)

    def packed(sequences):
        return pack_sequence(sequences, enforce_sorted=False)

    assert "It is a sum" in check(lambda model, batch: model(batch[0]).square().sum(), SEQUENCES, bags)[1]
    assert "(sum, count)" in check(lambda model, batch: model(batch.data).square().mean(), SEQUENCES, packed)[1]
