"""The order in which a DataLoader's sampler visits the samples in each epoch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Sampler, SequentialSampler

from hpcdl.torch.sampler import ExactSampler
from hpcdl.train.data.randomness import find_generators, get_state, preserving_generators, reseed, seed_of, set_state
from hpcdl.train.data.sampler_copy import SamplerCopy

type Indices = NDArray[np.int64]

MAX_REPEATS = 100
"""A sampler without a length is taken to be endless once it has yielded this many times the dataset's length."""


class Epoch(NamedTuple):
    """An epoch's sample indices, and the sizes of its batches if a batch sampler has chosen them."""

    indices: Indices
    sizes: list[int] | None = None


class _Drawn(NamedTuple):
    """An epoch's order, the sampler that has drawn it, and states of that sampler's generators."""

    seed: int
    epoch: int
    order: Epoch
    sampler: Any
    generators: list[Any]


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
        return SamplerOrder(sampler, loader.dataset, loader.generator, yields_batches=True)
    sampler = loader.sampler if sampler is None else sampler.sampler
    shuffles = type(sampler) is RandomSampler and not sampler.replacement and sampler.generator is None
    if (shuffles and len(sampler) == len(sampler.data_source) == length) or is_bare(loader):
        return None
    return SamplerOrder(sampler, loader.dataset, loader.generator, yields_batches=False)


class SamplerOrder:
    """Runs a sampler once for each epoch, as a one-process loop does. Whatever looks ahead runs a copy of it."""

    def __init__(self, sampler: Any, dataset: Any, generator: torch.Generator | None, *, yields_batches: bool) -> None:
        self.name, self.yields_batches = type(sampler).__name__, yields_batches
        self.replicas = sampler.num_replicas if isinstance(sampler, DistributedSampler) else 1
        """The number of ranks whose batches together are one global batch."""
        if isinstance(sampler, Iterator) and not isinstance(sampler, Sampler | Sized):
            raise TypeError(f"the sampler, a {self.name}, can be read only once: pass a list or a Sampler")
        self._sampler, self._dataset, self._generator = sampler, dataset, generator
        self._counters: list[dict[str, int]] = [{}, {}]
        """The first values of the integer attributes that `draw` has changed, such as a sampler's count of epochs."""
        self.adopt_generators(find_generators)

    def adopt_generators(self, find: Callable[..., list[Any]]) -> None:
        """Begin a run from the present states of the generators that `find` returns for the sampler."""
        self._generators = find(*_with_inner(self._sampler), self._generator)
        self.initial = {"generators": self._generator_states()}
        """The sampler's state before the first epoch."""
        self.restart(self.initial)

    def restart(self, initial: dict[str, Any]) -> None:
        """Begin a run. `initial` may be another rank's or a checkpoint's, as an unseeded generator differs."""
        for sampler, counters in zip(_with_inner(self._sampler), self._counters, strict=True):
            getattr(sampler, "__dict__", {}).update(counters)
            counters.clear()
        self.initial = initial
        self._first_copy = self._copy(self._sampler)
        self._previewed: _Drawn | None = None
        self._drawn: _Drawn | None = None

    def __call__(self, seed: int, epoch: int) -> Epoch:
        """Return the order that an epoch will have if nothing else changes the sampler. The sampler stays as it is."""
        last = self._previewed
        with preserving_generators(self._generators):
            if last and last.seed == seed and last.epoch <= epoch:
                first = last.epoch + 1
                sampler, order = last.sampler, last.order
                self._set_generators(last.generators)
            else:
                first = 0
                sampler = self._copy(self._first_copy)
                self._set_generators(self.initial["generators"])
            for number in range(first, epoch + 1):
                order = self._run(sampler, seed, number)
            self._previewed = _Drawn(seed, epoch, order, sampler, self._generator_states())
        return order

    def draw(self, seed: int, epoch: int) -> Epoch:
        """Run the sampler itself up to this epoch, and return that epoch's order."""
        if self._drawn and self._drawn.epoch > epoch:
            self.restart(self.initial)
        while not self._drawn or self._drawn.epoch < epoch:
            number = self._drawn.epoch + 1 if self._drawn else 0
            states = self.generators_before(number)
            self._set_generators(states)
            with self._noting_counters():
                order = self._run(self._sampler, seed, number)
            self._drawn = _Drawn(seed, number, order, self._sampler, states)
        return self._drawn.order

    def generators_before(self, epoch: int) -> list[Any]:
        """Return the states of the sampler's generators at the start of the current epoch or the next."""
        if self._drawn is None:
            return self.initial["generators"]
        return self._drawn.generators if self._drawn.epoch == epoch else self._generator_states()

    def resume(self, seed: int, epoch: int, initial: dict[str, Any], generators: list[Any] | None) -> None:
        """Run the epochs before this one again. `generators` is what `generators_before` has returned, if known."""
        if initial is self.initial and self._drawn and self._drawn.epoch == epoch:  # a step is undone
            return
        self.restart(initial)
        if epoch:
            self.draw(seed, epoch - 1)
            self._set_generators(generators or [])

    def _generator_states(self) -> list[Any]:
        return [get_state(generator) for generator in self._generators]

    def _set_generators(self, states: list[Any]) -> None:
        for generator, state in zip(self._generators, states, strict=False):
            set_state(generator, state)

    def _copy(self, sampler: Any) -> Any:
        return SamplerCopy(_with_inner(sampler), self._dataset).sampler

    @contextmanager
    def _noting_counters(self) -> Iterator[None]:
        attributes = [getattr(sampler, "__dict__", {}) for sampler in _with_inner(self._sampler)]
        before = [{name: value for name, value in each.items() if type(value) is int} for each in attributes]
        yield
        for counters, old, new in zip(self._counters, before, attributes, strict=True):
            for name, value in old.items():
                if new.get(name) is not value:
                    counters.setdefault(name, value)

    def _run(self, sampler: Any, seed: int, epoch: int) -> Epoch:
        """Run a sampler for one epoch. Raise an error if it is endless or empty, or yields no integers."""
        with preserving_generators(), ExitStack() as undo:
            reseed(seed_of(seed, "sampler", epoch))
            for each in _with_inner(sampler):
                for name, value in _for_all_ranks(each, len(self._dataset)).items():
                    undo.callback(setattr, each, name, getattr(each, name))
                    setattr(each, name, value)
            for each in _with_inner(sampler):
                if hasattr(each, "set_epoch"):
                    each.set_epoch(epoch)
            # A DataLoader draws its workers' seed first, from a generator that the sampler may share.
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=self._generator)
            limit = MAX_REPEATS * max(len(self._dataset), len(sampler) if isinstance(sampler, Sized) else 0)
            items = [*islice(sampler, limit + 1)]
        if len(items) > limit:
            raise ValueError(f"the sampler {self.name} must end after an epoch, but yields more than {limit} items")
        sizes = None
        if self.yields_batches:
            sizes = [len(batch) for batch in items if len(batch)]
            items = [index for batch in items for index in batch]
        try:
            indices = np.fromiter(map(int, items), np.int64, len(items))
        except TypeError, ValueError:
            raise TypeError(f"the sampler {self.name} must yield integer indices, got {items[0]!r}") from None
        if not len(indices):
            raise ValueError(f"the sampler {self.name} yields no sample in epoch {epoch + 1}")
        return Epoch(indices, sizes)


def _with_inner(sampler: Any) -> list[Any]:
    """Return a sampler, and the one that it wraps or None."""
    return [sampler, getattr(sampler, "sampler", None)]


def _for_all_ranks(sampler: Any, length: int) -> dict[str, Any]:
    """Return the attributes with which a rank's sampler yields the samples of all ranks, without their padding."""
    if isinstance(sampler, ExactSampler):
        return {"indices": range(length)}
    if isinstance(sampler, DistributedSampler):
        total = min(sampler.total_size, len(sampler.dataset))  # type: ignore[arg-type]
        return {"num_replicas": 1, "rank": 0, "num_samples": total, "total_size": total}
    return {}
