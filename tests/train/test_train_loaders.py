"""DataLoaders written for a data-parallel loop, or without batching, train on the right samples."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, TensorDataset, default_collate  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402

pytestmark = [pytest.mark.thorough(only=["np1", "np4", "np5"]), pytest.mark.exhaustive(only=["np2", "np7", "np8"])]

X = torch.arange(23.0)[:, None]


def seen_in_an_epoch(comm, loader):
    seen = []

    def loss(model, batch):
        seen.extend(batch.flatten().int().tolist() if torch.is_grad_enabled() else ())
        return model(batch).square().mean()

    task = Task("loader", lambda: torch.nn.Linear(1, 1), loader, loss=loss)
    result = fit(task, TrainConfig(recipe=Recipe(epochs=1), device="cpu", batch_size=24), comm)
    assert result.status == 0
    return sorted(comm.allreduce(seen)), task


@pytest.mark.parametrize("length", [23, 19])
@pytest.mark.thorough(but="23")
@pytest.mark.exhaustive(but=["np3", "19-np1"])
def test_the_shards_of_all_ranks_are_trained_on_once(comm, length):
    seen, task = seen_in_an_epoch(comm, DataLoader(X, 3, sampler=range(comm.rank, length, comm.size)))
    assert seen == [*range(length)] and task.batch_size() == 3 * comm.size


def test_a_sampler_with_other_repeats_on_each_rank_is_refused(comm):
    if comm.size > 1:
        with pytest.raises(DataError, match="other indices on each rank"):
            seen_in_an_epoch(comm, DataLoader(X, 3, sampler=[comm.rank] * 20))


def test_without_batching_the_items_are_samples(comm):
    assert seen_in_an_epoch(comm, DataLoader(X, None, collate_fn=default_collate))[0] == [*range(23)]


def test_ready_batches_are_refused_by_name(comm):
    batches = TensorDataset(torch.ones(9, 4, 1), torch.zeros(9, 4, dtype=torch.int64))
    with pytest.raises(DataError, match="batch_size=None"):
        fit(Task("ready", lambda: torch.nn.Linear(1, 2), DataLoader(batches, None)), TrainConfig(device="cpu"), comm)
