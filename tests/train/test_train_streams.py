"""Streams, samplers and evaluation on ranks that may each see other samples."""

from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils.data import DataLoader, Sampler  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import Samples, make_batches  # noqa: E402
from hpcdl.train.evaluation.evaluate import evaluate  # noqa: E402
from hpcdl.train.ranks.group import CommGroup, SingleRankGroup  # noqa: E402
from hpcdl.train.task.definition import Task  # noqa: E402

pytestmark = [pytest.mark.ranks(2, 3), pytest.mark.exhaustive(only="np2")]


def batches_of(comm, data, **options):
    task, config = Task("t", object, data), TrainConfig(batch_size=6, micro_batch=2)
    return make_batches(task, config, comm.rank, comm.size, group=CommGroup(comm), **options)


def rest_of_epoch(comm, batches, steps=None):
    seen = []
    for batch in islice(batches, steps):
        mine = [x for micro in batch.micro_batches for x in micro.data.tolist()]
        every = [x for theirs in comm.allgather(mine) for x in theirs]
        assert len(every) == batch.samples
        seen += every
        if batch.ends_epoch:
            break
    return seen


@pytest.mark.parametrize("lengths", [(9, 9, 9), (4, 17, 8), (0, 11, 1)])
@pytest.mark.thorough(but="lengths0")
def test_shards_of_unequal_length_are_each_read_once_also_across_a_resume(comm, lengths):
    def shard():
        return iter(range(100 * comm.rank, 100 * comm.rank + lengths[comm.rank]))

    first, second = batches_of(comm, shard), batches_of(comm, shard)
    seen = rest_of_epoch(comm, first, 2)
    second.load_state_dict(first.state_dict())
    expected = sorted(x for each in comm.allgather([*shard()]) for x in each)
    assert sorted(seen + rest_of_epoch(comm, second)) == expected == sorted(rest_of_epoch(comm, second))
    assert second.filler().data.numel() and comm.allgather(second.state_dict()) == [second.state_dict()] * comm.size
    alone = make_batches(Task("t", object, shard if lengths[comm.rank] else lambda: [1]), TrainConfig(), 0, 1)
    alone.load_state_dict(second.state_dict())  # between epochs any number of ranks can
    with pytest.raises(DataError, match=f"resume with {comm.size} ranks"):
        alone.load_state_dict(first.state_dict())


def test_what_differs_between_ranks_and_cannot_be_honoured_is_refused_on_all(comm):
    with pytest.raises(DataError, match="ends earlier on some"):
        rest_of_epoch(comm, batches_of(comm, lambda: range(20 + 9 * comm.rank)))
    with pytest.raises(DataError, match="do not shard it by rank"):
        batches_of(comm, lambda: range(comm.rank, 20), on_demand=True)
    stream = Samples(lambda: [f"/data/{comm.rank}.png"]).dataset
    with pytest.raises(DataError, match="do not shard it by rank"):  # seen inside a batch of any class
        batches_of(comm, DataLoader(stream, 6, collate_fn=lambda x: SimpleNamespace(paths=x)), on_demand=True)
    with pytest.raises(DataError, match="ZeroDivisionError"):
        batches_of(comm, lambda: [1 / comm.rank])
    with pytest.raises(DataError, match="other indices on each rank"):
        batches_of(comm, DataLoader(range(20), 6, sampler=range(comm.rank, 20, comm.size)))


def test_a_sampler_with_an_unseeded_generator_gives_each_sample_once_also_across_a_resume(comm):
    class Unseeded(Sampler):
        def __init__(self):
            self.generator = np.random.default_rng()

        def __iter__(self):
            return iter(self.generator.permutation(20))

    first, second = (batches_of(comm, DataLoader(range(20), 6, sampler=Unseeded())) for _ in range(2))
    seen = rest_of_epoch(comm, first, 2)
    second.load_state_dict(first.state_dict())
    assert sorted(seen + rest_of_epoch(comm, second)) == [*range(20)]


@pytest.mark.parametrize("form", ["tensors", "stream", "shards", "drop_last"])
@pytest.mark.thorough(but="tensors")
def test_evaluation_counts_each_sample_once_with_equal_passes_on_all_ranks(comm, form):
    generator = torch.Generator().manual_seed(0)
    scores, labels = torch.randn(23, 2, generator=generator).double(), (torch.arange(23) >= 17).long()
    rows, passes = [*zip(scores, labels, strict=True)], []

    def model(x):
        passes.append(len(x))
        return x

    def f1(scores, labels):
        said = scores.argmax(1)
        return {"f1": 2 * (said * labels).sum() / (said.sum() + labels.sum())}

    test = {
        "tensors": (scores, labels),
        "stream": lambda: rows,
        "shards": lambda: rows[: 24 - comm.size] if comm.rank == 0 else [rows[-comm.rank]],
        "drop_last": DataLoader(rows, 5, drop_last=True),
    }[form]
    task = Task("t", object, rows, test, metrics=f1)
    found = evaluate(model, task, CommGroup(comm), batch_size=4, equal_passes=True)
    x, y = (each[: 20 if form == "drop_last" else 23] for each in (scores, labels))
    expected = {"test_loss": torch.nn.functional.cross_entropy(x, y), "accuracy": (x.argmax(1) == y).double().mean()}
    assert found == pytest.approx({name: each.item() for name, each in (expected | f1(x, y)).items()})
    assert max(passes) <= 4 and len(set(comm.allgather(len(passes)))) == 1
    assert form == "shards" or found == evaluate(model, task, SingleRankGroup(), batch_size=4)
