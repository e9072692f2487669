"""Reading a few numbers from a GPU without emptying its queue of kernels."""

from __future__ import annotations

from torch import Tensor

from hpcdl.arrays.device import device_of


class Download:
    """A copy of a tensor as it is now, on its way to the host."""

    def __init__(self, tensor: Tensor) -> None:
        device = device_of(tensor)
        self._copy = tensor.to("cpu", non_blocking=True, copy=True)
        self._copied = device.record(device.current_stream())

    def result(self) -> Tensor:
        """Return the copy. Unlike `cpu()`, this waits for no kernel that was launched after the download."""
        if not self._copied.query():
            self._copied.synchronize()
        return self._copy
