"""Packing of small unsigned integers and booleans into bytes, with operations that every device supports."""

from __future__ import annotations

import torch
from torch import Tensor

WIDTHS = (1, 2, 4, 8)


def packed_bytes(n: int, bits: int) -> int:
    """Return the bytes that `n` integers of `bits` bits take."""
    return -(-n * bits // 8)


def pack(values: Tensor, bits: int) -> Tensor:
    """Pack the last dimension of booleans, or of uint8 values below 2**bits, into bytes; `bits` is in `WIDTHS`."""
    values = values.view(torch.uint8) if values.dtype is torch.bool else values
    if bits == 8:
        return values.clone()
    n, per_byte = values.shape[-1], 8 // bits
    nbytes = packed_bytes(n, bits)
    if n < nbytes * per_byte:
        values = torch.nn.functional.pad(values, (0, nbytes * per_byte - n))
    # A byte holds values that are `nbytes` apart, so that each operation runs along contiguous memory.
    planes = values.reshape(*values.shape[:-1], per_byte, nbytes)
    packed = planes[..., 0, :].clone()
    for plane in range(1, per_byte):
        packed |= planes[..., plane, :] << plane * bits
    return packed


def unpack(packed: Tensor, n: int, bits: int) -> Tensor:
    """Invert `pack`: return the first `n` values of each row, as uint8."""
    if bits == 8:
        return packed[..., :n].clone()
    per_byte = 8 // bits
    nbytes = packed_bytes(n, bits)
    planes = packed.new_empty(*packed.shape[:-1], per_byte, nbytes)
    for plane in range(per_byte):
        torch.bitwise_right_shift(packed[..., :nbytes], plane * bits, out=planes[..., plane, :])
    planes &= 2**bits - 1
    return planes.view(*packed.shape[:-1], per_byte * nbytes)[..., :n]
