"""Batches of an IterableDataset, in constant memory."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from copy import deepcopy
from functools import partial
from itertools import accumulate, count, islice
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import get_worker_info

from hpcdl.data import DataError
from hpcdl.logs import logger
from hpcdl.train.data.batches import PROBE_SAMPLES, Batches, GlobalBatch, Loading, Probe, probe_spans, share, split
from hpcdl.train.data.fingerprint import digest
from hpcdl.train.data.randomness import IterationState, PrivateRandomness, own_generators, preserved, reseed, seed_of
from hpcdl.train.data.samples import Samples
from hpcdl.train.data.workers import make_loader
from hpcdl.train.ranks.group import Group


class _Read(NamedTuple):
    """A batch that was read: its micro-batches' sizes, which are this rank's, and their data by number."""

    sizes: list[int]
    own: range
    data: dict[int, Any]


class StreamedBatches(Batches):
    """Every rank reads the whole stream and collates its own part of each batch, so any number of ranks can resume.

    A stream that yields other samples on each rank shards itself: then each rank trains on all that it reads, and
    one whose shard has ended is idle until all have. Constructing is a collective call of the group.
    """

    def __init__(self, samples: Samples, loading: Loading, group: Group, *, lockstep: bool, notes: bool) -> None:
        super().__init__(samples, loading)
        self._group, self._lockstep = group, lockstep
        self._note: Callable[..., None] = logger.info if notes else logger.debug
        self._state = IterationState(samples.dataset)
        self._initial = self._state.get()
        self._starts = [self._initial]
        """The stream's state at the start of this epoch: each rank's if it shards itself."""
        self._bookmarks: list[dict[str, Any] | None] = []
        """Where a stream with a state_dict is within this epoch, likewise; without, a resume reads up to there."""
        self._collator_generators = own_generators(samples.collate)
        # The order of a stream depends on the number of workers above 1, so only the task may choose more.
        self.workers = samples.workers if samples.workers > 1 else min(1, loading.workers)
        if loading.workers != self.workers:
            self._note("the stream is read by %d worker(s): its DataLoader's num_workers decides", self.workers)
        self._probes, self.is_sharded = self._examine()

    def _examine(self) -> tuple[list[Probe], bool]:
        """Read the first samples, and find out whether workers and ranks get different ones."""
        error, heads = None, []
        self._untouched = self._bookmark(self._randomness(0))
        try:
            heads = [
                *islice(self._read(0, PROBE_SAMPLES, self._collate_probes, self._randomness(0)), 1 + (self.workers > 1))
            ]
            marks = [digest([probe.whole for probe in head]) for head in heads]
            if len(marks) > 1 and marks[0] == marks[1]:
                self._note("each of the %d workers would yield the whole stream: it is read by one", self.workers)
                self.workers = 1
        except Exception as raised:
            error, marks = raised, []
        self.rewind()
        told = self._group.gather((error and f"{type(error).__name__}: {error}", marks[:1]))
        if problem := next((text for text, _ in told if text), None):
            raise DataError(f"the stream cannot be read: {problem}") from error
        if not any(mark for _, mark in told):
            raise DataError("the stream yields no sample")
        is_sharded = any(mark != told[0][1] for _, mark in told)
        if is_sharded and self.loading.on_demand:
            raise DataError(
                "the stream yields other samples on each rank, but this mode needs the same batches on all of them: "
                "do not shard it by rank, and seed its shuffle"
            )
        if is_sharded:
            self._note("the stream yields other samples on each rank: each is taken to be that rank's own shard")
        if not all(mark for _, mark in told):
            heads = next(each for each in self._group.gather(heads) if each)
        return heads[0], is_sharded

    @property
    def probes(self) -> list[Probe]:
        """The first few samples as small batches, which do not depend on the position."""
        return self._probes

    def steps_in(self, epoch: int) -> int | None:
        """Return the number of steps in an epoch; None unless the stream has a length and one reader."""
        if self.samples.length is None or self.is_sharded or self.workers > 1:
            return None
        return self._steps(self.samples.length, epoch)

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which is the same on all ranks."""
        starts = self._starts if self.epoch or not self.is_sharded else []
        return super().state_dict() | {"starts": starts, "bookmarks": self._bookmarks} | self._readers

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict()`. Raise DataError if other readers would lose or repeat samples."""
        for name, now in self._readers.items():
            if state["step"] and state.get(name, now) != now:
                raise DataError(
                    f"the stream shards itself, and was saved within an epoch with {state[name]} {name} reading it, "
                    f"but this run has {now}: resume with {state[name]} {name}"
                )
        super().load_state_dict(state)
        fits = len(state.get("starts", ())) == self._readers["ranks"]
        self._starts = state["starts"] if fits else [self._initial]
        self._bookmarks = state.get("bookmarks", [])

    def seek(self, epoch: int, step: int) -> None:
        """Continue with this step of this epoch, both counted from 0."""
        super().seek(epoch, step)
        self._bookmarks = []

    def rewind(self) -> None:
        """Also give the stream its first position and random states."""
        super().rewind()
        if self._untouched:
            self.samples.dataset.load_state_dict(deepcopy(self._untouched["stream"]))
        self._state.set(self._initial)

    @property
    def _readers(self) -> dict[str, int]:
        return {"ranks": self._group.size if self.is_sharded else 1, "workers": max(1, self.workers)}

    def _randomness(self, epoch: int) -> PrivateRandomness:
        """Return the global random numbers of a pass, which are those of the first worker."""
        return PrivateRandomness(seed_of(seed_of(self.loading.seed, "stream", epoch), 0))

    def _bookmark(self, randomness: PrivateRandomness) -> dict[str, Any] | None:
        """Return the stream's own position, if it has one that a checkpoint can hold and that loses no sample."""
        stream = self.samples.dataset
        has_state = hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")
        # The state of a Hugging Face dataset leaves out the samples in its shuffle buffer.
        if self.workers or not has_state or type(stream).__module__.startswith("datasets."):
            return None
        state = stream.state_dict()
        if not _is_storable(state):
            return None
        return {"stream": deepcopy(state), "own": self._state.get(), "random": randomness.state_dict()}

    def _read(
        self,
        epoch: int,
        batch_size: int,
        collate: Callable[[Any], Any],
        randomness: PrivateRandomness,
        drop_last: bool = False,
        bookmark: dict[str, Any] | None = None,
    ) -> Iterator[Any]:
        """Yield one pass over the stream, or the rest of it from a bookmark."""
        dataset, seed = self.samples.dataset, seed_of(self.loading.seed, "stream", epoch)
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        options = {"batch_size": batch_size, "collate_fn": collate, "drop_last": drop_last}
        if bookmark:
            self._state.set(bookmark["own"])
            dataset.load_state_dict(deepcopy(bookmark["stream"]))
            randomness.load_state_dict(bookmark["random"])
        with randomness.active():
            batches = iter(make_loader(self.samples, dataset, self.workers, self.loading.prefetch, seed, **options))
        while True:
            with randomness.active():
                batch = next(batches, None)
            if batch is None:
                return
            yield batch

    def _collate(self, samples: list[Any], *key: object) -> Any:
        with preserved(self._collator_generators):
            reseed(seed_of(self.loading.seed, "collate", *key), self._collator_generators)
            return self.samples.collate(samples)

    def _collate_probes(self, samples: list[Any]) -> list[Probe]:
        batches = [
            [(len(span), self._collate([samples[at] for at in span])) for span in spans]
            for spans in probe_spans(len(samples), self._probe_size)
        ]
        return [Probe(whole, parts) for whole, *parts in batches]

    def _collate_step(self, epoch: int, skipped: int, numbers: Iterator[int], samples: list[Any]) -> _Read:
        """Split a batch and collate this rank's part. It runs in the workers, each of which counts its own batches."""
        info, nth = get_worker_info(), next(numbers)
        if self.is_sharded:
            sizes = split(len(samples), 1, self.loading.micro_batch, self.min_samples)
            own = range(len(sizes))
        else:
            sizes, own = self._split(len(samples))
        wanted = range(len(sizes)) if self.loading.on_demand else own
        if nth < skipped // max(1, self.workers):
            wanted = range(0)
        starts = [0, *accumulate(sizes)]
        key = epoch, self._group.rank * self.is_sharded, info.id if info else 0, nth
        return _Read(sizes, own, {n: self._collate(samples[starts[n] : starts[n + 1]], *key, n) for n in wanted})

    def _generate(self) -> Generator[GlobalBatch]:
        skipped = self.step
        for epoch in count(self.epoch):
            yield from self._epoch(epoch, skipped)
            skipped = 0

    def _epoch(self, epoch: int, skipped: int) -> Iterator[GlobalBatch]:
        group, batch_size = self._group, self.loading.batch_size(epoch)
        if self.is_sharded:
            batch_size = max(1, len(share(batch_size, group.rank, group.size)))
        self._state.set(self._starts[group.rank if len(self._starts) > 1 else 0])
        bookmark = self._bookmarks[group.rank * self.is_sharded] if self._bookmarks and not self.workers else None
        randomness, jumped = self._randomness(epoch), skipped if bookmark else 0
        collate = partial(self._collate_step, epoch, skipped, count(jumped))
        reads = self._read(epoch, batch_size, collate, randomness, self.loading.drop_last, bookmark)
        reads = islice(reads, skipped - jumped, None)
        ahead = next(reads, None)
        for step in count(skipped):
            bookmark = self._bookmark(randomness) if ahead else None
            read, ahead = ahead or _Read([], range(0), {}), next(reads, None)
            end = None if ahead else self._state.get()
            sizes, own, ends = self._agree(read, end)
            self._bookmarks = [] if ends else group.gather(bookmark) if self.is_sharded else [bookmark]
            if not sizes:
                self._state.set(self._initial)
                why = (
                    "it is shorter than when it was saved" if skipped else "drop_last or an earlier pass has left none"
                )
                raise DataError(f"the stream has no batch for step {step + 1} of epoch {epoch + 1}: {why}")
            if ends:
                self._starts = ends
                self._state.set(self._initial)  # for whoever reads the same stream next
            data = {number - read.own.start + own.start: each for number, each in read.data.items()}
            yield GlobalBatch(epoch, step, bool(ends), sizes, own, self.loading.seed, partial(self._take, data))
            if ends:
                return

    def _take(self, data: dict[int, Any], number: int) -> Any:
        # A loss may change its batch in place, and a micro-batch that is dealt out may be computed again.
        return deepcopy(data[number]) if self.loading.on_demand else data[number]

    def _agree(self, read: _Read, end: Any) -> tuple[list[int], range, list[Any]]:
        """Return all micro-batches' sizes, the numbers of this rank's, and the stream's states if the epoch ends."""
        if self.is_sharded:
            told = self._group.gather((read.sizes, end))
            first = sum(len(sizes) for sizes, _ in told[: self._group.rank])
            ends = [state for _, state in told]
            sizes = [size for sizes, _ in told for size in sizes]
            return sizes, range(first, first + len(read.sizes)), ends if all(ends) else []
        if self._lockstep and len(set(self._group.gather((sum(read.sizes), end is None)))) > 1:
            raise DataError("the stream begins with the same samples on all ranks, but ends earlier on some")
        return read.sizes, read.own, [end] if end else []


def _is_storable(state: Any) -> bool:
    if type(state) in (dict, list, tuple):
        return all(map(_is_storable, state.items() if isinstance(state, dict) else state))
    return state is None or type(state) in (bool, int, float, str, Tensor)
