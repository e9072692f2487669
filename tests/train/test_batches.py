"""What data() returns is batched as torch's DataLoader would batch it, or refused by name."""

import os
import random
import signal
import time
import tracemalloc
import zlib
from hashlib import blake2b
from itertools import count, islice
from multiprocessing import active_children

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.utils import data as td  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.torch.random_states import generator_states  # noqa: E402
from hpcdl.train.config import TrainConfig  # noqa: E402
from hpcdl.train.data import Samples, make_batches  # noqa: E402
from hpcdl.train.data.batches import split  # noqa: E402
from hpcdl.train.data.randomness import sample_seeds  # noqa: E402
from hpcdl.train.task.definition import Task  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")
NUMBERS = [*range(23)]


def batches_of(data, rank=0, size=1, on_demand=False, **options):
    return make_batches(Task("t", object, data), TrainConfig(**options), rank, size, on_demand=on_demand)


def taken(batches, steps):
    found = [[x for micro in batch.micro_batches for x in micro.data.tolist()] for batch in islice(batches, steps)]
    batches.close()
    return found


def joined(make, steps, size=1, state=None, **options):
    """The global batches, put together from all ranks' parts."""
    ranks = [batches_of(make(), rank, size, **options) for rank in range(size)]
    for each in ranks if state else ():
        each.load_state_dict(state)
    return [[x for part in parts for x in part] for parts in zip(*(taken(each, steps) for each in ranks), strict=True)]


def saved(state, tmp_path):
    torch.save(state, tmp_path / "state.pt")
    return torch.load(tmp_path / "state.pt", weights_only=True)


class Rotating(td.Sampler):
    """Counts its own epochs."""

    def __init__(self):
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        return iter(NUMBERS[self.epoch :] + NUMBERS[: self.epoch])


class Buckets(td.Sampler):
    """Batches of random sizes, from a generator of its own."""

    def __init__(self):
        self.random = random.Random(1)

    def __iter__(self):
        cuts = [0, *sorted(self.random.sample(range(1, 23), self.random.randint(2, 5))), 23]
        return (NUMBERS[a:b] for a, b in zip(cuts, cuts[1:], strict=False))  # noqa: RUF007


class Stream(td.IterableDataset):
    def __init__(self, length=23, by_worker=False, generator=None):
        self.length, self.by_worker, self.generator = length, by_worker, generator

    def __iter__(self):
        info = td.get_worker_info()
        numbers = self.generator.permutation(self.length).tolist() if self.generator else range(self.length)
        return iter(numbers[info.id :: info.num_workers] if info and self.by_worker else numbers)


class Bookmarked(td.IterableDataset):
    """Keeps its position as torchdata's streams do."""

    def __init__(self):
        self.at, self.read = {"next": 0}, []

    def __iter__(self):
        while self.at["next"] < 23:
            self.at["next"] += 1
            self.read.append(self.at["next"] - 1)
            yield self.at["next"] - 1
        self.at = {"next": 0}

    def state_dict(self):
        return self.at

    def load_state_dict(self, state):
        self.at = state


def limit_to_shard(worker):
    info = td.get_worker_info()
    info.dataset.by_worker = True


LOADERS = {
    "sequential": lambda: td.DataLoader(NUMBERS, 5),
    "drop_last": lambda: td.DataLoader(NUMBERS, 5, drop_last=True),
    "generator": lambda: td.DataLoader(NUMBERS, 5, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "replacement": lambda: td.DataLoader(NUMBERS, 5, sampler=td.RandomSampler(NUMBERS, True, 9, torch.Generator())),
    "indices": lambda: td.DataLoader(NUMBERS, 2, sampler=torch.tensor([7, 3, 3, 9, 1])),
    "stateful": lambda: td.DataLoader(NUMBERS, 5, sampler=Rotating()),
    "batch_sampler": lambda: td.DataLoader(NUMBERS, batch_sampler=Buckets()),
    "stream": lambda: td.DataLoader(Stream(), 5),
    "stream, drop_last": lambda: td.DataLoader(Stream(), 5, drop_last=True),
    "stream, state_dict": lambda: td.DataLoader(Bookmarked(), 5),
    "stream, own generator": lambda: td.DataLoader(Stream(generator=np.random.default_rng(0)), 5),
    "stream, own legacy generator": lambda: td.DataLoader(Stream(generator=np.random.RandomState(0)), 5),
    "stream, sharded by worker": lambda: td.DataLoader(Stream(by_worker=True), 5, num_workers=2),
    "stream, worker_init_fn": lambda: td.DataLoader(Stream(), 5, num_workers=2, worker_init_fn=limit_to_shard),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", LOADERS)
@pytest.mark.exhaustive(only="stream, worker_init_fn")
def test_the_global_batches_are_the_loaders_before_and_after_a_resume_on_other_ranks(name, tmp_path):
    make, loader = LOADERS[name], LOADERS[name]()
    expected = [batch.tolist() for _ in range(3) for batch in loader]
    forks = loader.num_workers > 0
    assert joined(make, len(expected), 1 if forks else 3) == expected
    for done in [8] if forks else range(1, len(expected)):
        first = batches_of(make(), 0, 3)
        taken(first, done)
        assert joined(make, len(expected) - done, 2, saved(first.state_dict(), tmp_path)) == expected[done:]


def test_a_distributed_sampler_gives_the_batches_of_all_its_ranks_without_repeats():
    def make(rank=1):
        return td.DataLoader(NUMBERS, 3, sampler=td.DistributedSampler(NUMBERS, 2, rank, seed=5))

    theirs = [sorted(a.tolist() + b.tolist()) for a, b in zip(make(0), make(1), strict=True)]
    ours = joined(make, 4)
    assert [*map(sorted, ours[:3])] == theirs[:3] and sorted(x for batch in ours for x in batch) == NUMBERS


def test_the_flag_replaces_the_loaders_batches_and_a_bare_loader_is_shuffled():
    assert joined(LOADERS["batch_sampler"], 1, batch_size=20) == [NUMBERS[:20]]
    assert joined(lambda: td.DataLoader(NUMBERS), 1) == [np.random.default_rng([0, 0]).permutation(23).tolist()]


def test_a_stream_that_ignores_its_workers_is_not_repeated():
    assert joined(lambda: td.DataLoader(Stream(10), 5, num_workers=2), 3) == [NUMBERS[:5], NUMBERS[5:10], NUMBERS[:5]]


def test_a_streams_global_random_numbers_are_its_own():
    def shuffled():
        return iter(random.sample(NUMBERS, 23))

    random.seed(1)
    state, first = random.getstate(), joined(lambda: shuffled, 2, 3, batch_size=23)
    assert random.getstate() == state and sorted(first[0]) == NUMBERS and first[0] != first[1]
    assert joined(lambda: shuffled, 2, batch_size=23, workers=1) == first


def test_an_endless_stream_takes_constant_memory():
    batches = batches_of(count, batch_size=200)
    peaks = []
    for steps in (2, 3, 30):
        tracemalloc.start()
        assert sum(batch.samples for batch in islice(batches, steps)) == 200 * steps
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert batches.steps_per_epoch is None and peaks[2] < 1.5 * peaks[1]


GLOBAL_GENERATOR = np.random.default_rng(0)


class Augmented(td.Dataset):
    def __init__(self):
        self.own = [torch.Generator(), random.Random(0)]

    def __len__(self):
        return 6

    def __getitem__(self, index):
        shared = torch.rand(()).item(), np.random.rand(), random.random()
        return torch.tensor(
            [*shared, torch.rand((), generator=self.own[0]), self.own[1].random(), GLOBAL_GENERATOR.random()]
        )


def test_augmentation_differs_by_sample_and_epoch_but_not_by_rank_or_worker():
    state = torch.get_rng_state()
    alone = joined(Augmented, 4, batch_size=4)
    assert len({x for batch in alone for sample in batch for x in sample}) == 2 * 6 * 6
    assert (
        joined(Augmented, 4, 3, batch_size=4, micro_batch=1) == alone == joined(Augmented, 4, batch_size=4, workers=2)
    )
    assert torch.equal(torch.get_rng_state(), state)
    batch = next(batches_of(Augmented(), 1, 2, on_demand=True, batch_size=4, micro_batch=2))
    assert batch.micro_batch(0).data.tolist() == alone[0][:2]


class LateNoise(td.Dataset):
    """Only its later samples draw from the generators that are not seeded until they are seen to be used."""

    def __init__(self, draw):
        self.draw = draw

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return self.draw() if index == 5 else torch.rand(()).item()


@pytest.mark.parametrize("draw", [random.random, np.random.rand, np.random.randn])
def test_a_generator_that_is_first_used_late_is_seeded_for_each_sample_too(draw):
    np.random.seed(0)
    np.random.randn()  # NumPy keeps a second normal number, whose use leaves its bit generator as it is
    samples, states = Samples(LateNoise(draw)), generator_states()
    loaded = [samples.load(np.arange(start, start + 3), 7, start).tolist() for start in (0, 3)]
    assert generator_states() == states
    assert loaded[0] + loaded[1] == samples.seed_and_load(np.arange(6), 7, 0).tolist()


def test_a_samples_seed_is_the_hash_of_its_position():
    """A run that an earlier release began must go on with the same augmentation."""
    positions = range(8, 12)
    digests = [blake2b(f"77 sample {position}".encode(), digest_size=4).digest() for position in positions]
    assert sample_seeds(77, positions) == [int.from_bytes(each, "little") for each in digests]


def test_workers_outlive_a_schedulers_signal_and_end_with_their_batches():
    before = set(active_children())
    batches = batches_of(NUMBERS, batch_size=2, workers=1)
    next(batches)
    (worker,) = set(active_children()) - before
    for number in (signal.SIGTERM, signal.SIGUSR1):
        assert os.system(f"kill -{int(number)} {worker.pid}") == 0  # from another process than the rank
    time.sleep(0.05)
    assert len(taken(batches, 8)) == 8
    assert worker.exitcode == 0


def test_the_first_ranks_get_the_remainder_and_batch_norm_no_lone_sample():
    assert [len(taken(batches_of(NUMBERS, rank, 3, batch_size=4), 1)[0]) for rank in range(3)] == [2, 1, 1]
    assert [len(taken(batches_of(NUMBERS, rank, 3, batch_size=8, micro_batch=4), 1)[0]) for rank in range(3)] == [
        4,
        4,
        0,
    ]
    task, config = Task("t", object, NUMBERS), TrainConfig(batch_size=8, micro_batch=2)
    even = [next(make_batches(task, config, rank, 3, even_shares=True)) for rank in range(3)]
    assert [[micro.samples for micro in batch.micro_batches] for batch in even] == [[2, 1], [2, 1], [2]]
    for samples in range(2, 30):
        for micro_batch in (None, 2, 3, 8):
            sizes = split(samples, 4, micro_batch, min_samples=2)
            assert sum(sizes) == samples and min(sizes) >= 2 and max(sizes) <= max(3, micro_batch or samples)


X, Y = torch.arange(12.0).view(6, 2), torch.arange(6)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (X.numpy(), X),
        ((X.numpy(), Y), (X, Y)),
        ([X, Y], (X, Y)),
        ([*zip(X.numpy(), range(6), strict=True)], (X, Y)),
        ({"x": X.bfloat16(), "y": Y.numpy()}, {"x": X.bfloat16(), "y": Y}),
        ({"x": X.long().tolist(), "y": Y.tolist()}, {"x": X.long(), "y": Y}),
        (dict(enumerate(X)), X),
        (td.DataLoader(td.TensorDataset(X, Y), 2, collate_fn=lambda rows: torch.stack([x for x, _ in rows])), X),
    ],
)
@pytest.mark.thorough(but="given0-expected0")
def test_every_form_of_data_in_memory_is_six_samples(given, expected):
    samples = Samples(given)
    assert len(samples) == 6 and samples.fingerprint
    torch.testing.assert_close(samples(np.arange(6)), expected)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: td.DataLoader(Stream(4), None), "batch_size=None"),
        (lambda: td.DataLoader(NUMBERS, None, collate_fn=lambda item: item + 1), "batch_size=None"),
        (lambda: td.DataLoader(NUMBERS, 2, sampler=[(0, 1)]), "integer indices"),
        (lambda: td.DataLoader(NUMBERS, 2, sampler=type("Endless", (), {"__iter__": lambda _: count()})()), "must end"),
        (lambda: td.DataLoader(NUMBERS, 2, sampler=count()), "only once"),
        (lambda: td.DataLoader(NUMBERS, 50, drop_last=True), "drop_last leaves no batch"),
        (lambda: {"x": X, "y": Y[:5]}, r"\[5, 6\] samples"),
        (lambda: iter(NUMBERS), "only once"),
        (lambda: "data.csv", "got str"),
        (lambda: Stream(0), "no sample"),
    ],
)
@pytest.mark.thorough(but="<lambda>-batch_size=None0")
def test_what_cannot_be_honoured_is_refused_by_name(make, why):
    with pytest.raises((TypeError, ValueError), match=why):
        batches_of(make())


def test_a_stream_with_a_state_dict_resumes_without_reading_up_to_its_position():
    first, stream = batches_of(Bookmarked(), batch_size=5), Bookmarked()
    taken(first, 3)
    second = batches_of(stream, batch_size=5)
    second.load_state_dict(first.state_dict())
    stream.read.clear()
    assert taken(second, 2) == [NUMBERS[15:20], NUMBERS[20:]] and stream.read == NUMBERS[15:]


def test_a_stream_that_has_shrunk_is_not_resumed_in_silence():
    batches = batches_of(Stream(10), batch_size=5)
    batches.load_state_dict({"epoch": 0, "step": 3})
    with pytest.raises(DataError, match="shorter than when it was saved"):
        next(batches)


def test_a_checksum_copies_little_and_is_the_crc_of_the_bytes():
    values = torch.arange(2**23).view(2, 2**11, -1).transpose(1, 2).bfloat16()
    expected = zlib.crc32(values.contiguous().view(torch.int16).numpy().tobytes())
    tracemalloc.start()
    checksum, peak = Samples(values).checksum, tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert checksum == expected and peak < values.nbytes / 4
