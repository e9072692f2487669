"""A server's shard of the parameters, and how gradients update it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpcdl.arrays.device import HOST
from hpcdl.compress.guards import check_optimizer
from hpcdl.compress.updates import UpdateCompression
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.serving import Serving
from hpcdl.torch.learner import Learner

type States = dict[int, dict[str, Any]]
"""An optimiser's state of each parameter, by its position among the trainable ones."""


class Pieces(nn.Module):
    """A host copy of a shard of the parameter vector, as a module for an optimiser.

    A parameter at the shard's boundary is split. Its piece keeps the number of dimensions, on which weight decay may
    depend.
    """

    def __init__(self, flat: Flat, span: slice) -> None:
        super().__init__()
        self.parts = nn.ParameterList()
        self.origins: list[tuple[int, slice]] = []
        """For each piece, the position of its parameter and the range of that parameter's elements."""
        self._model_parameters, self.span = flat.parameters, span
        lo = 0
        for index, shape in enumerate(flat.shapes):
            hi = lo + shape.numel()
            start = max(lo, span.start)
            stop = min(hi, span.stop)
            if start < stop:
                piece_shape = shape if stop - start == hi - lo else (*(1,) * (len(shape) - 1), stop - start)
                self.parts.append(nn.Parameter(flat.values[start:stop].to(HOST.name, copy=True).view(piece_shape)))
                self.origins.append((index, slice(start - lo, stop - lo)))
            lo = hi

    def restrict(self, optimizer: Optimizer) -> Optimizer:
        """Convert an optimiser of the whole model, with its groups and state, into one of these pieces. Return it."""
        pieces = {}
        states = dict(optimizer.state)
        optimizer.state.clear()
        for piece, (index, elements) in zip(self.parts, self.origins, strict=True):
            parameter = self._model_parameters[index]
            pieces[parameter] = piece
            for name, value in states.get(parameter, {}).items():
                if isinstance(value, Tensor):
                    value = value.flatten()[elements].view(piece.shape) if value.shape == parameter.shape else value
                optimizer.state[piece][name] = _host_copy(value)
        for group in optimizer.param_groups:
            kept_positions = [position for position, parameter in enumerate(group["params"]) if parameter in pieces]
            if "param_names" in group:
                group["param_names"] = [group["param_names"][position] for position in kept_positions]
            group["params"] = [pieces[group["params"][position]] for position in kept_positions]
        return optimizer


def join_states(shards: Sequence[States], shapes: Sequence[torch.Size]) -> States:
    """Return the optimiser state of whole parameters, given that of each server's pieces."""
    states: States = {}
    for index, shape in enumerate(shapes):
        pieces = [shard[index] for shard in shards if index in shard]
        if pieces:
            states[index] = dict(pieces[0])
        if len(pieces) > 1:
            for name, value in pieces[0].items():
                if isinstance(value, Tensor) and value.ndim:
                    states[index][name] = torch.cat([piece[name].flatten() for piece in pieces]).view(shape)
    return states


class Gradient(NamedTuple):
    """What a worker has pushed."""

    worker: int
    values: Tensor
    weight: float  # what the loss is the mean over: the number of samples, or of their valid targets
    staleness: int
    gradient_mask: Tensor  # for each parameter, whether it had a gradient


class Shard(Learner):
    """A server's shard of the parameters, with its optimiser and schedule."""

    def __init__(
        self,
        pieces: Pieces,
        optimizer: Callable[[Pieces], Optimizer],
        serving: Serving,
        compression: UpdateCompression | None = None,
    ) -> None:
        super().__init__(pieces, optimizer(pieces), clip_norm=serving.clip_update_norm)
        self.scheduler = serving.scheduler(self.optimizer)
        check_optimizer(compression, self.optimizer)
        self.rate, self.compensate = serving.rate, serving.compensate
        self._pieces, self.span, self.compression = pieces, pieces.span, compression

    def _indexed_pieces(self) -> Iterator[tuple[int, Tensor]]:
        """Return each piece with the position of its parameter in the model."""
        return zip((index for index, _ in self._pieces.origins), self._pieces.parts, strict=True)

    def to_vector(self, out: Tensor | None = None) -> Tensor:
        """Return the current parameters as one vector, in `out` or in new memory."""
        return torch.cat([part.detach().flatten() for part in self._pieces.parts], out=out)

    def states(self) -> States:
        """Return a copy of the optimiser's state."""
        by_index = {index: self.optimizer.state.get(piece) for index, piece in self._indexed_pieces()}
        return {
            index: {name: _host_copy(value) for name, value in state.items()}
            for index, state in by_index.items()
            if state
        }

    def apply_gradients(self, gradients: Sequence[Gradient]) -> None:
        """Take one optimiser step along the gradients' weighted mean, which is summed in the memory of the first.

        With `rate`, stale gradients weigh less in the mean, and the learning rate is multiplied by the mean of their
        factors. Weights are normalised to a mean of 1, so equal ones add no rounding error.
        """
        count = len(gradients)
        total_weight = sum(gradient.weight for gradient in gradients)
        weights = [gradient.weight * count / (total_weight or 1) for gradient in gradients]
        rate_factor = 1.0
        if self.rate and total_weight:
            weights = [
                weight * self.rate(gradient.staleness) for weight, gradient in zip(weights, gradients, strict=True)
            ]
            rate_factor = sum(weights) / count
            weights = [weight / rate_factor for weight in weights]
        total = gradients[0].values.mul_(weights[0])
        for weight, gradient in zip(weights[1:], gradients[1:], strict=True):
            total.add_(gradient.values, alpha=weight)
        if count > 1:
            total.div_(count)
        masks = [gradient.gradient_mask.tolist() for gradient in gradients]
        values = torch.split(total, [part.numel() for part in self._pieces.parts])
        for (index, piece), value in zip(self._indexed_pieces(), values, strict=True):
            has_gradient = any(mask[index] for mask in masks)
            piece.grad = value.view(piece.shape) if has_gradient else None
        self.update(0.0, rate=rate_factor)


def _host_copy(value: Any) -> Any:
    return value.to(HOST.name, copy=True) if isinstance(value, Tensor) else value
