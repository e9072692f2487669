"""The gradients of one stage as the update sees them, with the norm and the overflow check of the whole model."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor.experimental import implicit_replication

import hpcdl
from hpcdl.torch.gradients import Gradients, Reduced, squared_norms, stored_values
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.torch.pipeline.stages import Pipeline, local_part
from hpcdl.train.ranks.placement import sum_losses

if TYPE_CHECKING:
    from mpi4py import MPI


class StageGradients(Gradients):
    """One stage's gradients, with this rank's part of each split layer. `model` has all stages' parameters."""

    def __init__(
        self, stage: nn.Module, model: nn.Module, pipeline: Pipeline, comm: MPI.Comm, scaler: GradScaler | None
    ) -> None:
        super().__init__(stage)
        self._full_model, self._pipeline, self._comm, self._scaler = model, pipeline, comm, scaler

    def named_gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the stage's gradients as plain tensors."""
        return ((name, local_part(gradient)) for name, gradient in super().named_gradients())

    def reduced(self) -> AbstractContextManager[Reduced]:
        """Return the gradients, with the norm over all stages."""
        return nullcontext(Reduced([gradient for _, gradient in self.named_gradients()], self._norm))

    def _counts_in_norm(self, parameter: Tensor) -> bool:
        """Whether this rank contributes a parameter's gradient to the norm. Exactly one replica and stage does."""
        return self._pipeline.mesh.replica == 0 and parameter.grad is not None and self._pipeline.owns(parameter)

    def _norm(self) -> Tensor | float:
        """Return the norm of the whole model's gradient (a collective call)."""
        owned_gradients = [
            local_part(parameter.grad)
            for parameter in self.model.parameters()
            if parameter.grad is not None and self._counts_in_norm(parameter)
        ]
        squares = np.array([sum_losses([*squared_norms(owned_gradients)])], np.float64)
        return math.sqrt(hpcdl.allreduce(squares, self._comm)[0])

    def updating(self) -> AbstractContextManager[object]:
        """Return the context of the optimiser's step, which may mix split and replicated parameters."""
        if self._scaler:  # which learns its device from a loss, and only the last stage has one
            self._scaler.scale(torch.zeros((), device=self._pipeline.link.device))
        return implicit_replication() if self._pipeline.mesh.shape[2] > 1 else nullcontext()


class ExactStageGradients(StageGradients):
    """Takes the norm with the roundings of torch's `clip_grad_norm_` on the whole model."""

    def _norm(self) -> Tensor:
        """Gather each parameter's gradient norm, and combine them in the whole model's order (a collective call)."""
        parameters = [*self._full_model.parameters()]
        has_gradient, norms = table = np.zeros((2, len(parameters)))
        for index, parameter in enumerate(parameters):
            if parameter.grad is not None and self._counts_in_norm(parameter):
                has_gradient[index], norms[index] = 1, nn.utils.get_total_norm(stored_values(parameter.grad)).item()
        hpcdl.allreduce(table, self._comm)
        device = self._pipeline.link.device
        tensor_norms = [
            torch.tensor(norms[position], dtype=parameters[position].dtype, device=device)
            for position in has_gradient.nonzero()[0]
        ]
        return nn.utils.get_total_norm(tensor_norms)
