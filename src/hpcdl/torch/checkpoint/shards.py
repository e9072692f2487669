"""States of which each rank holds a part: a sharded optimizer, or a model in pipeline stages.

They are saved in the layout of the unsharded state, so any number of ranks can load them, with or without sharding.
"""

from __future__ import annotations

import copy
import math
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import lent
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import waiting
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.files import SHARED, CheckpointError, shard_file
from hpcdl.torch.checkpoint.lazy import Extent, SavedTensor, Shard, chunks_of, mapped, open_tensors
from hpcdl.torch.objects import as_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

EXTENTS = "hpcdl.shards"
"""The key of a dict in model.pt that stands for a tensor in the shard files."""


class Sharded(Protocol):
    """A model or an optimizer whose state is saved and loaded by shard. All ranks call each method together."""

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return this rank's entries of the unsharded state, with a `Shard` for each tensor that it holds in part.

        The ranks' dicts are united. Of values that several ranks give, the lowest rank's is kept.
        """

    def load_sharded_state_dict(self, state: dict[str, Any]) -> None:
        """Take the whole state, and call `read_into` for the tensors that this rank needs. They are filled later."""


def is_sharded(part: Any) -> bool:
    """Return whether its class is `Sharded`. A wrapper that only forwards attributes is not."""
    return hasattr(type(part), "sharded_state_dict") or "sharded_state_dict" in getattr(part, "__dict__", ())


def with_shards(value: Any) -> Any:
    """Return the content of model.pt with a `SavedTensor` for each tensor that is in the shard files."""
    if type(value) is dict and EXTENTS in value:
        extents = [Extent(shard_file(int(rank)), *where) for rank, *where in value[EXTENTS]]
        return SavedTensor(value["shape"], value["dtype"], extents, [*range(len(value["shape"]))])
    if isinstance(value, dict):
        for key, each in value.items():
            value[key] = with_shards(each)
    return type(value)(map(with_shards, value)) if type(value) in (list, tuple) else value


class _Offer(NamedTuple):
    """A shard as rank 0 sees it: its owner, its number there, and which elements of what it holds."""

    rank: int
    number: int
    start: int
    stop: int
    shape: torch.Size
    dtype: torch.dtype


class ShardWriter:
    """Saves the sharded parts of one checkpoint. Constructing it is a collective call.

    Each rank writes its shards of an optimizer to a file of its own. Those of a model are sent to rank 0 in chunks,
    so that model.pt holds the whole model for whoever opens it with `torch.load`.
    """

    def __init__(self, wire: MPI.Intracomm, parts: dict[str, Any], model_file: str | None = SHARED) -> None:
        """`parts` are this rank's states by shard. Without a `model_file` a model is saved as an optimizer is."""
        self.states: dict[str, Any] = {}
        """On rank 0: the united states, for model.pt."""
        self._wire = wire
        self._values = list[Tensor]()
        self._to_write: list[int] = []
        self._to_collect: list[tuple[tuple[Any, ...], _Offer]] = []
        self._model_file = model_file if "model" in parts else None
        if not parts:
            return
        with raise_on_all_ranks(wire, CheckpointError):
            mine = {name: mapped(part, self._offer) for name, part in parts.items()}
        every = wire.gather(mine)
        self._files: list[list[int]] = [[] for _ in every or ()]
        self._file_bytes = [0] * len(self._files)
        with raise_on_all_ranks(wire, CheckpointError):
            if every:
                self.states = self._united(every, ())
        self._to_write = wire.scatter(self._files)

    def detach(self, copied: Callable[[Tensor], Tensor]) -> None:
        """Keep copies of the shards that this rank is to write, so that training may change the originals."""
        for number in self._to_write:
            self._values[number] = copied(self._values[number])

    def write_own(self, path: Path) -> dict[str, Any]:
        """Write this rank's shard file, if it has one. Return the manifest's entries."""

        def fill(file: Any) -> None:
            for number in self._to_write:
                for data in _bytes_of(self._values[number]):
                    file.write(data.data)

        name = shard_file(self._wire.rank)
        return {name: files.write(path / name, fill)} if self._to_write else {}

    def collect_model(self, path: Path) -> dict[str, Any]:
        """Write the model's shards over their placeholders in its file, collectively. Return the manifest's entries."""
        if not (name := self._model_file):
            return {}
        wire = self._wire
        entries = {}
        with raise_on_all_ranks(wire, CheckpointError):
            extents = self._placeholders(path / name) if wire.rank == 0 else []
        offers = wire.bcast([offer for _, offer in self._to_collect])
        private = wire.Dup()  # collectives that are under way have receives posted on the wire
        chunks = self._chunks(private, offers)
        with raise_on_all_ranks(wire, CheckpointError):
            try:
                if wire.rank == 0:
                    with files.naming(path / name), open(path / name, "r+b") as file:
                        for extent, offer in zip(extents, offers, strict=True):
                            for chunk in chunks_of(extent, offer.dtype):
                                file.seek(chunk.offset)
                                file.write(next(chunks).data)
                        file.flush()
                        os.fsync(file.fileno())
                    entries[name] = files.entry_of(path / name)
            finally:
                for _ in chunks:  # the other ranks send here, and rank 0 receives the rest after an error
                    pass
                private.Free()
        return entries

    def _offer(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            if value.layout != torch.strided or not value.ndim:
                return value.detach().to(HOST.name, copy=True)
            value = Shard.whole(value)
        if not isinstance(value, Shard):
            return value
        self._values.append(value.values)
        stop = value.start + value.values.numel()
        shape = torch.Size(value.shape)
        return _Offer(self._wire.rank, len(self._values) - 1, value.start, stop, shape, value.values.dtype)

    def _united(self, values: Sequence[Any], place: tuple[Any, ...]) -> Any:
        """Return what is saved for the values that the ranks have at this place of their states."""
        first = values[0]
        if any(isinstance(each, _Offer) for each in values):
            return self._tensor(_covering(values, ".".join(map(str, place))), place)
        if isinstance(first, dict):
            united = copy.copy(first)
            for key in dict.fromkeys(key for each in values for key in each):
                united[key] = self._united([each[key] for each in values if key in each], (*place, key))
            if hasattr(first, "_metadata"):  # the versions of a model's modules
                for each in values[1:]:
                    united._metadata = {**getattr(each, "_metadata", {}), **united._metadata}  # type: ignore[attr-defined]
            return united
        if type(first) in (list, tuple):
            others = [each for each in values if type(each) is type(first) and len(each) == len(first)]
            return type(first)(self._united(each, (*place, n)) for n, each in enumerate(zip(*others, strict=True)))
        return first

    def _tensor(self, offers: list[_Offer], place: tuple[Any, ...]) -> Any:
        shape = offers[0].shape
        dtype = offers[0].dtype
        if not math.prod(shape):
            return torch.empty(shape, dtype=dtype, device=HOST.name)
        if place[0] == "model" and self._model_file:
            self._to_collect += [(place, offer) for offer in offers]
            # Pages of zeros that are never written take no memory.
            return torch.from_numpy(np.zeros(math.prod(shape) * dtype.itemsize, np.uint8)).view(dtype).view(shape)
        extents = []
        for offer in offers:
            extents.append((offer.rank, self._file_bytes[offer.rank], offer.start, offer.stop))
            self._files[offer.rank].append(offer.number)
            self._file_bytes[offer.rank] += (offer.stop - offer.start) * dtype.itemsize
        return {EXTENTS: extents, "shape": shape, "dtype": dtype}

    def _placeholders(self, path: Path) -> list[Extent]:
        """Return where each shard of the model belongs in this file."""
        content = open_tensors(path)
        extents = []
        for place, offer in self._to_collect:
            saved: Any = content
            for key in place:
                saved = saved[key]
            offset = saved.extents[0].offset + offer.start * offer.dtype.itemsize
            extents.append(Extent(path.name, offset, offer.start, offer.stop))
        return extents

    def _chunks(self, wire: MPI.Intracomm, offers: list[_Offer]) -> Iterator[NDArray[np.uint8]]:
        """On rank 0 yield the bytes of these shards in chunks. Other ranks send theirs, and yield nothing."""
        for offer in offers:
            if offer.rank == wire.rank == 0:
                yield from _bytes_of(self._values[offer.number])
            elif offer.rank == wire.rank:
                for data in _bytes_of(self._values[offer.number]):
                    with waiting(self._wire, "Ssend to rank 0", collective=False):
                        wire.Ssend(data, 0)
            elif wire.rank == 0:
                for chunk in chunks_of(Extent(SHARED, 0, offer.start, offer.stop), offer.dtype):
                    data = np.empty((chunk.stop - chunk.start) * offer.dtype.itemsize, np.uint8)
                    with waiting(self._wire, f"Recv from rank {offer.rank}", collective=False):
                        wire.Recv(data, offer.rank, 0)
                    yield data


def _covering(offers: Sequence[Any], name: str) -> list[_Offer]:
    """Return the shards that make up the tensor, without duplicates. Raise CheckpointError if they do not."""
    if not all(isinstance(each, _Offer) for each in offers) or len({(each.shape, each.dtype) for each in offers}) > 1:
        raise CheckpointError(f"the ranks' shards of {name} differ in shape or dtype")
    chosen = []
    covered = 0
    size = math.prod(offers[0].shape)
    for offer in sorted(offers, key=lambda each: (each.start, -each.stop)):
        if offer.start < 0 or (offer.stop > size and offer.start < offer.stop):
            raise CheckpointError(
                f"{name} has {size} elements, but a shard has those from {offer.start} to {offer.stop}"
            )
        if offer.start <= covered < offer.stop:
            chosen.append(offer)
            covered = offer.stop
    if covered < size:
        raise CheckpointError(f"no rank has a shard of {name} with element {covered} of its {size}")
    return chosen or [offers[0]]


def _bytes_of(tensor: Tensor) -> Iterator[NDArray[np.uint8]]:
    flat = as_bytes(tensor)
    for start in range(0, len(flat), files.CHUNK_BYTES):
        yield lent(flat[start : start + files.CHUNK_BYTES].cpu())
