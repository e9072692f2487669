"""Exact sums formed on the model's GPU, with the same bits as on the host."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Stream, device_of
from hpcdl.torch.exact.sums import HostSums, WholeSums, dense

if TYPE_CHECKING:
    from mpi4py import MPI


def sums_for(model: nn.Module, comm: MPI.Comm, held: float, *, in_memory: bool) -> WholeSums:
    """Return sums on the GPU of the model's first trainable parameter that has one, else on the host."""
    for parameter in model.parameters():
        if parameter.requires_grad and not device_of(parameter).is_host:
            return DeviceSums(model, held, parameter.device)
    return HostSums(model, comm, held, in_memory=in_memory)


class DeviceSums(WholeSums):
    """Sums in one device tensor. The host reads only each tensor's largest element, all in one transfer."""

    def __init__(self, model: nn.Module, held: float, place: torch.device) -> None:
        super().__init__(model, held)
        self._device = device_of(place)
        self._place = place
        self._flat = torch.empty(2 * sum(self._lengths), dtype=torch.int32, device=place)
        self._high, self._low = (torch.split(each, self._lengths) for each in self._flat.tensor_split(2))
        self._stream: Stream = self._device.current_stream()
        """The stream that has used the sums last."""
        self.begin()

    def begin(self, parts: int = 1) -> None:
        """Start from zero, and from the buffers as they are."""
        self._follow()
        super().begin(parts)
        self._waiting: list[tuple[int, Tensor]] = []
        self._peaks: list[tuple[int, Tensor]] = []

    def add(self, number: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of that parameter."""
        self._follow()
        values = dense(tensor.detach()).to(self._place, torch.float32).reshape(-1)
        if len(values):
            self._peaks.append((number, values.abs().max()))
        if self._waits[number]:
            self._waiting.append((number, values))
        else:
            self._round(number, values)

    def end_part(self, *, counts: bool = True) -> None:
        """Add what a micro-batch has changed in the buffers, and undo it."""
        self._follow()
        super().end_part(counts=counts)

    def largest(self) -> list[float]:
        """Return the largest magnitude of each tensor on this rank; the host waits for the device."""
        self._follow()
        if self._peaks:
            peaks = torch.stack([each for _, each in self._peaks]).tolist()
            for (number, _), peak in zip(self._peaks, peaks, strict=True):
                self._note(number, peak)
            self._peaks = []
        return super().largest()

    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches. False if a rank was lost."""
        self._follow()
        for number, values in self._waiting:
            self._device.protect(values, self._stream)
            self._round(number, values)
        self._waiting = []
        for high, low, count in zip(self._high, self._low, self._counts, strict=False):
            if not count and len(high):
                high.zero_()
                low.zero_()
        if reduce(torch.from_numpy(self._counts)) is False or reduce(self._flat) is False:
            return False
        for number, count in enumerate(self._counts[: len(self._lengths)].tolist()):
            if count:
                excess, ratio, scale = self._conversion(number, count, average)
                total = (self._high[number].sub_(excess[0])).float()
                total.add_((self._low[number].sub_(excess[1])).float(), alpha=ratio)
                torch.mul(total, scale, out=self._total(number))
        return True

    def _may_differ(self, now: Tensor, before: Tensor) -> bool:
        return True  # asking would make the host wait, and a change of zero adds nothing

    def _follow(self) -> None:
        """Order the current stream after the last user: autograd calls hooks on the stream of each forward kernel."""
        stream = self._device.current_stream()
        if stream != self._stream:
            self._device.order(self._stream, stream)
            self._device.protect(self._flat, stream)
            self._stream = stream

    def _round(self, number: int, values: Tensor) -> None:
        """Do what `add_fixed` does on the host."""
        coarse, fine = self._constants(number)
        high = self._high[number]
        low = self._low[number]
        if self._counts[number]:
            work = values + coarse
            high.add_(work.view(torch.int32))
            low.add_(torch.sub(values, work.sub_(coarse + fine), out=work).view(torch.int32))
        else:
            work = torch.add(values, coarse, out=self._total(number)) - (coarse + fine)
            torch.sub(values, work, out=low.view(torch.float32))
        self._counts[number] += 1

    def _total(self, number: int) -> Tensor:
        total: Tensor = self._high[number].view(torch.float32)
        return total
