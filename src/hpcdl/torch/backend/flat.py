"""Tensors of any type and layout as bytes, on the device where they lie."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST, device_of
from hpcdl.arrays.torch import lent
from hpcdl.errors import UnsupportedArrayError


def put(tensor: Tensor, flat: Tensor) -> None:
    """Give a tensor its elements."""
    if tensor.is_inference() == torch.is_inference_mode_enabled():
        tensor.detach().copy_(flat.detach().view(tensor.shape))
    else:  # the thread that drives this is in another mode
        with torch.inference_mode(tensor.is_inference()):
            put(tensor, flat)


class Flat:
    """A tensor's bytes in C order: its own memory, or a copy to be handed back."""

    def __init__(self, tensor: Tensor, *, read: bool = True) -> None:
        """Without `read` all bytes are going to be overwritten."""
        on_host = tensor.is_cpu
        self.device = HOST if on_host else device_of(tensor)
        if tensor.layout != torch.strided or on_host != self.device.is_host:
            raise UnsupportedArrayError(
                f"a tensor of layout {tensor.layout} on {tensor.device}: only dense tensors on a CPU or CUDA device "
                "are supported"
            )
        self._tensor = tensor
        plain = tensor.detach()
        lazy = plain.is_conj() or plain.is_neg()  # its memory holds other numbers
        self._shares_memory = plain.is_contiguous() and not lazy
        if not self._shares_memory:
            plain = plain.resolve_conj().resolve_neg().contiguous() if read else plain.new_empty(plain.shape)
        # One element alone may have any stride.
        self._flat = plain.as_strided((plain.numel(),), (1,))
        self.data = self._flat.view(torch.uint8)
        self.bytes: Any = lent(self.data) if on_host else self.data
        """What the collectives are quickest with: on the host, an array."""
        self.storage = self._flat.untyped_storage().data_ptr()

    def hand_back(self) -> None:
        """The bytes have changed: let the tensor have them."""
        if not self._shares_memory:
            put(self._tensor, self._flat)
        elif not self._tensor.is_inference():
            torch.autograd.graph.increment_version(self._tensor)


def adjoining(flats: Sequence[Flat], device: torch.device) -> Tensor | None:
    """Return the bytes of all as one tensor, if they follow each other in one storage on that device."""
    pieces = [flat for flat in flats if len(flat.data)]
    if not pieces:
        return None
    first = pieces[0]
    start = end = first.data.storage_offset()
    for piece in pieces:
        if (piece.data.device, piece.storage, piece.data.storage_offset()) != (device, first.storage, end):
            return None
        end += len(piece.data)
    return first.data.as_strided((end - start,), (1,))
