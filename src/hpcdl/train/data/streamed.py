"""Batches of an IterableDataset, in constant memory.

A bookmark is a position within an epoch, from a stream that has a `state_dict`. A probe is a small batch for the checks
at the start.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from copy import deepcopy
from functools import partial
from itertools import accumulate, count, islice
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import get_worker_info

from hpcdl.data import DataError
from hpcdl.train.data.batches import PROBE_SAMPLES, Batches, GlobalBatch, Loading, Probe, probe_spans, share, split
from hpcdl.train.data.fingerprint import digest
from hpcdl.train.data.randomness import (
    IterationState,
    PrivateRandomness,
    preserving_generators,
    reseed,
    seed_of,
)
from hpcdl.train.data.samples import Samples
from hpcdl.train.data.workers import make_loader
from hpcdl.train.ranks.group import Group
from hpcdl.utils.logs import logger


class _CollatedBatch(NamedTuple):
    """A batch from the stream: its micro-batches' sizes, the numbers of this rank's, and their data by number."""

    sizes: list[int]
    local_numbers: range
    data: dict[int, Any]


class StreamedBatches(Batches):
    """Every rank reads the whole stream and collates its own part of each batch, so any number of ranks can resume.

    A stream that yields other samples on each rank shards itself: then each rank trains on all that it reads, and
    one whose shard has ended is idle until all have. Constructing is a collective call of the group.
    """

    def __init__(self, samples: Samples, loading: Loading, group: Group, *, lockstep: bool, notes: bool) -> None:
        """Probe the stream. `notes` logs how it is read at level INFO rather than DEBUG.

        `lockstep` means that all ranks take each batch together, so they can check that an unsharded stream ends at the
        same step on all of them.
        """
        super().__init__(samples, loading)
        self._group, self._lockstep = group, lockstep
        self._log: Callable[..., None] = logger.info if notes else logger.debug
        self._iteration_state = IterationState(samples.dataset, generators=samples.find_generators(samples.dataset))
        self._initial_state = self._iteration_state.get()
        self._epoch_start_states = [self._initial_state]
        """The generators and counters that reproduce this epoch from its start: each rank's if sharded."""
        self._has_read = False
        """Whether the stream's generators and counters may have moved on from those."""
        self._bookmarks: list[dict[str, Any] | None] = []
        """Where to resume within this epoch: each rank's if sharded. Without one, the epoch is read up to the step."""
        self._collator_generators = samples.find_generators(samples.collate)
        # The order of a stream depends on the number of workers above 1, so only the task may choose more.
        self.workers = samples.workers if samples.workers > 1 else min(1, loading.workers)
        if loading.workers != self.workers:
            self._log("the stream is read by %d worker(s): its DataLoader's num_workers decides", self.workers)
        self._first_samples = 0
        """The number of samples from which the probes are made, once they have been read."""
        self._probes, self.is_sharded = self._probe_stream()

    def _probe_stream(self) -> tuple[list[Probe], bool]:
        """Return the probes of the first samples, and whether each rank gets different ones (a collective call)."""
        error, worker_probes = None, []
        self._initial_bookmark = self._make_bookmark(self._epoch_randomness(0))
        try:
            readers = 2 if self.workers > 1 else 1
            results = [*islice(self._read_probes(), readers)]
            self._first_samples = results[0][0] if results else 0
            worker_probes = [probes for _, probes in results]
            digests = [digest([probe.full_batch for probe in probes]) for probes in worker_probes]
            if len(digests) > 1 and digests[0] == digests[1]:
                self._log("each of the %d workers would yield the whole stream: it is read by one", self.workers)
                self.workers = 1
        except Exception as raised:
            error, digests = raised, []
        self.rewind()
        reports = self._group.gather((error and f"{type(error).__name__}: {error}", digests[:1]))
        if problem := next((message for message, _ in reports if message), None):
            raise DataError(f"the stream cannot be read: {problem}") from error
        if not any(first_digest for _, first_digest in reports):
            raise DataError("the stream yields no sample")
        is_sharded = any(first_digest != reports[0][1] for _, first_digest in reports)
        if is_sharded and self.loading.on_demand:
            raise DataError(
                "the stream yields other samples on each rank, but this mode needs the same batches on all of them: "
                "do not shard it by rank, and seed its shuffle"
            )
        if is_sharded:
            self._log(
                "the stream yields other samples on each rank: each is taken to be that rank's own shard. If it does "
                "not shard itself, seed its shuffle and sort any set that it uses"
            )
        if not all(first_digest for _, first_digest in reports):
            worker_probes = next(gathered for gathered in self._group.gather(worker_probes) if gathered)
        return worker_probes[0], is_sharded

    @property
    def probes(self) -> list[Probe]:
        """The first few samples as small batches, which do not depend on the position."""
        return self._probes

    def load_probes(self, cuts: list[list[int]], variant: int = 0) -> list[Probe]:
        """Return the first samples as probes with parts of these sizes. It rewinds the stream."""
        try:
            return next(self._read_probes(cuts, variant), (0, self._probes))[1]  # a shard may be empty
        finally:
            self.rewind()

    @property
    def _probed_samples(self) -> int:
        return self._first_samples or self._probes[0].full_batch[0]

    def _read_probes(self, cuts: list[list[int]] | None = None, variant: int = 0) -> Iterator[tuple[int, list[Probe]]]:
        """Yield the number of samples read and their probes, for one worker after the other."""

        def collate(samples: list[Any]) -> tuple[int, list[Probe]]:
            key = (variant,) if variant else ()
            batches = [
                [(len(span), self._collate(samples[span.start : span.stop], *key)) for span in spans]
                for spans in probe_spans(cuts or self._probe_cuts(len(samples)))
            ]
            return len(samples), [Probe(whole, parts) for whole, *parts in batches]

        wanted = sum(map(sum, cuts)) if cuts else max(PROBE_SAMPLES, 2 * self.loading.batch_size(0))
        return self._read_stream(0, wanted, collate, self._epoch_randomness(0))

    def is_repeatable(self) -> bool:
        """Return whether reading the probes again gives the same values. It rewinds the stream."""
        return digest(self.load_probes(self._probe_cuts(self._probed_samples))) == digest(self._probes)

    def _planned_steps(self, epoch: int) -> int | None:
        """Return None unless the stream has a length and one reader."""
        if self._first_length is None or self.is_sharded or self.workers > 1:
            return None
        return self._steps(self._first_length, epoch)

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which is the same on all ranks."""
        starts = self._epoch_start_states if self.epoch or self.step or not self.is_sharded else []
        return super().state_dict() | {"starts": starts, "bookmarks": self._bookmarks} | self._reader_counts

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict()`. Raise DataError if other readers would lose or repeat samples."""
        for name, current in self._reader_counts.items():
            if state["step"] and state.get(name, current) != current:
                raise DataError(
                    f"the stream shards itself, and was saved within an epoch with {state[name]} {name} reading it, "
                    f"but this run has {current}: resume with {state[name]} {name}"
                )
        self._epochs.epoch = min(self._epochs.epoch, state.get("begun", 0))  # the counters go back to that epoch
        super().load_state_dict(state)
        has_same_ranks = len(state.get("starts", ())) == self._reader_counts["ranks"]
        self._epoch_start_states = state["starts"] if has_same_ranks else [self._initial_state]
        self._bookmarks = state.get("bookmarks", [])
        self._restore_epoch_start()

    def _restore_epoch_start(self) -> None:
        states = self._epoch_start_states
        self._iteration_state.set(states[self._group.rank if len(states) > 1 else 0])
        self._has_read = False

    def close(self) -> None:
        """Stop the workers, and restore the stream's generators and counters for whoever reads it next."""
        super().close()
        if self._has_read:
            self._iteration_state.set(self._initial_state)

    def seek(self, epoch: int, step: int) -> None:
        """Continue with this step of this epoch, both counted from 0."""
        super().seek(epoch, step)
        self._bookmarks = []

    def rewind(self) -> None:
        """Go back to the start, and restore the stream's initial position and random states."""
        super().rewind()
        if self._initial_bookmark:
            self.samples.dataset.load_state_dict(deepcopy(self._initial_bookmark["stream"]))
        self._epoch_start_states = [self._initial_state]
        self._restore_epoch_start()

    @property
    def _reader_counts(self) -> dict[str, int]:
        return {"ranks": self._group.size if self.is_sharded else 1, "workers": max(1, self.workers)}

    def _epoch_randomness(self, epoch: int) -> PrivateRandomness:
        """Return the global random numbers of a pass, which are those of the first worker."""
        return PrivateRandomness(seed_of(seed_of(self.loading.seed, "stream", epoch), 0))

    def _make_bookmark(self, randomness: PrivateRandomness) -> dict[str, Any] | None:
        """Return the stream's own position, if it has one that a checkpoint can hold and that loses no sample."""
        stream = self.samples.dataset
        has_state = hasattr(stream, "state_dict") and hasattr(stream, "load_state_dict")
        # The state of a Hugging Face dataset leaves out the samples in its shuffle buffer.
        if self.workers or not has_state or type(stream).__module__.startswith("datasets."):
            return None
        state = stream.state_dict()
        if not _is_storable(state):
            return None
        return {"stream": deepcopy(state), "own": self._iteration_state.get(), "random": randomness.state_dict()}

    def _read_stream(
        self,
        epoch: int,
        batch_size: int,
        collate: Callable[[Any], Any],
        randomness: PrivateRandomness,
        drop_last: bool = False,
        bookmark: dict[str, Any] | None = None,
    ) -> Iterator[Any]:
        """Yield one pass over the stream, or the rest of it from a bookmark."""
        dataset = self.samples.dataset
        seed = seed_of(self.loading.seed, "stream", epoch)
        options = {"batch_size": batch_size, "collate_fn": collate, "drop_last": drop_last}
        if bookmark:
            self._iteration_state.set(bookmark["own"])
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
        """Collate samples with random numbers that are seeded by `key`."""
        with preserving_generators(self._collator_generators):
            reseed(seed_of(self.loading.seed, "collate", *key), self._collator_generators)
            return self.samples.collate(samples)

    def _collate_step(
        self, epoch: int, skipped: int, batch_numbers: Iterator[int], samples: list[Any]
    ) -> _CollatedBatch:
        """Split a batch and collate this rank's part. It runs in the workers, each of which counts its own batches."""
        info = get_worker_info()
        batch_number = next(batch_numbers)
        if self.is_sharded:
            sizes = split(len(samples), 1, self.loading.micro_batch, self.min_samples)
            local = range(len(sizes))
        else:
            sizes, local = self._split(len(samples))
        wanted = range(len(sizes)) if self.loading.on_demand else local
        if batch_number < skipped // max(1, self.workers):
            wanted = range(0)
        starts = [0, *accumulate(sizes)]
        key = epoch, self._group.rank * self.is_sharded, info.id if info else 0, batch_number
        return _CollatedBatch(
            sizes,
            local,
            {number: self._collate(samples[starts[number] : starts[number + 1]], *key, number) for number in wanted},
        )

    def _generate(self) -> Generator[GlobalBatch]:
        if self._has_read:
            self._restore_epoch_start()
        self._has_read = True
        skipped = self.step
        for epoch in count(self.epoch):
            yield from self._epoch_batches(epoch, skipped)
            skipped = 0

    def _epoch_batches(self, epoch: int, skipped: int) -> Iterator[GlobalBatch]:
        """Yield an epoch's batches after the first `skipped`. It reads one batch ahead, to know which is the last."""
        group = self._group
        batch_size = self.loading.batch_size(epoch)
        if self.is_sharded:
            batch_size = max(1, len(share(batch_size, group.rank, group.size)))
        self.begin_epoch(epoch)
        start_state = self._iteration_state.get()  # with what `set_epoch` and callbacks have changed
        self._epoch_start_states = group.gather(start_state) if self.is_sharded else [start_state]
        if self._planned_steps(epoch) and (length := self.samples.dataset_length) and length != self._first_length:
            self._step_counts[epoch] = self._steps(length, epoch)
        bookmark = self._bookmarks[group.rank * self.is_sharded] if self._bookmarks and not self.workers else None
        randomness = self._epoch_randomness(epoch)
        bookmarked_steps = skipped if bookmark else 0
        collate = partial(self._collate_step, epoch, skipped, count(bookmarked_steps))
        collated = self._read_stream(epoch, batch_size, collate, randomness, self.loading.drop_last, bookmark)
        collated = islice(collated, skipped - bookmarked_steps, None)
        upcoming = next(collated, None)
        for step in count(skipped):
            bookmark = self._make_bookmark(randomness) if upcoming else None
            current = upcoming or _CollatedBatch([], range(0), {})
            upcoming = next(collated, None)
            end_state = None if upcoming else self._iteration_state.get()
            sizes, local, end_states = self._agree_on_batch(current, end_state)
            if end_states:
                self._bookmarks = []
            else:
                self._bookmarks = group.gather(bookmark) if self.is_sharded else [bookmark]
            if not sizes:
                reason = (
                    "it is shorter than when it was saved" if skipped else "drop_last or an earlier pass has left none"
                )
                raise DataError(f"the stream has no batch for step {step + 1} of epoch {epoch + 1}: {reason}")
            if end_states:
                self._epoch_start_states = end_states
            data = {
                number - current.local_numbers.start + local.start: micro_data
                for number, micro_data in current.data.items()
            }
            yield GlobalBatch(
                epoch, step, bool(end_states), sizes, local, self.loading.seed, partial(self._micro_batch_data, data)
            )
            if end_states:
                return

    def _micro_batch_data(self, data: dict[int, Any], number: int) -> Any:
        # A loss may change its batch in place, and a micro-batch that is dealt out may be computed again.
        return deepcopy(data[number]) if self.loading.on_demand else data[number]

    def _agree_on_batch(self, batch: _CollatedBatch, end_state: Any) -> tuple[list[int], range, list[Any]]:
        """Return all micro-batches' sizes, the numbers of this rank's, and the stream's states if the epoch ends."""
        if self.is_sharded:
            gathered = self._group.gather((batch.sizes, end_state))
            first = sum(len(sizes) for sizes, _ in gathered[: self._group.rank])
            end_states = [state for _, state in gathered]
            sizes = [size for sizes, _ in gathered for size in sizes]
            return sizes, range(first, first + len(batch.sizes)), end_states if all(end_states) else []
        if self._lockstep and len(set(self._group.gather((sum(batch.sizes), end_state is None)))) > 1:
            raise DataError("the stream begins with the same samples on all ranks, but ends earlier on some")
        return batch.sizes, batch.local_numbers, [end_state] if end_state else []


def _is_storable(state: Any) -> bool:
    """Whether a state has only containers, numbers, strings and tensors."""
    if type(state) in (dict, list, tuple):
        return all(map(_is_storable, state.items() if isinstance(state, dict) else state))
    return state is None or type(state) in (bool, int, float, str, Tensor)
