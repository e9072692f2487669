"""One of a task's data sets, in any of the forms that `data()` may return."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from copy import copy
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, default_collate

from hpcdl.train.data.fingerprint import byte_chunks, fingerprint
from hpcdl.train.data.order import Epoch, Indices, SamplerOrder, has_plain_batches, sampler_order
from hpcdl.train.data.randomness import own_generators, preserved, reseed, seed_of

READY_BATCHES = (
    "a DataLoader with batch_size=None yields ready batches, which cannot be split among ranks: "
    "let the dataset yield single samples, and pass batch_size or batch_sampler"
)


class Samples:
    """A Dataset, DataLoader, stream, list, tensor or array, or a tuple or dict of tensors or arrays.

    Raise TypeError or ValueError for anything else, and for what a DataLoader says that cannot be honoured.
    """

    def __init__(self, given: Any) -> None:
        self.loader: DataLoader[Any] | None = given if isinstance(given, DataLoader) else None
        self.collate: Callable[[Any], Any] = default_collate
        self.batch_size: int | None = None
        """The global batch size that the DataLoader asks for. Torch's default of 1 asks for none."""
        self.drop_last, self.workers = False, 0
        self.sampler: SamplerOrder | None = None
        self.dataset = _as_dataset(given if self.loader is None else self.loader.dataset)
        self.is_stream = isinstance(self.dataset, IterableDataset)
        self.length = _length(self.dataset)
        """The number of samples in an epoch; None for a stream that does not tell."""
        if self.length == 0:
            raise ValueError("no sample in a dataset: check its path and filters, and return None for no test set")
        if self.loader is not None:
            self._read(self.loader)
        self._is_sliced = isinstance(self.dataset, _Columns) and self.collate is default_collate

    def _read(self, loader: DataLoader[Any]) -> None:
        batches: Any = loader.batch_sampler
        self.collate, self.workers = loader.collate_fn, loader.num_workers
        if batches is None:
            self._read_unbatched(loader)
            return
        if not self.is_stream:
            self.sampler = sampler_order(loader, len(self.dataset))
        if self.sampler:
            self.length = len(self.sampler(0, 0).indices)
        if has_plain_batches(loader):
            size = batches.batch_size * (self.sampler.replicas if self.sampler else 1)
            self.batch_size, self.drop_last = None if batches.batch_size == 1 else size, batches.drop_last
        elif self.sampler:
            self.batch_size = max(self.sampler(0, 0).sizes or ())

    def _read_unbatched(self, loader: DataLoader[Any]) -> None:
        """With batch_size=None, take each item for a sample, and give the collator a list of them."""
        if self.is_stream:
            raise ValueError(READY_BATCHES)
        try:
            with preserved(self.generators):
                self.collate([self.dataset[0], self.dataset[0]])
            self.sampler = sampler_order(loader, len(self.dataset))
            self.length = len(self.order(0, 0))
        except Exception as error:
            raise ValueError(f"{READY_BATCHES} ({type(error).__name__}: {error})") from error

    @property
    def is_unbatched(self) -> bool:
        """Whether it is a DataLoader with batch_size=None."""
        return self.loader is not None and self.loader.batch_sampler is None

    def without_batching(self) -> Samples:
        """Return the whole dataset with its collator and workers, but not the DataLoader's order or batch size."""
        whole = copy(self)
        whole.sampler, whole.batch_size, whole.drop_last, whole.length = None, None, False, _length(self.dataset)
        return whole

    def __len__(self) -> int:
        if self.length is None:
            raise TypeError("a stream has no length")
        return self.length

    def __bool__(self) -> bool:
        return True

    def __call__(self, numbers: Indices) -> Any:
        """Return the batch of the samples with these indices in the dataset."""
        return self._load(numbers, lambda *key: None)

    def load(self, indices: Indices, seed: int, position: int) -> Any:
        """Return a batch whose random augmentation follows from the seed and each sample's position in the epoch."""
        if self._is_sliced:
            return self(indices)
        with preserved(self.generators):
            return self._load(indices, lambda what, at: reseed(seed_of(seed, what, position + at), self.generators))

    def _load(self, indices: Indices, seed: Callable[[str, int], None]) -> Any:
        if self.is_stream:
            raise TypeError("a stream's samples cannot be loaded by index")
        if self._is_sliced:
            return self.dataset.take(indices)
        if _fetches_batches(self.dataset):
            seed("sample", 0)
            samples = self.dataset.__getitems__(indices.tolist())
        else:
            samples = []
            for offset, index in enumerate(indices.tolist()):
                seed("sample", offset)
                samples.append(self.dataset[index])
        seed("collate", 0)
        return self.collate(samples)

    def epoch(self, seed: int, epoch: int) -> Epoch:
        """Return an epoch's order, which is the same on all ranks: the sampler's, or else a shuffle."""
        if self.sampler:
            return self.sampler(seed, epoch)
        return Epoch(np.random.default_rng([seed, epoch]).permutation(len(self)))

    def order(self, seed: int, epoch: int) -> Indices:
        """Return the dataset indices of an epoch."""
        return self.epoch(seed, epoch).indices

    @property
    def indices(self) -> Indices:
        """The dataset indices of one epoch, sorted."""
        return np.sort(self.order(0, 0)) if self.sampler else np.arange(len(self))

    @cached_property
    def generators(self) -> list[Any]:
        """The random generators that the dataset and the collator hold."""
        return own_generators(self.dataset, self.collate)

    @property
    def _source(self) -> Any:
        return self.dataset.source if isinstance(self.dataset, _Columns) else self.dataset

    @cached_property
    def checksum(self) -> int:
        """The CRC-32 of the data if it is a tensor, a tuple of tensors or a TensorDataset, else 0."""
        source = self._source
        tensors = source.tensors if isinstance(source, TensorDataset) else source
        tensors = tensors if isinstance(tensors, tuple) else (tensors,)
        checksum = 0
        if all(isinstance(each, Tensor) for each in tensors):
            for chunk in (chunk for each in tensors for chunk in byte_chunks(each)):
                checksum = zlib.crc32(chunk, checksum)
        return checksum

    @cached_property
    def fingerprint(self) -> str | None:
        """A checksum of samples that lie in memory; None for a Dataset that computes or reads them."""
        source = self._source
        return fingerprint(source.tensors if isinstance(source, TensorDataset) else source)


class _Columns:
    """Tensors, arrays or lists with one row for each sample, of which a batch is a slice."""

    def __init__(self, source: Any) -> None:
        self.source = source
        self._pack: Callable[[Iterable[Any]], Any] = tuple
        if isinstance(source, Mapping):
            self._columns, self._pack = [*source.values()], lambda values: dict(zip(source, values, strict=True))
        elif _is_array(source):
            self._columns, self._pack = [source], lambda values: next(iter(values))
        else:
            self._columns = [*(source.tensors if isinstance(source, TensorDataset) else source)]
        lengths = {len(each) for each in self._columns}
        if len(lengths) != 1:
            raise ValueError(f"tensors of {sorted(lengths)} samples: they must have as many")

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, index: int) -> Any:
        return self._pack(each[index] for each in self._columns)

    def take(self, indices: Indices) -> Any:
        """Return these rows as a batch."""
        return self._pack(_rows(each, indices) for each in self._columns)


def _rows(column: Any, indices: Indices) -> Any:
    if isinstance(column, Tensor):
        return column[torch.from_numpy(indices)]
    if isinstance(column, np.ndarray) and column.dtype.kind in "biufc":
        return torch.from_numpy(np.ascontiguousarray(column[indices]))
    rows = [column[index] for index in indices.tolist()]
    if isinstance(rows[0], list):  # a tokenizer's output, which default_collate would transpose
        return torch.tensor(rows)
    return default_collate(rows)


class _Stream(IterableDataset[Any]):
    """An iterable that is no Dataset, or a function that returns an iterable."""

    def __init__(self, source: Any) -> None:
        self.source = source

    def __iter__(self) -> Iterator[Any]:
        return iter(self.source if isinstance(self.source, Iterable) else self.source())


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor | np.ndarray) and value.ndim > 0


def _as_dataset(given: Any) -> Any:
    if isinstance(given, IterableDataset):
        return given
    if _is_columns(given):
        return _Columns(given)
    if hasattr(given, "iloc") and hasattr(given, "columns"):  # whose items are columns
        raise TypeError(
            "a DataFrame does not say which columns are inputs: return arrays, such as "
            "(frame[names].to_numpy('float32'), frame['label'].to_numpy())"
        )
    if isinstance(given, Iterator):
        raise TypeError(
            f"a {type(given).__name__} can be read only once: return the function that makes it, or an IterableDataset"
        )
    if hasattr(given, "__getitem__") and not isinstance(given, str | bytes):
        if not isinstance(given, Sized):
            raise TypeError(f"{type(given).__name__} must have __len__, or be an IterableDataset")
        return given
    if callable(given) or (isinstance(given, Iterable) and not isinstance(given, str | bytes)):
        return _Stream(given)
    raise TypeError(f"samples must be a Dataset, a DataLoader, a list or tensors, got {type(given).__name__}")


def _is_columns(given: Any) -> bool:
    if isinstance(given, TensorDataset):
        kind = type(given)
        overridden = kind.__getitem__ is not TensorDataset.__getitem__ or kind.__len__ is not TensorDataset.__len__
        return not overridden and not hasattr(given, "__getitems__")
    if isinstance(given, Mapping):
        return len(given) > 0 and all(isinstance(key, str) for key in given)
    if isinstance(given, tuple):
        return len(given) > 0 and all(map(_is_array, given))
    if isinstance(given, list) and len(given) == 2 and all(map(_is_array, given)):
        return len(given[0]) == len(given[1]) and given[0].shape != given[1].shape  # [x, y], and not two samples
    return isinstance(given, Tensor) or (isinstance(given, np.ndarray) and given.dtype.kind in "biufc")


def _length(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):
        if isinstance(dataset, IterableDataset):
            return None
        raise


def _fetches_batches(dataset: Any) -> bool:
    """Whether it has a `__getitems__` that does not bypass a subclass's own `__getitem__`."""
    if type(dataset) is Subset:
        return _fetches_batches(dataset.dataset)
    for kind in type(dataset).__mro__:
        if vars(kind).keys() & {"__getitem__", "__getitems__"}:
            return vars(kind).get("__getitems__") is not None
    return False
