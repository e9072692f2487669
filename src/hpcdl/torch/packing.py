"""Lists of dense tensors as a few vectors, so that each short tensor does not pay a collective's latency."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from hpcdl.arrays.overlap import overlaps
from hpcdl.arrays.torch import dense_layout

BATCH_BYTES = 32 << 20
"""The longest vector that is made of several tensors."""
ALONE_BYTES = 1 << 20
"""From this length, two copies of a tensor in host memory take longer than a collective of its own."""


def as_vectors(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield vectors of the tensors' elements. When the loop continues, the tensors get what their vector holds then.

    Of tensors that share memory, each is read before any is written.
    """
    targets = messages(tensors)
    sources = [tensor for batch in targets for tensor in batch]
    if len(targets) > 1:
        for number in overlaps(dict(enumerate(map(dense_layout, sources)))):
            sources[number] = sources[number].detach().clone()
    remaining = iter(sources)
    for batch in targets:
        vector = pack([*islice(remaining, len(batch))])
        yield vector
        unpack(vector, batch)


def messages(tensors: Iterable[Tensor]) -> list[list[Tensor]]:
    """Return the tensors that travel together. That does not depend on their layouts, in which ranks may differ."""
    alone = []
    short = []
    for tensor in tensors:
        if tensor.nbytes >= ALONE_BYTES and tensor.is_cpu:
            alone.append([tensor])
        else:
            short.append(tensor)
    return [*alone, *batches(short)]


def batches(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Yield tensors of one type and device that have at most BATCH_BYTES together, or one alone."""
    pending: dict[object, tuple[list[Tensor], int]] = {}
    for tensor in tensors:
        kind = tensor.dtype, tensor.device
        nbytes = tensor.nbytes
        batch, batch_bytes = pending.get(kind) or ([], 0)
        if batch and batch_bytes + nbytes > BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(tensor)
        pending[kind] = batch, batch_bytes + nbytes
    for batch, _ in pending.values():
        yield batch


def is_plain(tensor: Tensor) -> bool:
    """Return whether the tensor's elements are the `nbytes` of host memory from its `data_ptr()` on."""
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and tensor.is_cpu
    is_lazy = tensor.is_conj() or tensor.is_neg() or tensor.is_nested
    return is_dense and not is_lazy and tensor.is_contiguous() and tensor.data_ptr() != 0


@torch.no_grad()
def pack(batch: Sequence[Tensor]) -> Tensor:
    """Return the elements of a batch in C order as one vector: a view of a plain tensor that is alone, else a copy."""
    if len(batch) == 1 and is_plain(batch[0]):
        return batch[0].detach().as_strided((batch[0].numel(),), (1,))  # a single element may have any stride
    return torch.cat([each if each.ndim == 1 else each.reshape(-1) for each in batch])


def room_for(batch: Sequence[Tensor]) -> Tensor:
    """Return a vector like that of `pack`, for a call that overwrites all of it."""
    first = batch[0]
    if len(batch) == 1 and is_plain(first):
        return pack(batch)
    return torch.empty(sum(map(Tensor.numel, batch)), dtype=first.dtype, device=first.device)


def unpack(vector: Tensor, tensors: Sequence[Tensor]) -> None:
    """Give tensors their elements, which lie one after the other in a vector of their type."""
    unpacker(tensors)(vector)


def unpacker(tensors: Sequence[Tensor]) -> Callable[[Tensor], None]:
    """Return `unpack` for these tensors, which must keep their memory. A rank can make it before the vector arrives."""
    if not all(map(is_plain, tensors)):
        return partial(_unpack_by_torch, tensors=tensors)
    return partial(_unpack_plain, tensors=tensors, places=[(each.data_ptr(), each.nbytes) for each in tensors])


def _unpack_plain(vector: Tensor, tensors: Sequence[Tensor], places: Iterable[tuple[int, int]]) -> None:
    """Copy to the tensors' addresses, in a tenth of the time that torch's views and copies take."""
    if not vector.is_cpu:
        _unpack_by_torch(vector, tensors)
        return
    address = vector.data_ptr()
    for target, nbytes in places:
        if target != address:
            ctypes.memmove(target, address, nbytes)
        address += nbytes
    increment_version(tensors)


def _unpack_by_torch(vector: Tensor, tensors: Sequence[Tensor]) -> None:
    """Write the ordinary tensors by one call, which on a GPU is a launch for dozens of them."""
    targets = []
    sources = []
    pieces = torch.split(vector.detach(), [each.numel() for each in tensors])
    for tensor, piece in zip(tensors, pieces, strict=True):
        is_lazy = tensor.is_conj() or tensor.is_neg()
        if type(tensor) in (Tensor, nn.Parameter) and not (is_lazy or tensor.is_inference()):
            targets.append(tensor)
            sources.append(piece.view(tensor.shape))
        else:
            with torch.inference_mode(tensor.is_inference()):
                tensor.detach().copy_(piece.view(tensor.shape))
    if targets:
        with torch.no_grad():
            torch._foreach_copy_(targets, sources)
        increment_version(targets)  # which that call omits in inference mode
