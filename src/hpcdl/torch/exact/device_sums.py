"""Fixed-point sums of gradients on the model's GPU, bitwise equal to those on the host (sums.py).

Each element is a high and a low 32-bit word. Tensors are numbered by `index`. Short ones are deferred: they stay floats
until all ranks have agreed on their scale.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Stream, device_of
from hpcdl.torch.exact.sums import FixedPointSums, HostSums, dense

if TYPE_CHECKING:
    from mpi4py import MPI


def sums_for(model: nn.Module, comm: MPI.Comm, max_deferred: float, *, in_memory: bool) -> FixedPointSums:
    """Return sums on the GPU of the model's first trainable parameter that has one, else on the host."""
    for parameter in model.parameters():
        if parameter.requires_grad and not device_of(parameter).is_host:
            return DeviceSums(model, max_deferred, parameter.device)
    return HostSums(model, comm, max_deferred, in_memory=in_memory)


class DeviceSums(FixedPointSums):
    """Sums in one device tensor. The host reads only each tensor's largest element, all in one transfer."""

    def __init__(self, model: nn.Module, max_deferred: float, device: torch.device) -> None:
        super().__init__(model, max_deferred)
        self._device = device_of(device)
        self._torch_device = device
        self._flat = torch.empty(2 * sum(self._lengths), dtype=torch.int32, device=device)
        self._high, self._low = (torch.split(words, self._lengths) for words in self._flat.tensor_split(2))
        self._stream: Stream = self._device.current_stream()
        """The stream that has used the sums last."""
        self.begin()

    def begin(self, parts: int = 1) -> None:
        """Zero the sums, and snapshot the running statistics."""
        self._order_after_last_stream()
        super().begin(parts)
        self._deferred: list[tuple[int, Tensor]] = []
        self._peaks: list[tuple[int, Tensor]] = []

    def add(self, index: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of a parameter, or its change of a buffer."""
        self._order_after_last_stream()
        values = dense(tensor.detach()).to(self._torch_device, torch.float32).reshape(-1)
        if len(values):
            self._peaks.append((index, values.abs().max()))
        if self._is_deferred[index]:
            self._deferred.append((index, values))
        else:
            self._add_fixed(index, values)

    def end_part(self, *, counts: bool = True) -> None:
        """Add what a micro-batch has changed in the buffers, and undo it."""
        self._order_after_last_stream()
        super().end_part(counts=counts)

    def largest(self) -> list[float]:
        """Return the largest magnitude of each tensor on this rank; the host waits for the device."""
        self._order_after_last_stream()
        if self._peaks:
            peaks = torch.stack([peak for _, peak in self._peaks]).tolist()
            for (index, _), peak in zip(self._peaks, peaks, strict=True):
                self._record_magnitude(index, peak)
            self._peaks = []
        return super().largest()

    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches, and convert to floats. Return False if a rank failed."""
        self._order_after_last_stream()
        for index, values in self._deferred:
            self._device.protect(values, self._stream)
            self._add_fixed(index, values)
        self._deferred = []
        for high, low, count in zip(self._high, self._low, self._counts.tolist(), strict=False):
            if not count and len(high):
                high.zero_()
                low.zero_()
        if reduce(torch.from_numpy(self._counts)) is False or reduce(self._flat) is False:
            return False
        for index, count in enumerate(self._counts[: len(self._lengths)].tolist()):
            if count:
                bias, low_weight, scale = self._conversion_arguments(index, count, average)
                total = (self._high[index].sub_(bias[0])).float()
                total.add_((self._low[index].sub_(bias[1])).float(), alpha=low_weight)
                torch.mul(total, scale, out=self._total(index))
        return True

    def _may_differ(self, current: Tensor, previous: Tensor) -> bool:
        return True  # asking would make the host wait, and a change of zero adds nothing

    def _order_after_last_stream(self) -> None:
        """Order the current stream after the last user: autograd calls hooks on the stream of each forward kernel."""
        stream = self._device.current_stream()
        if stream != self._stream:
            self._device.order(self._stream, stream)
            self._device.protect(self._flat, stream)
            self._stream = stream

    def _add_fixed(self, index: int, values: Tensor) -> None:
        """Round the values to fixed point and add them to the sum, as the kernel's `add_fixed` does on the host."""
        coarse, fine = self._rounding_constants(index)
        high = self._high[index]
        low = self._low[index]
        if self._counts[index]:
            work = values + coarse
            high.add_(work.view(torch.int32))
            low.add_(torch.sub(values, work.sub_(coarse + fine), out=work).view(torch.int32))
        else:
            work = torch.add(values, coarse, out=self._total(index)) - (coarse + fine)
            torch.sub(values, work, out=low.view(torch.float32))
        self._counts[index] += 1

    def _total(self, index: int) -> Tensor:
        total: Tensor = self._high[index].view(torch.float32)
        return total
