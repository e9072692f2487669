"""A model in the form that servers and workers exchange: one vector of trainable parameters, and its buffers."""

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
    """The trainable parameters of a model, as one vector on their device. Raise ValueError for an unsuitable model.

    With `whole`, no parameter is split between two servers.
    """

    def __init__(self, model: nn.Module, *, whole_parameters: bool = False) -> None:
        trainable = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        if not trainable:
            raise ValueError("the model has no parameter that requires a gradient: there is nothing to train")
        require_unsharded(model)
        first_name, first = next(iter(trainable.items()))
        for name, parameter in trainable.items():
            if (parameter.dtype, parameter.device) != (first.dtype, first.device):
                raise ValueError(
                    f"trainable parameters must have one dtype and device, as they are sent as one vector, got "
                    f"{first.dtype} on {first.device} ({first_name}) and "
                    f"{parameter.dtype} on {parameter.device} ({name})"
                )
        require_unwrapped(model)
        self.model, self.names, self.parameters = model, list(trainable), list(trainable.values())
        self.shapes = [parameter.shape for parameter in self.parameters]
        self._whole_parameters = whole_parameters
        self._offsets = [*accumulate((shape.numel() for shape in self.shapes), initial=0)]
        self.values = torch.cat([parameter.detach().flatten() for parameter in self.parameters])
        saved = model.state_dict().keys()
        self._buffer_specs = {
            name: (parameter.shape, parameter.dtype)
            for name, parameter in model.named_buffers()
            if name in saved and parameter.layout == torch.strided
        }
        self.buffer_bytes = sum(shape.numel() * dtype.itemsize for shape, dtype in self._buffer_specs.values())

    def slices(self, count: int) -> list[slice]:
        """Return each of `count` servers' span of the vector: even, or moved to the nearest parameter boundaries."""
        if not 1 <= count <= len(self.values):
            raise ValueError(f"servers must be from 1 to the number of parameters ({len(self.values)}), got {count}")
        even = [part(len(self.values), server, count) for server in range(count)]
        if not self._whole_parameters:
            return even
        offsets = sorted(set(self._offsets))
        boundaries = [0]
        if count >= len(offsets):
            raise ValueError(
                f"servers must be at most the number of parameter tensors ({len(offsets) - 1}), as compression and "
                f"LARS need whole ones, got {count}"
            )
        for server, even_slice in enumerate(even[1:], 1):
            candidates = range(boundaries[-1] + 1, len(offsets) - count + server)  # each later server gets a tensor
            boundaries.append(min(candidates, key=lambda index: abs(offsets[index] - even_slice.start)))
        return [slice(offsets[first], offsets[last]) for first, last in pairwise([*boundaries, -1])]

    def views_by_name(self, shard: Tensor, span: slice, gradient_mask: Tensor | None = None) -> dict[str, Tensor]:
        """Return views of the whole parameters in `shard`, which is `span` of the vector; only those in the mask."""
        flags = [1] * len(self.names) if gradient_mask is None else gradient_mask.tolist()
        views = {}
        for name, shape, (start, stop), flag in zip(
            self.names, self.shapes, pairwise(self._offsets), flags, strict=True
        ):
            if flag and span.start <= start < stop <= span.stop:
                views[name] = shard[start - span.start : stop - span.start].view(shape)
        return views

    def bind_parameters(self) -> None:
        """Make the model's parameters views of the vector. Raise RuntimeError if it has new trainable ones."""
        known_ids = {id(parameter) for parameter in self.parameters}
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad and id(parameter) not in known_ids:
                raise RuntimeError(
                    f"{name} requires a gradient, but was missing or frozen when the run began: servers hold the "
                    "parameters of the beginning, so unfreeze or replace layers between two runs"
                )
        pieces = torch.split(self.values, [shape.numel() for shape in self.shapes])
        for parameter, piece, shape in zip(self.parameters, pieces, self.shapes, strict=True):
            parameter.grad = None  # a gradient must match the parameter's dtype
            parameter.data = piece.view(shape)

    def gradient(self) -> Tensor:
        """Return the parameters' gradients as one vector, with zeros for those that have none."""
        zero = self.values.new_zeros(1)
        gradients = [
            zero.expand(parameter.numel()) if parameter.grad is None else parameter.grad.to_dense()
            for parameter in self.parameters
        ]
        return torch.cat([gradient.flatten() for gradient in gradients])

    def gradient_mask(self) -> Tensor:
        """Return one byte for each parameter, on the host: whether it has a gradient."""
        has_gradient = [parameter.grad is not None for parameter in self.parameters]
        return torch.tensor(has_gradient, dtype=torch.uint8, device=HOST.name)

    def read_buffers(self) -> Tensor:
        """Return a copy of the model's persistent buffers, as bytes on the host."""
        chunks = [
            as_bytes(self._checked_buffer(name).to(dtype)).cpu() for name, (_, dtype) in self._buffer_specs.items()
        ]
        return torch.cat(chunks) if chunks else torch.empty(0, dtype=torch.uint8, device=HOST.name)

    @torch.no_grad()
    def write_buffers(self, data: Tensor) -> None:
        """Set the model's persistent buffers to what `read_buffers` returned."""
        for name, value in zip(self._buffer_specs, self._unpack_buffers(data), strict=True):
            self._checked_buffer(name).copy_(value)

    def mean_buffers(self, worker_buffers: Sequence[Tensor]) -> Tensor:
        """Return the mean of several workers' buffers. Integers, such as counters, are those of the first."""
        if len(worker_buffers) == 1 or not self._buffer_specs:
            return worker_buffers[0].clone()
        means = []
        for values in zip(*map(self._unpack_buffers, worker_buffers), strict=True):
            mean = values[0]
            if mean.is_floating_point():  # a constant is not rounded
                stacked = torch.stack(values)
                mean = torch.where((stacked == mean).all(0), mean, stacked.mean(0))
            means.append(as_bytes(mean))
        return torch.cat(means)

    def _checked_buffer(self, name: str) -> Tensor:
        """Return the model's buffer of this name. Raise RuntimeError if its shape has changed."""
        buffer, (shape, _) = self.model.get_buffer(name), self._buffer_specs[name]
        if buffer.shape != shape:
            raise RuntimeError(
                f"buffer {name} must keep its shape {tuple(shape)}, got {tuple(buffer.shape)}: if it is a cache, "
                "register it with persistent=False"
            )
        return buffer

    def _unpack_buffers(self, data: Tensor) -> list[Tensor]:
        """Return the buffers in the bytes from `read_buffers`, as new host tensors."""
        values, start = [], 0
        for shape, dtype in self._buffer_specs.values():
            value = torch.empty(shape, dtype=dtype, device=HOST.name)
            values.append(value)
            as_bytes(value).copy_(data[start : start + value.nbytes])
            start += value.nbytes
        return values
