"""A model's gradients as an update sees them, whether they are whole on this rank or divided among ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn


class Reduced(NamedTuple):
    """The gradient of the global batch."""

    values: Sequence[Tensor]
    """This rank's part of it. Changing it in place changes the step."""
    norm: Callable[[], Tensor | float]
    """Returns the 2-norm of all parts (a collective call). Clipping rounds its factor in the type of the norm."""

    @classmethod
    def unsharded(cls, gradients: Sequence[Tensor]) -> Reduced:
        """Return gradients that are all on this rank, with the norm that torch's `clip_grad_norm_` takes."""
        return cls(gradients, partial(_total_norm, gradients))


class Gradients:
    """The gradients of a model that is whole on this rank. A layout that divides them overrides what differs."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def named_gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the gradients that this rank holds, by parameter name. It is not collective."""
        return ((name, each.grad) for name, each in self.model.named_parameters() if each.grad is not None)

    def scale(self, factor: float) -> None:
        """Multiply them by a factor that is the same on all ranks."""
        for _, each in self.named_gradients():
            each.mul_(factor)

    def reduced(self) -> AbstractContextManager[Reduced]:
        """Return a context in which the summed gradient can be measured and changed (a collective call)."""
        return nullcontext(Reduced.unsharded([each for _, each in self.named_gradients()]))

    def updating(self) -> AbstractContextManager[object]:
        """Return the context of an update, from unscaling to the optimiser's step."""
        return nullcontext()


def stored_values(gradient: Tensor) -> Tensor:
    """Return a dense gradient itself, and of a sparse one each of its elements once."""
    return gradient.coalesce().values() if gradient.is_sparse else gradient


def squared_norms(gradients: Sequence[Tensor]) -> Tensor:
    """Return the squared norm of each of these plain tensors, in float64."""
    wide = [(stored_values(each), torch.promote_types(each.dtype, torch.float32)) for each in gradients]
    norms = [torch.linalg.vector_norm(values, dtype=dtype).double() for values, dtype in wide]
    return torch.stack(norms).square() if norms else torch.zeros(0, dtype=torch.float64)


def _total_norm(gradients: Sequence[Tensor]) -> Tensor:
    return nn.utils.get_total_norm([*map(stored_values, gradients)])
