"""Compare and hash the bits of tensors on their own device, without waiting for it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from hpcdl.arrays.device import device_of

CHUNK = 1 << 18
"""Elements hashed at once. The temporary memory is 8 bytes for each."""
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def bits(tensor: Tensor) -> Tensor:
    """Return the elements as a vector of integers, so that a NaN equals itself; of a sparse tensor, its values."""
    tensor = tensor.detach()
    if tensor.layout != torch.strided:
        tensor = tensor.to_sparse(layout=torch.sparse_coo).coalesce().values()
    if tensor.is_quantized:
        tensor = tensor.int_repr()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.reshape(-1).view(INTEGERS[tensor.element_size()])


def checksum(tensor: Tensor) -> Tensor:
    """Return a 64-bit hash of the elements and their order, as a scalar on the tensor's device."""
    values = bits(tensor)
    weights = _weights(tensor.device)
    total = (values[:CHUNK] * weights[: len(values)]).sum()
    for start in range(CHUNK, len(values), CHUNK):
        chunk = values[start : start + CHUNK]
        total = 3 * total + (chunk * weights[: len(chunk)]).sum()
    return total


def is_known_equal(current: Tensor, previous: Tensor) -> bool:
    """Compare at once on the host. On a GPU that would make the host wait."""
    return device_of(current).is_host and current.device == previous.device and torch.equal(current, previous)


def read(scalars: Sequence[Tensor]) -> list[int]:
    """Bring integer scalars to the host in one transfer."""
    return torch.stack([each.to(scalars[0].device) for each in scalars]).tolist() if scalars else []


@cache
def _weights(device: torch.device) -> Tensor:
    """Odd pseudo-random multipliers, so that a change of any one element changes the sum."""
    mixed = torch.arange(1, CHUNK + 1, device=device) * 0x2545F4914F6CDD1D
    return (mixed ^ (mixed >> 29)) * 0x5851F42D4C957F2D | 1
