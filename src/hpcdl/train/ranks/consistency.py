"""Checks whether the ranks hold the same model, in memory that does not grow with the model."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.torch.objects import as_bytes
from hpcdl.train.data.fingerprint import row_chunks

if TYPE_CHECKING:
    from mpi4py import MPI

CHUNK = 1 << 17
"""Elements that are compared or hashed at once."""


def spread(model: nn.Module, comm: MPI.Comm) -> float:
    """Return the largest difference of a parameter between ranks: normally 0, and finite if all parameters are."""
    # Use MPI's own all-reduce: a faulty algorithm could hide the differences that it has caused.
    return max_difference(model, lambda x: hpcdl.allreduce(x, comm, op="max", algorithm="native"))


@torch.no_grad()
def max_difference(model: nn.Module, largest: Callable[[Tensor], object]) -> float:
    """As `spread`, with `largest` as the in-place all-reduce by maximum."""
    difference = 0.0
    for flat in _merged_on_host(piece for parameter in model.parameters() for piece in _chunks(parameter)):
        flat.nan_to_num_(nan=torch.inf, posinf=torch.inf, neginf=-torch.inf)  # MPI's max may drop a NaN
        signed = torch.cat([flat, -flat])
        largest(signed)
        highest, minus_lowest = signed.chunk(2)
        difference = max(difference, float((highest + minus_lowest).nan_to_num(nan=torch.inf, posinf=torch.inf).max()))
    return difference


def sha256_of_tensors(values: Iterable[object]) -> str:
    """Return the SHA-256 of the tensors among these values, which may be produced one at a time."""
    digest = hashlib.sha256()
    for value in values:
        if isinstance(value, Tensor):
            for piece in _chunks(value):
                digest.update(as_bytes(piece.contiguous()).cpu().numpy().data)
    return digest.hexdigest()


def hash_line(model: nn.Module, gather: Callable[[object], object] = lambda value: value) -> str:
    """Return the last line of a bitwise reproducible run. `gather` gathers a value of a sharded state dict."""
    return f"sha256 of the model: {sha256_of_tensors(map(gather, model.state_dict().values()))}"


def _chunks(tensor: Tensor) -> Iterator[Tensor]:
    """Return a tensor's elements in C order, at most CHUNK at a time."""
    tensor = tensor.detach() if tensor.layout == torch.strided else tensor.detach().to_dense()
    return (chunk.reshape(-1) for chunk in row_chunks(tensor, CHUNK * tensor.element_size()) if chunk.numel())


def _merged_on_host(pieces: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield the pieces concatenated on the host, in float32 or float64, about CHUNK elements at a time."""
    pending = list[Tensor]()
    count = 0
    for piece in pieces:
        real = (torch.view_as_real(piece).flatten() if piece.is_complex() else piece).cpu()
        pending.append(real if real.dtype == torch.float64 else real.float())
        count += len(real)
        if count >= CHUNK:
            yield torch.cat(pending)
            pending, count = [], 0
    if pending:
        yield torch.cat(pending)
