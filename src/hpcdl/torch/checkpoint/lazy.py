"""Tensors that stay in a checkpoint's files until they are read, chunk by chunk, into their destinations.

`read_into` gives a `SavedTensor` a destination, and `fill` then reads all of them. An extent is a run of a tensor's
elements in a file.
"""

from __future__ import annotations

import copy
import json
import math
import struct
import sys
import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from operator import is_
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import waiting
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.dtensors import distributed_like
from hpcdl.torch.checkpoint.files import COMMON_FILES, CheckpointError
from hpcdl.torch.checkpoint.mapping import load_mapped

if TYPE_CHECKING:
    from mpi4py import MPI


@dataclass(frozen=True, eq=False)
class Shard:
    """Consecutive elements, from `start` in C order, of a tensor of this shape."""

    values: Tensor
    start: int
    shape: Sequence[int]

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> Shard:
        """Return the shard that is all of a tensor."""
        return cls(tensor, 0, tensor.shape)


class Extent(NamedTuple):
    """Where a file has the elements `start` to `stop` of a tensor."""

    file: str
    offset: int
    start: int
    stop: int


@dataclass(eq=False)
class SavedTensor:
    """A tensor in a checkpoint that has not been read. `read_into` says where its elements are to go."""

    shape: torch.Size
    dtype: torch.dtype
    extents: Sequence[Extent]
    order: Sequence[int]
    """Its dimensions as they are stored, the outermost first."""
    destinations: list[tuple[Tensor, int]] = field(default_factory=list)

    @property
    def ndim(self) -> int:
        """The number of dimensions."""
        return len(self.shape)

    def numel(self) -> int:
        """Return the number of elements."""
        return math.prod(self.shape)

    def empty(self) -> Tensor:
        """Return a CPU tensor with the saved shape, dtype and layout."""
        stored = torch.empty([self.shape[axis] for axis in self.order], dtype=self.dtype, device=HOST.name)
        return stored.permute([self.order.index(axis) for axis in range(self.ndim)])

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle all but the destinations, mostly as one string: torch's safe unpickler is slow for each object."""
        return unpickle_saved_tensor, (self.dtype, json.dumps([self.shape, self.extents, [*self.order]]))


def unpickle_saved_tensor(dtype: torch.dtype, description: str) -> SavedTensor:
    """Return the `SavedTensor` that rank 0 has sent."""
    shape, extents, order = json.loads(description)
    return SavedTensor(torch.Size(shape), dtype, [Extent(*extent) for extent in extents], order)


def read_into(saved: SavedTensor | Tensor, destination: Tensor, start: int = 0) -> None:
    """Fill `destination` with a saved tensor's elements from `start` in C order, by the time the checkpoint is loaded.

    Raise ValueError if the saved tensor has too few elements.
    """
    stop = start + destination.numel()
    if not 0 <= start <= stop <= saved.numel():
        raise ValueError(f"cannot read elements {start} to {stop} of a saved tensor of shape {tuple(saved.shape)}")
    if isinstance(saved, SavedTensor):
        saved.destinations.append((destination.detach(), start))
    else:
        _copy_slice(saved, destination.detach(), start)


def mapped(value: Any, function: Callable[[Any], Any], marker: str = "") -> Any:
    """Apply the function to the leaves of dicts, lists and tuples. An unchanged container stays the same object.

    A dict with the key `marker` stands for one value, and is a leaf.
    """
    if isinstance(value, dict) and not (marker and marker in value):
        changed = copy.copy(value)  # a module's state has attributes too
        for key, item in value.items():
            changed[key] = mapped(item, function, marker)
        return value if all(map(is_, value.values(), changed.values())) else changed
    if type(value) in (list, tuple):
        if {*map(type, value)} <= {int, float, str}:  # such as a sampler's million indices
            return value
        return type(value)(mapped(item, function, marker) for item in value)
    return function(value)


def leaves(value: Any, kind: type[Any]) -> list[Any]:
    """Return the distinct leaves of this type, in order."""
    found: dict[int, Any] = {}
    mapped(value, lambda leaf: found.setdefault(id(leaf), leaf) if isinstance(leaf, kind) else leaf)
    return [*found.values()]


def allocated(value: Any) -> Any:
    """Return the value with a new CPU tensor for each `SavedTensor`. `fill` later reads their elements."""

    def destination(leaf: Any) -> Any:
        if not isinstance(leaf, SavedTensor):
            return leaf
        tensor = leaf.empty()
        read_into(leaf, tensor)
        return tensor

    return mapped(value, destination)


# ---- finding tensors in a file of torch.save -----------------------------------------------------------------------


def open_tensors(path: Path) -> dict[Any, Any]:
    """Load a file of `torch.save` with a `SavedTensor` for each dense tensor. Others, such as sparse ones, are read."""
    try:
        # The mapping tells where each tensor is. It is not read: its pages would count as this process's memory.
        content = load_mapped(path)
    except Exception as error:
        reason = str(error).partition("\n")[0]
        raise CheckpointError(f"{path} is intact, but torch {torch.__version__} cannot load it: {reason}") from error
    dense = [leaf for leaf in leaves(content, Tensor) if _is_dense(leaf)]
    base = _mapping_address(path, dense)
    known: dict[tuple[Any, ...], SavedTensor] = {}

    def lazy(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        if base is None or not _is_dense(leaf):
            return copy.deepcopy(leaf)
        extent = Extent(path.name, leaf.data_ptr() - base, 0, leaf.numel())
        saved = SavedTensor(leaf.shape, leaf.dtype, [extent], _axis_order(leaf))
        return known.setdefault((extent, leaf.shape, leaf.stride(), leaf.dtype), saved)  # tied weights are read once

    opened: dict[Any, Any] = mapped(content, lazy)
    return opened


def _axis_order(tensor: Tensor) -> list[int]:
    """Return the tensor's axes in memory order, the outermost first."""
    axes = range(tensor.ndim)
    return [*axes] if tensor.is_contiguous() else sorted(axes, key=lambda axis: -tensor.stride()[axis])


def _is_dense(tensor: Tensor) -> bool:
    """Return whether the tensor is plain data without gaps, so that its bytes can be read directly."""
    if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        return False
    is_lazy_view = tensor.is_conj() or tensor.is_neg()
    is_special = tensor.is_meta or tensor.requires_grad or is_lazy_view or not tensor.numel()
    return not is_special and tensor.permute(_axis_order(tensor)).is_contiguous()


def _mapping_address(path: Path, tensors: list[Tensor]) -> int | None:
    """Return the address at which torch has mapped the file that the tensors lie in, or None if it is ambiguous.

    At that address, each tensor's storage coincides with a record of the zip archive. A file with another byte order
    gives None too.
    """
    records = set()
    with zipfile.ZipFile(path) as archive, open(path, "rb", buffering=0) as file:
        for entry in archive.infolist():
            name = entry.filename.partition("/")[2]
            file.seek(entry.header_offset + 26)  # the lengths of the name and the extra field end a local header
            offset = entry.header_offset + 30 + sum(struct.unpack("<HH", file.read(4)))
            if name.startswith("data/"):
                records.add((offset, entry.file_size))
            elif name == "byteorder":
                file.seek(offset)
                if file.read(entry.file_size).decode() != sys.byteorder:
                    return None
    storages = sorted({(tensor.untyped_storage().data_ptr(), tensor.untyped_storage().nbytes()) for tensor in tensors})
    candidates = [storages[0][0] - offset for offset, _ in records] if storages else []
    bases = [
        base for base in candidates if all((address - base, size) in records for address, size in reversed(storages))
    ]
    return bases[0] if len(bases) == 1 else None


# ---- reading -------------------------------------------------------------------------------------------------------


def fill(tensors: Sequence[SavedTensor], path: Path, wire: MPI.Intracomm) -> None:
    """Read the tensors into their destinations; a collective call.

    All ranks list the tensors of the common files in the same order: rank 0 reads and broadcasts them. The others are
    read by the ranks that need them.
    """
    from mpi4py import MPI

    common = [saved for saved in tensors if saved.extents[0].file in COMMON_FILES]
    in_rank_files = [saved for saved in tensors if saved.extents[0].file not in COMMON_FILES and saved.destinations]
    wanted = np.array([bool(saved.destinations) for saved in common], np.uint8)
    with waiting(wire, "Allreduce"):
        wire.Allreduce(MPI.IN_PLACE, wanted, MPI.BOR)
    with raise_on_all_ranks(wire, CheckpointError):  # before anything is overwritten
        for name in {extent.file for saved in in_rank_files for extent in _needed_extents(saved)}:
            if not (path / name).is_file():
                raise CheckpointError(f"{path / name} is not visible to all ranks that need it")
    buffer = np.empty(files.CHUNK_BYTES, np.uint8)
    with raise_on_all_ranks(wire, CheckpointError):
        errors: list[Exception] = []
        extents = {
            saved: [*chunks_of(saved.extents[0], saved.dtype)]
            for saved, is_wanted in zip(common, wanted, strict=True)
            if is_wanted
        }
        all_chunks = _broadcast_chunks(extents, path, buffer, wire, errors)
        for saved in extents:
            chunks = islice(all_chunks, len(extents[saved]))
            try:
                _copy_to_destinations(saved, chunks)
            except Exception as error:
                errors.append(error)
            for _ in chunks:  # after an error a rank still takes part
                pass
        if errors:
            raise errors[0]
        for saved in in_rank_files:
            _copy_to_destinations(saved, _read_chunks(saved, path, buffer))


Chunks = Iterator[tuple[int, Tensor]]
"""Runs of a tensor's elements in their stored order, each with its start and valid until the next."""


def _needed_extents(saved: SavedTensor) -> list[Extent]:
    """Return the extents, cut to the range that the destinations span."""
    low = 0
    high = saved.numel()
    if _in_c_order(saved):
        low = min(start for _, start in saved.destinations)
        high = max(start + tensor.numel() for tensor, start in saved.destinations)
    result = []
    for extent in saved.extents:
        start = max(extent.start, low)
        stop = min(extent.stop, high)
        if start < stop:
            offset = extent.offset + (start - extent.start) * saved.dtype.itemsize
            result.append(Extent(extent.file, offset, start, stop))
    return result


def _in_c_order(saved: SavedTensor) -> bool:
    return [*saved.order] == sorted(saved.order)


def chunks_of(extent: Extent, dtype: torch.dtype) -> Iterator[Extent]:
    """Split an extent into parts of at most `CHUNK_BYTES`."""
    step = files.CHUNK_BYTES // dtype.itemsize
    for start in range(extent.start, extent.stop, step):
        offset = extent.offset + (start - extent.start) * dtype.itemsize
        yield Extent(extent.file, offset, start, min(start + step, extent.stop))


class _Read(NamedTuple):
    """A chunk, and the part of a buffer that it is read into."""

    chunk: Extent
    dtype: torch.dtype
    place: slice


def _batches(extents: dict[SavedTensor, list[Extent]]) -> Iterator[list[_Read]]:
    """Group consecutive chunks that fit into a buffer of `CHUNK_BYTES`, so that small tensors share a broadcast."""
    batch: list[_Read] = []
    end = 0
    for saved, chunks in extents.items():
        itemsize = saved.dtype.itemsize
        for chunk in chunks:
            nbytes = (chunk.stop - chunk.start) * itemsize
            start = end + -end % itemsize
            if start + nbytes > files.CHUNK_BYTES:
                yield batch
                batch, start = [], 0
            end = start + nbytes
            batch.append(_Read(chunk, saved.dtype, slice(start, end)))
    if batch:
        yield batch


def _read_batch(path: Path, batch: list[_Read], buffer: NDArray[np.uint8]) -> None:
    for name, reads in groupby(batch, lambda read: read.chunk.file):
        with open(path / name, "rb") as file:
            for read in reads:
                data = buffer[read.place]
                file.seek(read.chunk.offset)
                if file.readinto(data.data) != len(data):
                    raise CheckpointError(f"{path / name} was truncated while it was being read")


def _chunks_in(batch: list[_Read], buffer: NDArray[np.uint8]) -> Chunks:
    return ((read.chunk.start, torch.from_numpy(buffer[read.place]).view(read.dtype)) for read in batch)


def _read_chunks(saved: SavedTensor, path: Path, buffer: NDArray[np.uint8]) -> Chunks:
    """Yield the chunks that the tensor's destinations need, each read into `buffer`."""
    chunks = [chunk for extent in _needed_extents(saved) for chunk in chunks_of(extent, saved.dtype)]
    for batch in _batches({saved: chunks}):
        _read_batch(path, batch, buffer)
        yield from _chunks_in(batch, buffer)


def _broadcast_chunks(
    extents: dict[SavedTensor, list[Extent]],
    path: Path,
    buffer: NDArray[np.uint8],
    wire: MPI.Intracomm,
    errors: list[Exception],
) -> Chunks:
    """Yield the tensors' chunks in order, which rank 0 reads into `buffer` and broadcasts.

    A failed read is appended to `errors`, and the broadcasts continue, so that no rank hangs.
    """
    for batch in _batches(extents):
        if wire.rank == 0 and not errors:
            try:
                _read_batch(path, batch, buffer)
            except (OSError, CheckpointError) as error:
                errors.append(error)
        with waiting(wire, "Bcast"):
            wire.Bcast(buffer[: batch[-1].place.stop])
        yield from _chunks_in(batch, buffer)


def _copy_to_destinations(saved: SavedTensor, chunks: Chunks) -> None:
    """Copy the chunks into the destinations. One whose layout differs from the stored one gets a temporary copy."""
    direct = []
    indirect = []
    for tensor, start in saved.destinations:
        stored = tensor.permute([*saved.order]) if tensor.shape == saved.shape and not is_dtensor(tensor) else tensor
        if not is_dtensor(tensor) and stored.is_contiguous() and (_in_c_order(saved) or stored is not tensor):
            direct.append((stored.view(-1), start))
        else:
            indirect.append((tensor, start))
    if indirect:
        full = saved.empty()
        direct.append((full.permute([*saved.order]).view(-1), 0))
    for chunk_start, values in chunks:
        for flat, start in direct:
            low = max(chunk_start, start)
            high = min(chunk_start + len(values), start + len(flat))
            if low < high:
                flat[low - start : high - start].copy_(values[low - chunk_start : high - chunk_start])
    for tensor, start in indirect:
        _copy_slice(full, tensor, start)
    saved.destinations.clear()


def _copy_slice(source: Tensor, destination: Tensor, start: int) -> None:
    """Fill `destination`, which may be a DTensor, with the elements of `source` from `start` in C order."""
    if source.shape != destination.shape:
        source = source.reshape(-1)[start : start + destination.numel()].view(destination.shape)
    destination.copy_(distributed_like(source, destination) if is_dtensor(destination) else source)
