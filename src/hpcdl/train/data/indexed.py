"""Batches of a dataset whose samples are loaded by index.

A probe is a small batch, with its two parts, for the checks at the start.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from itertools import accumulate, count, repeat, tee
from typing import Any, NamedTuple

import numpy as np

from hpcdl.train.data.batches import PROBE_SAMPLES, Batches, GlobalBatch, Loading, Probe, probe_spans, split
from hpcdl.train.data.fingerprint import digest, field_digests
from hpcdl.train.data.order import Epoch, Indices
from hpcdl.train.data.randomness import preserving_generators, seed_of
from hpcdl.train.data.samples import Samples
from hpcdl.train.data.workers import make_loader, pins_memory


class _Request(NamedTuple):
    """A micro-batch to load, with the position of its first sample in the epoch."""

    epoch: int
    position: int
    indices: Indices


class _Fetcher:
    """The dataset of the internal DataLoader: an item is one step's micro-batches, by their numbers."""

    def __init__(self, samples: Samples, seed: int) -> None:
        self._samples, self._seed = samples, seed

    def __getitem__(self, requests: dict[int, _Request]) -> dict[int, Any]:
        return {number: self.load(request) for number, request in requests.items()}

    def load(self, request: _Request) -> Any:
        if hasattr(self._samples.dataset, "set_epoch"):
            self._samples.dataset.set_epoch(request.epoch)
        return self._samples.load(request.indices, seed_of(self._seed, request.epoch), request.position)


class _Digester(_Fetcher):
    """A `_Fetcher` for the first epoch that returns the checksums of each micro-batch's fields."""

    def __getitem__(self, requests: dict[int, _Request]) -> dict[int, Any]:
        with preserving_generators(self._samples.generators):  # once for all, as it takes longer than most samples
            if hasattr(self._samples.dataset, "set_epoch"):
                self._samples.dataset.set_epoch(0)
            return super().__getitem__(requests)

    def load(self, request: _Request) -> dict[str, str]:
        try:
            return field_digests(self._samples.seed_and_load(request.indices, seed_of(self._seed, 0), request.position))
        except Exception:  # a collator may need more samples; the step that needs this one reports any other error
            return {}


class IndexedBatches(Batches):
    """Every rank computes the same order of samples, and loads only its own part of each batch."""

    def __init__(self, samples: Samples, loading: Loading) -> None:
        super().__init__(samples, loading)
        self._fetcher = _Fetcher(samples, loading.seed)
        self._keeps_batches = bool(loading.keep_batches and samples.sampler and samples.sampler.yields_batches)
        self._step_counts: dict[int, int] = {}
        self._first_shuffle: Epoch | None = None
        """The first epoch's order without a sampler, which the checks at the start need too. The second frees it."""
        self.steps_in(0)  # which raises if there is no batch

    def steps_in(self, epoch: int) -> int:
        """Return the number of steps in an epoch."""
        if not self.samples.sampler:
            return self._steps(len(self.samples), epoch)
        if epoch not in self._step_counts:
            self._step_counts[epoch] = len(self._batch_sizes(self._epoch_order(epoch), epoch))
        return self._step_counts[epoch]

    def state_dict(self) -> dict[str, Any]:
        """Return the position and the sampler's initial state, which are the same on all ranks."""
        sampler = self.samples.sampler
        return super().state_dict() | ({"sampler": sampler.initial} if sampler else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict()` of any number of ranks."""
        super().load_state_dict(state)
        if self.samples.sampler and "sampler" in state:
            self.samples.sampler.restart(state["sampler"])
            self._step_counts.clear()

    @cached_property
    def probes(self) -> list[Probe]:
        """The first few samples as small batches, which do not depend on the position."""
        return self.load_probes()

    def load_probes(self) -> list[Probe]:
        """Load the probes again."""
        first_indices = self._epoch_order(0).indices[:PROBE_SAMPLES]
        spans = probe_spans(len(first_indices), self._probe_size)
        requests = [
            {number: _Request(0, span.start, first_indices[span]) for number, span in enumerate(probe)}
            for probe in spans
        ]
        # In a worker if there are any: a dataset may open files on first use, which forked workers must not share.
        loaded = self._start_loader(requests) if self.loading.workers else map(self._fetcher.__getitem__, requests)
        batches = [
            [(len(span), data[number]) for number, span in enumerate(probe)]
            for data, probe in zip(loaded, spans, strict=True)
        ]
        return [Probe(whole, parts) for whole, *parts in batches]

    def is_repeatable(self) -> bool:
        """Return whether loading the probes again gives the same values."""
        return digest(self.probes) == digest(self.load_probes())

    def sample_digests(self, count: int) -> dict[str, list[str]]:
        """Load `count` samples, evenly spread over the first epoch. Return their checksums for each field of a batch.

        Each is collated alone, and has the augmentation that it has in that epoch.
        """
        indices = self._epoch_order(0).indices
        positions = np.linspace(0, len(indices) - 1, count).astype(int).tolist()
        requests = {
            number: _Request(0, position, indices[position : position + 1]) for number, position in enumerate(positions)
        }
        digester = _Digester(self.samples, self.loading.seed)
        if self.loading.workers:  # as in `load_probes`
            (digests,) = self._start_loader([requests], digester, workers=1)
        else:
            digests = digester[requests]
        names = {name for fields in digests.values() for name in fields}
        return {name: [fields.get(name, "") for fields in digests.values()] for name in names}

    def batch_of(self, indices: Indices, total: int) -> GlobalBatch:
        """Return a batch of `total` samples, of which this rank has those with these dataset indices."""
        sizes = split(len(indices), 1, self.loading.micro_batch, self.min_samples) if len(indices) else []
        local = range(len(sizes))
        starts = [0, *accumulate(sizes)]
        sizes += [total - len(indices)] if total > len(indices) else []

        def load(number: int) -> Any:
            return self.samples(indices[starts[number] : starts[number + 1]])

        return GlobalBatch(self.epoch, self.step, False, sizes, local, self.loading.seed, load, indices)

    def _epoch_order(self, epoch: int) -> Epoch:
        """Return an epoch's sample order: the sampler's, a shuffle, or the dataset's."""
        if self.samples.sampler:
            return self.samples.epoch(self.loading.seed, epoch)
        if not self.loading.shuffle:
            return Epoch(np.arange(len(self.samples)))
        if epoch:
            self._first_shuffle = None
            return self.samples.epoch(self.loading.seed, epoch)
        self._first_shuffle = self._first_shuffle or self.samples.epoch(self.loading.seed, 0)
        return self._first_shuffle

    def _batch_sizes(self, order: Epoch, epoch: int) -> list[int]:
        if self._keeps_batches and order.sizes:
            return order.sizes
        total = len(order.indices)
        batch_size = self.loading.batch_size(epoch)
        return [min(batch_size, total - step * batch_size) for step in range(self._steps(total, epoch))]

    def _plan_batches(self, first_epoch: int, first_step: int) -> Iterator[tuple[GlobalBatch, list[_Request]]]:
        """Yield each global batch from this position on, with the requests that load its micro-batches."""
        for epoch in count(first_epoch):
            order = self._epoch_order(epoch)
            batch_sizes = self._batch_sizes(order, epoch)
            starts = [0, *accumulate(batch_sizes)]
            for step in range(first_step if epoch == first_epoch else 0, len(batch_sizes)):
                sizes, local = self._split(batch_sizes[step])
                positions = accumulate(sizes, initial=starts[step])
                requests = [
                    _Request(epoch, position, order.indices[position : position + size])
                    for size, position in zip(sizes, positions, strict=False)
                ]
                indices = order.indices[starts[step] : starts[step + 1]]
                load = partial(self._load_micro_batch, requests, {})
                ends_epoch = step == len(batch_sizes) - 1
                yield GlobalBatch(epoch, step, ends_epoch, sizes, local, self.loading.seed, load, indices), requests

    def _load_micro_batch(self, requests: list[_Request], prefetched: dict[int, Any], number: int) -> Any:
        # Used only once: a loss may change its batch in place, and a micro-batch may be computed again.
        return prefetched.pop(number) if number in prefetched else self._fetcher.load(requests[number])

    def _start_loader(
        self, requests: Any, fetcher: _Fetcher | None = None, workers: int | None = None
    ) -> Iterator[dict[int, Any]]:
        """Return an iterator over the loaded micro-batches of each step's requests."""
        loading = self.loading
        options = {"sampler": requests, "batch_size": None, "collate_fn": lambda item: item}
        fetcher = fetcher or self._fetcher
        workers = workers or loading.workers
        return iter(make_loader(self.samples, fetcher, workers, loading.prefetch, loading.seed, **options))

    def _generate(self) -> Generator[GlobalBatch]:
        """Yield the batches from the current position on, prefetched if there are workers or pinned memory."""
        plan = self._plan_batches(self.epoch, self.step)
        loaded: Iterator[dict[int, Any]] = repeat({})
        if self.loading.workers or pins_memory(self.samples):
            plan, plan_ahead = tee(plan)
            # A dataset that needs worker_init_fn cannot load another rank's micro-batch in this process.
            load_all = self.loading.on_demand and getattr(self.samples.loader, "worker_init_fn", None)

            def requests_to_prefetch(batch: GlobalBatch, requests: Iterable[Any]) -> dict[int, Any]:
                return {number: request for number, request in enumerate(requests) if load_all or number in batch.own}

            loaded = self._start_loader(requests_to_prefetch(batch, requests) for batch, requests in plan_ahead)
        for (batch, requests), prefetched in zip(plan, loaded, strict=False):
            yield replace(batch, load=partial(self._load_micro_batch, requests, prefetched))
