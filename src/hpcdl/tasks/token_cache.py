"""Tokenized samples in the cache of `datasets`: one rank writes them, all map them, and later runs find them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpcdl.data import DataError, Stored
from hpcdl.tasks.records import library
from hpcdl.utils.logs import logger

IGNORED = -100
"""The label of padding and of prompts."""


class Row(NamedTuple):
    """A sample, whose `trained` is empty if all its tokens are. A file's last row has only notes for the user."""

    tokens: Sequence[int] = ()
    trained: Sequence[bool] = ()
    notes: Sequence[str] = ()


def _make_sample(tokens: Any, trained: Any) -> Tensor:
    """Return a text's tokens, or two rows: the tokens and their labels."""
    tokens = np.array(tokens, np.int64)
    return torch.from_numpy(np.stack([tokens, np.where(trained, tokens, IGNORED)]) if len(trained) else tokens)


class Cached(Stored):
    """A range of the rows of a dataset in the cache, as samples."""

    def __init__(self, dataset: Any, rows: range) -> None:
        self.dataset, self.rows = dataset, rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return Cached(self.dataset, self.rows[index])
        row = self.dataset[self.rows[index]]
        return _make_sample(row["tokens"], row["trained"])

    def __iter__(self) -> Iterator[Tensor]:
        for tokens, trained in islice(self._read(), self.rows.start, self.rows.stop, self.rows.step):
            yield _make_sample(tokens.values.to_numpy(), trained.values.to_numpy(zero_copy_only=False))

    def _read(self) -> Iterator[tuple[Any, Any]]:
        """Read the files in order. Through the mapping, a checksum would make all their pages resident."""
        arrow = library("pyarrow")
        for cache_file in self.dataset.cache_files:
            with arrow.OSFile(cache_file["filename"]) as file:
                for batch in arrow.ipc.open_stream(file):
                    yield from zip(batch["tokens"], batch["trained"], strict=True)


def samples_of(
    path: Path, settings: Iterable[object], make: Callable[[], Iterator[Row]], label: str = ""
) -> Sequence[Tensor]:
    """Return the samples that `make` yields for a file, and log its notes after `label`.

    `settings` is all else that the samples depend on.
    They are held in memory if the file is a pipe, `datasets` is missing, or its cache cannot be written.
    """
    samples: Sequence[Tensor]
    if (dataset := _cached_dataset(path, settings, make) if path.is_file() or path.is_dir() else None) is not None:
        samples = Cached(dataset, range(len(dataset) - 1))
        notes = dataset[-1]["notes"]
    else:
        samples = []
        for row in make():
            samples += [_make_sample(row.tokens, row.trained)] if row.tokens else []
            notes = row.notes
    for note in notes:
        logger.info("%s%s", label, note)
    return samples


def _cached_dataset(path: Path, settings: Iterable[object], make: Callable[[], Iterator[Row]]) -> Any:
    """Return the dataset of the rows, from the cache or newly written to it; None if no cache can be used."""
    try:
        datasets = library("datasets")
    except DataError as error:
        logger.info("each rank holds the tokens in memory, as %s", error)
        return None
    dtypes = {"tokens": "int32", "trained": "bool", "notes": "string"}
    features = datasets.Features({name: datasets.List(datasets.Value(dtype)) for name, dtype in dtypes.items()})
    key = _cache_key(path, settings)
    try:
        with _without_progress_bars(datasets):
            dataset = datasets.Dataset.from_generator(lambda: map(Row._asdict, make()), features, fingerprint=key)
    except (OSError, NotImplementedError, datasets.exceptions.DatasetGenerationError) as error:
        cause = (error.__cause__ or error) if isinstance(error, datasets.exceptions.DatasetGenerationError) else error
        if not isinstance(cause, OSError | NotImplementedError):  # the second is a file system without locks
            raise cause from None
        logger.info("each rank holds the tokens in memory (%s): set HF_DATASETS_CACHE to another folder", cause)
        return None
    return dataset if dataset.cache_files else None


def _cache_key(path: Path, settings: Iterable[object]) -> str:
    """Return a hash of the data's content, of the settings, and of the code that makes samples of them."""
    digest = hashlib.sha256(repr([*settings]).encode())
    data = sorted(path.iterdir()) if path.is_dir() else [path]
    package = Path(__file__).parent
    for source in (*filter(Path.is_file, data), *sorted(package.glob("*.py")), package.parent / "utils/textfiles.py"):
        with source.open("rb") as file:
            while chunk := file.read(1 << 20):
                digest.update(chunk)
    return digest.hexdigest()[:32]


@contextmanager
def _without_progress_bars(datasets: Any) -> Iterator[None]:
    was_disabled = datasets.are_progress_bars_disabled()
    datasets.disable_progress_bars()
    try:
        yield
    finally:
        if not was_disabled:
            datasets.enable_progress_bars()
