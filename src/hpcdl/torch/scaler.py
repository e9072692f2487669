"""Loss scaling for 16-bit training: all ranks skip a step or none does, and all have the same scale."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler as TorchGradScaler
from torch.optim import Optimizer

import hpcdl
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.private import found_inf, is_unscaled

if TYPE_CHECKING:
    from mpi4py import MPI


class GradScaler(TorchGradScaler):
    """torch's GradScaler for several ranks: if a gradient overflows on any rank, all skip the step and rescale.

    It is used as torch's, on every rank of `comm` (an mpi4py communicator, COMM_WORLD by default) for the same losses
    and optimisers. `unscale_`, and so the first `step` of an optimiser behind a backward pass, is a collective call: it
    asks, by one small all-reduce, whether any rank has found an inf or nan, also in gradients that are not reduced.
    Clip between `unscale_` and `step`. With an `hpcdl.torch.DistributedOptimizer` it first reduces the gradients.

    - `device`, and by name what else torch's takes (`init_scale`, `growth_interval`, ...): the CPU by default.
    - `min_scale`: the scale does not fall below it. torch's comes to 0 in the end, and stays there.

    `skipped` tells whether the last `step` left the optimiser alone: step a scheduler only if it did not.

    MismatchError, on all ranks: their scales differ.
    """

    def __init__(
        self, comm: MPI.Comm | None = None, *, device: str = "cpu", min_scale: float = 1.0, **options: Any
    ) -> None:
        super().__init__(device, **options)
        self.skipped = False
        self._comm, self._min_scale = comm, float(min_scale)

    def unscale_(self, optimizer: Optimizer) -> None:
        """Divide the optimiser's gradients by the scale, and ask all ranks for an inf or nan (a collective call)."""
        if hasattr(optimizer, "synchronize"):
            optimizer.synchronize()
        if not self.is_enabled():
            return
        super().unscale_(optimizer)
        found, scale = found_inf(self, optimizer), self.get_scale()
        both = torch.tensor([any(map(bool, found.values())), scale, -scale], dtype=torch.float64)
        verdict, largest, smallest = hpcdl.allreduce(both, self._comm, op="max").tolist()
        if largest != -smallest:
            raise in_step(
                MismatchError(
                    f"all ranks must have the same loss scale, and have {-smallest:g} to {largest:g}: load the same "
                    "state on all ranks, and call update() alike on all"
                )
            )
        found.clear()
        found[torch.device(self._device)] = torch.full((), verdict, dtype=torch.float32, device=self._device)

    def step(self, optimizer: Optimizer, *args: Any, **kwargs: Any) -> float | None:
        """Unscale, unless that is done, and step the optimiser on all ranks or on none."""
        if not self.is_enabled():
            return super().step(optimizer, *args, **kwargs)
        if not is_unscaled(self, optimizer):  # torch leaves that to a fused optimiser, which sees its rank alone
            self.unscale_(optimizer)
        self.skipped = any(map(bool, found_inf(self, optimizer).values()))
        with optimizer.skip_synchronize() if hasattr(optimizer, "skip_synchronize") else nullcontext():
            return super().step(optimizer, *args, **kwargs)

    def update(self, new_scale: float | Tensor | None = None) -> None:
        """Make the scale smaller behind a skipped step, larger behind many that were not, or set it; on all ranks."""
        super().update(new_scale)
        if self.is_enabled() and self.get_scale() < self._min_scale:
            super().update(self._min_scale)


def is_finite(gradient: Tensor) -> bool:
    """Is there no inf and no nan in it?"""
    return bool((gradient._values() if gradient.is_sparse else gradient).isfinite().all())
