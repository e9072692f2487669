"""A model as it travels between servers and workers: its trainable parameters as one vector, and its buffers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST
from hpcdl.data import part
from hpcdl.sgd.models import require_unsharded, require_unwrapped
from hpcdl.torch.objects import as_bytes


class Flat:
    """The trainable parameters of a model, as one vector on their device. Raise ValueError if there can be none.

    With `whole`, no parameter is cut between two servers.
    """

    def __init__(self, model: nn.Module, *, whole: bool = False) -> None:
        named = {name: each for name, each in model.named_parameters() if each.requires_grad}
        if not named:
            raise ValueError("the model has no parameter that requires a gradient: there is nothing to train")
        require_unsharded(model)
        first_name, first = next(iter(named.items()))
        for name, each in named.items():
            if (each.dtype, each.device) != (first.dtype, first.device):
                raise ValueError(
                    f"trainable parameters must have one dtype and device, as they are sent as one vector, got "
                    f"{first.dtype} on {first.device} ({first_name}) and {each.dtype} on {each.device} ({name})"
                )
        require_unwrapped(model)
        self.model, self.names, self.parameters = model, list(named), list(named.values())
        self.shapes = [each.shape for each in self.parameters]
        self._whole, self._borders = whole, [*accumulate((shape.numel() for shape in self.shapes), initial=0)]
        self.values = torch.cat([each.detach().flatten() for each in self.parameters])
        saved = model.state_dict().keys()
        self._buffers = {
            name: (each.shape, each.dtype)
            for name, each in model.named_buffers()
            if name in saved and each.layout == torch.strided
        }
        self.buffer_bytes = sum(shape.numel() * dtype.itemsize for shape, dtype in self._buffers.values())

    def slices(self, count: int) -> list[slice]:
        """Return the shard of the vector that each of `count` servers holds."""
        if not 1 <= count <= len(self.values):
            raise ValueError(f"servers must be from 1 to the number of parameters ({len(self.values)}), got {count}")
        even = [part(len(self.values), number, count) for number in range(count)]
        if not self._whole:
            return even
        borders, chosen = sorted(set(self._borders)), [0]
        if count >= len(borders):
            raise ValueError(
                f"servers must be at most the number of parameter tensors ({len(borders) - 1}), as compression and "
                f"LARS need whole ones, got {count}"
            )
        for number, each in enumerate(even[1:], 1):
            possible = range(chosen[-1] + 1, len(borders) - count + number)  # each later server gets a tensor
            chosen.append(min(possible, key=lambda at: abs(borders[at] - each.start)))
        return [slice(borders[one], borders[other]) for one, other in pairwise([*chosen, -1])]

    def named(self, shard: Tensor, where: slice, used: Tensor | None = None) -> dict[str, Tensor]:
        """Return views of a shard of whole parameters by their names, without those that `used` has a zero for."""
        flags = [1] * len(self.names) if used is None else used.tolist()
        return {
            name: shard[start - where.start : stop - where.start].view(shape)
            for name, shape, (start, stop), flag in zip(
                self.names, self.shapes, pairwise(self._borders), flags, strict=True
            )
            if flag and where.start <= start < stop <= where.stop
        }

    def hand_over(self) -> None:
        """Make the model's parameters views of the vector. Raise RuntimeError if it has new trainable ones."""
        known = {id(each) for each in self.parameters}
        for name, each in self.model.named_parameters():
            if each.requires_grad and id(each) not in known:
                raise RuntimeError(
                    f"{name} requires a gradient, but was missing or frozen when the run began: servers hold the "
                    "parameters of the beginning, so unfreeze or replace layers between two runs"
                )
        pieces = torch.split(self.values, [shape.numel() for shape in self.shapes])
        for each, piece, shape in zip(self.parameters, pieces, self.shapes, strict=True):
            each.grad = None  # which must be of the parameter's type
            each.data = piece.view(shape)

    def gradient(self) -> Tensor:
        """Return the parameters' gradients as one vector, with zeros for those that have none."""
        none = self.values.new_zeros(1)
        found = [none.expand(each.numel()) if each.grad is None else each.grad.to_dense() for each in self.parameters]
        return torch.cat([each.flatten() for each in found])

    def used(self) -> Tensor:
        """Return one byte for each parameter, on the host: whether it has a gradient."""
        return torch.tensor([each.grad is not None for each in self.parameters], dtype=torch.uint8, device=HOST.name)

    def read_buffers(self) -> Tensor:
        """Return a copy of the model's persistent buffers, as bytes on the host."""
        found = [as_bytes(self._buffer(name).to(dtype)).cpu() for name, (_, dtype) in self._buffers.items()]
        return torch.cat(found) if found else torch.empty(0, dtype=torch.uint8, device=HOST.name)

    @torch.no_grad()
    def write_buffers(self, data: Tensor) -> None:
        """Set the model's persistent buffers to what `read_buffers` returned."""
        for name, value in zip(self._buffers, self._unpacked(data), strict=True):
            self._buffer(name).copy_(value)

    def mean_buffers(self, several: Sequence[Tensor]) -> Tensor:
        """Return the mean of several workers' buffers. Integers, such as counters, are those of the first."""
        if len(several) == 1 or not self._buffers:
            return several[0].clone()
        means = []
        for values in zip(*map(self._unpacked, several), strict=True):
            mean = values[0]
            if mean.is_floating_point():  # a constant is not rounded
                stacked = torch.stack(values)
                mean = torch.where((stacked == mean).all(0), mean, stacked.mean(0))
            means.append(as_bytes(mean))
        return torch.cat(means)

    def _buffer(self, name: str) -> Tensor:
        buffer, (shape, _) = self.model.get_buffer(name), self._buffers[name]
        if buffer.shape != shape:
            raise RuntimeError(
                f"buffer {name} must keep its shape {tuple(shape)}, got {tuple(buffer.shape)}: if it is a cache, "
                "register it with persistent=False"
            )
        return buffer

    def _unpacked(self, data: Tensor) -> list[Tensor]:
        values, start = [], 0
        for shape, dtype in self._buffers.values():
            values.append(value := torch.empty(shape, dtype=dtype, device=HOST.name))
            as_bytes(value).copy_(data[start : start + value.nbytes])
            start += value.nbytes
        return values
