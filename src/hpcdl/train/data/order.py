"""The order in which a DataLoader's sampler visits the samples in each epoch."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from copy import copy
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Sampler, SequentialSampler

from hpcdl.torch.sampler import ExactSampler
from hpcdl.train.data.randomness import IterationState, preserving_generators, reseed, seed_of

Indices: TypeAlias = NDArray[np.int64]

MAX_REPEATS = 100
"""A sampler without a length is taken to be endless once it has yielded this many times the dataset's length."""


class Epoch(NamedTuple):
    """An epoch's sample indices, and the sizes of its batches if a batch sampler has chosen them."""

    indices: Indices
    sizes: list[int] | None = None


def is_bare(loader: DataLoader[Any]) -> bool:
    """Whether a DataLoader has torch's default batching, and so only carries a collator or workers."""
    return (loader.batch_size == 1 or loader.batch_sampler is None) and type(loader.sampler) is SequentialSampler


def has_plain_batches(loader: DataLoader[Any]) -> bool:
    """Whether a DataLoader cuts its sampler's order into batches of one size."""
    return loader.batch_size is not None or type(loader.batch_sampler) is BatchSampler


def sampler_order(loader: DataLoader[Any], length: int) -> SamplerOrder | None:
    """Return the order of a DataLoader; None if it only asks for a shuffle, which the run's seed then decides."""
    sampler: Any = loader.batch_sampler
    if sampler is not None and not has_plain_batches(loader):
        return SamplerOrder(sampler, length, loader.generator, yields_batches=True)
    sampler = loader.sampler if sampler is None else sampler.sampler
    shuffles = type(sampler) is RandomSampler and not sampler.replacement and sampler.generator is None
    if (shuffles and len(sampler) == len(sampler.data_source) == length) or is_bare(loader):
        return None
    return SamplerOrder(sampler, length, loader.generator, yields_batches=False)


class SamplerOrder:
    """Runs a sampler as a one-process loop would, epoch after epoch, and can repeat any epoch."""

    def __init__(self, sampler: Any, length: int, generator: torch.Generator | None, *, yields_batches: bool) -> None:
        self.name, self.yields_batches = type(sampler).__name__, yields_batches
        self.replicas = sampler.num_replicas if isinstance(sampler, DistributedSampler) else 1
        """The number of ranks whose batches together are one global batch."""
        self._sampler = _global_sampler(sampler, length)
        self._length = length
        self._generator = generator
        self._samplers = [self._sampler, getattr(self._sampler, "sampler", None)]
        self._state = IterationState(*self._samplers, generator)
        self.initial = self._state.get()
        """The sampler's state before the first epoch."""
        self._last: tuple[int, int, Epoch, dict[str, Any]] | None = None

    def restart(self, initial: dict[str, Any]) -> None:
        """Use another rank's or a checkpoint's initial state, as an unseeded generator differs in each process."""
        self.initial, self._last = initial, None

    def __call__(self, seed: int, epoch: int) -> Epoch:
        """Return an epoch's order. The sampler is left in its initial state."""
        last_epoch, state = -1, self.initial
        if self._last and self._last[0] == seed and self._last[1] <= epoch:
            _, last_epoch, order, state = self._last
        self._state.set(state)
        with preserving_generators():
            for number in range(last_epoch + 1, epoch + 1):
                reseed(seed_of(seed, "sampler", number))
                order = self._draw_epoch(number)
        self._last = seed, epoch, order, self._state.get()
        self._state.set(self.initial)
        return order

    def _draw_epoch(self, epoch: int) -> Epoch:
        """Run the sampler for one epoch. Raise an error if it is endless or empty, or yields no integers."""
        for sampler in self._samplers:
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        # A DataLoader draws its workers' seed first, from a generator that the sampler may share.
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=self._generator)
        limit = MAX_REPEATS * max(self._length, len(self._sampler) if isinstance(self._sampler, Sized) else 0)
        items = [*islice(self._sampler, limit + 1)]
        if len(items) > limit:
            raise ValueError(f"the sampler {self.name} must end after an epoch, but yields more than {limit} items")
        sizes = None
        if self.yields_batches:
            sizes = [len(batch) for batch in items if len(batch)]
            items = [index for batch in items for index in batch]
        try:
            indices = np.fromiter(map(int, items), np.int64, len(items))
        except (TypeError, ValueError):
            raise TypeError(f"the sampler {self.name} must yield integer indices, got {items[0]!r}") from None
        if not len(indices):
            raise ValueError(f"the sampler {self.name} yields no sample in epoch {epoch + 1}")
        return Epoch(indices, sizes)


def _global_sampler(sampler: Any, length: int) -> Any:
    """Return a sampler of all ranks' samples together, without the repeats that make their shards equally long."""
    if isinstance(sampler, ExactSampler):
        return range(length)
    if isinstance(sampler, DistributedSampler):
        merged = copy(sampler)
        merged.num_replicas, merged.rank = 1, 0
        merged.num_samples = merged.total_size = min(sampler.total_size, len(sampler.dataset))  # type: ignore[arg-type]
        return merged
    if isinstance(getattr(sampler, "sampler", None), DistributedSampler | ExactSampler):
        outer = copy(sampler)
        outer.sampler = _global_sampler(sampler.sampler, length)
        return outer
    if isinstance(sampler, Iterator) and not isinstance(sampler, Sampler | Sized):
        raise TypeError(f"the sampler, a {type(sampler).__name__}, can be read only once: pass a list or a Sampler")
    return sampler
