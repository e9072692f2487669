"""States of which each rank holds a part: a sharded optimizer, or a model in pipeline stages.

They are saved in the layout of the unsharded state, so any number of ranks can load them, with or without sharding.
Each rank describes its shards to rank 0, which decides where they are written.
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
from hpcdl.torch.checkpoint.files import MODEL_FILE, CheckpointError, shard_file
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


def from_shard_files(value: Any) -> Any:
    """Return a `SavedTensor` for a dict of `EXTENTS` in model.pt, and any other leaf as it is."""
    if type(value) is not dict:
        return value
    extents = [Extent(shard_file(int(rank)), *location) for rank, *location in value[EXTENTS]]
    return SavedTensor(value["shape"], value["dtype"], extents, [*range(len(value["shape"]))])


class _ShardInfo(NamedTuple):
    """A shard without its data: its rank, its number on that rank, and its range in a tensor of this shape."""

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

    def __init__(self, wire: MPI.Intracomm, parts: dict[str, Any], model_file: str | None = MODEL_FILE) -> None:
        """`parts` are this rank's sharded states. Without a `model_file`, a model goes to the shard files too."""
        self.states: dict[str, Any] = {}
        """On rank 0: the merged states, for model.pt."""
        self._wire = wire
        self._tensors = list[Tensor]()
        self._to_write: list[int] = []
        self._to_collect: list[tuple[tuple[Any, ...], _ShardInfo]] = []
        self._model_file = model_file if "model" in parts else None
        if not parts:
            return
        with raise_on_all_ranks(wire, CheckpointError):
            described = {name: mapped(part, self._register) for name, part in parts.items()}
        all_described = wire.gather(described)
        self._numbers_by_rank: list[list[int]] = [[] for _ in all_described or ()]
        self._file_bytes = [0] * len(self._numbers_by_rank)
        with raise_on_all_ranks(wire, CheckpointError):
            if all_described:
                self.states = self._merged(all_described, ())
        self._to_write = wire.scatter(self._numbers_by_rank)

    @property
    def file_names(self) -> list[str]:
        """The name of this rank's shard file, if it has one."""
        return [shard_file(self._wire.rank)] if self._to_write else []

    def copy_shards(self, copied: Callable[[Tensor], Tensor]) -> None:
        """Keep copies of the shards that this rank is to write, so that training may change the originals."""
        for number in self._to_write:
            self._tensors[number] = copied(self._tensors[number])

    def write_shard_file(self, path: Path) -> dict[str, Any]:
        """Write this rank's shard file, if it has one. Return the manifest's entries."""

        def fill(file: Any) -> None:
            for number in self._to_write:
                for data in _byte_chunks(self._tensors[number]):
                    file.write(data.data)

        return {name: files.write(path / name, fill) for name in self.file_names}

    def collect_model(self, path: Path) -> dict[str, Any]:
        """Write the model's shards over their placeholders in its file, collectively. Return the manifest's entries."""
        if not (name := self._model_file):
            return {}
        wire = self._wire
        entries = {}
        with raise_on_all_ranks(wire, CheckpointError):
            extents = self._placeholder_extents(path / name) if wire.rank == 0 else []
        shards = wire.bcast([shard for _, shard in self._to_collect])
        private = wire.Dup()  # collectives that are under way have receives posted on the wire
        chunks = self._chunks_to_rank_0(private, shards)
        with raise_on_all_ranks(wire, CheckpointError):
            try:
                if wire.rank == 0:
                    with files.os_errors_with_path(path / name), open(path / name, "r+b") as file:
                        for extent, shard in zip(extents, shards, strict=True):
                            for chunk in chunks_of(extent, shard.dtype):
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

    def _register(self, value: Any) -> Any:
        """Keep a tensor or a `Shard` for writing, and return its `_ShardInfo`. Scalars and sparse ones are copied."""
        if isinstance(value, Tensor):
            if value.layout != torch.strided or not value.ndim:
                return value.detach().to(HOST.name, copy=True)
            value = Shard.from_tensor(value)
        if not isinstance(value, Shard):
            return value
        self._tensors.append(value.values)
        stop = value.start + value.values.numel()
        shape = torch.Size(value.shape)
        return _ShardInfo(self._wire.rank, len(self._tensors) - 1, value.start, stop, shape, value.values.dtype)

    def _merged(self, values: Sequence[Any], key_path: tuple[Any, ...]) -> Any:
        """Merge the values that the ranks have at `key_path` of their states into the one that model.pt holds."""
        first = values[0]
        if any(isinstance(value, _ShardInfo) for value in values):
            return self._assign_to_files(_covering_shards(values, ".".join(map(str, key_path))), key_path)
        if isinstance(first, dict):
            merged = copy.copy(first)
            for key in dict.fromkeys(key for value in values for key in value):
                merged[key] = self._merged([value[key] for value in values if key in value], (*key_path, key))
            if hasattr(first, "_metadata"):  # the versions of a model's modules
                for value in values[1:]:
                    merged._metadata = {**getattr(value, "_metadata", {}), **merged._metadata}  # type: ignore[attr-defined]
            return merged
        if type(first) in (list, tuple):
            matching = [value for value in values if type(value) is type(first) and len(value) == len(first)]
            return type(first)(
                self._merged(items, (*key_path, n)) for n, items in enumerate(zip(*matching, strict=True))
            )
        return first

    def _assign_to_files(self, shards: list[_ShardInfo], key_path: tuple[Any, ...]) -> Any:
        """Decide where a tensor's shards are written, and return its placeholder for model.pt.

        For a model that is a tensor of zeros, which `collect_model` overwrites. Otherwise it lists extents in the shard
        files.
        """
        shape = shards[0].shape
        dtype = shards[0].dtype
        if not math.prod(shape):
            return torch.empty(shape, dtype=dtype, device=HOST.name)
        if key_path[0] == "model" and self._model_file:
            self._to_collect += [(key_path, shard) for shard in shards]
            # Pages of zeros that are never written take no memory.
            return torch.from_numpy(np.zeros(math.prod(shape) * dtype.itemsize, np.uint8)).view(dtype).view(shape)
        extents = []
        for shard in shards:
            extents.append((shard.rank, self._file_bytes[shard.rank], shard.start, shard.stop))
            self._numbers_by_rank[shard.rank].append(shard.number)
            self._file_bytes[shard.rank] += (shard.stop - shard.start) * dtype.itemsize
        return {EXTENTS: extents, "shape": shape, "dtype": dtype}

    def _placeholder_extents(self, path: Path) -> list[Extent]:
        """Return where each shard of the model belongs in this file."""
        content = open_tensors(path)
        extents = []
        for key_path, shard in self._to_collect:
            saved: Any = content
            for key in key_path:
                saved = saved[key]
            offset = saved.extents[0].offset + shard.start * shard.dtype.itemsize
            extents.append(Extent(path.name, offset, shard.start, shard.stop))
        return extents

    def _chunks_to_rank_0(self, wire: MPI.Intracomm, shards: list[_ShardInfo]) -> Iterator[NDArray[np.uint8]]:
        """On rank 0 yield the bytes of these shards in chunks. Other ranks send theirs, and yield nothing."""
        for shard in shards:
            if shard.rank == wire.rank == 0:
                yield from _byte_chunks(self._tensors[shard.number])
            elif shard.rank == wire.rank:
                for data in _byte_chunks(self._tensors[shard.number]):
                    with waiting(self._wire, "Ssend to rank 0", collective=False):
                        wire.Ssend(data, 0)
            elif wire.rank == 0:
                for chunk in chunks_of(Extent(MODEL_FILE, 0, shard.start, shard.stop), shard.dtype):
                    data = np.empty((chunk.stop - chunk.start) * shard.dtype.itemsize, np.uint8)
                    with waiting(self._wire, f"Recv from rank {shard.rank}", collective=False):
                        wire.Recv(data, shard.rank, 0)
                    yield data


def _covering_shards(shards: Sequence[Any], name: str) -> list[_ShardInfo]:
    """Return the shards that make up the tensor, without duplicates. Raise CheckpointError if they do not."""
    if (
        not all(isinstance(shard, _ShardInfo) for shard in shards)
        or len({(shard.shape, shard.dtype) for shard in shards}) > 1
    ):
        raise CheckpointError(f"the ranks' shards of {name} differ in shape or dtype")
    chosen = []
    covered = 0
    size = math.prod(shards[0].shape)
    for shard in sorted(shards, key=lambda shard: (shard.start, -shard.stop)):
        if shard.start < 0 or (shard.stop > size and shard.start < shard.stop):
            raise CheckpointError(
                f"{name} has {size} elements, but a shard has those from {shard.start} to {shard.stop}"
            )
        if shard.start <= covered < shard.stop:
            chosen.append(shard)
            covered = shard.stop
    if covered < size:
        raise CheckpointError(f"no rank has a shard of {name} with element {covered} of its {size}")
    return chosen or [shards[0]]


def _byte_chunks(tensor: Tensor) -> Iterator[NDArray[np.uint8]]:
    """Yield a tensor's bytes on the host, at most `CHUNK_BYTES` at a time."""
    flat = as_bytes(tensor)
    for start in range(0, len(flat), files.CHUNK_BYTES):
        yield lent(flat[start : start + files.CHUNK_BYTES].cpu())
