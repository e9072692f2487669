"""Deep Gradient Compression: top-k sparsification with momentum correction."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from hpcdl.compress.method import Memory, Piece
from hpcdl.compress.sparse import Chooser

MOMENTUM = 0.9


class DGC(Chooser):
    """Deep gradient compression: accumulate each rank's momentum, send the largest elements, and keep the rest.

    If you pass the optimiser to `Compression`, DGC takes over the momentum of SGD or LARS, and other optimisers keep
    theirs. If you do not, the optimiser must be SGD without momentum, since DGC applies it: any other's step raises
    ValueError. That optimiser still applies the weight decay.

    - `density`: the fraction of each matrix's elements that is sent, at least one element.
    - `momentum`, `nesterov`: as in torch.optim.SGD.
    - `clip_norm`: the limit on the norm of the global batch's gradient; each rank clips its contribution.
    - `warmup_epochs`: the epochs over which the density falls geometrically to its final value (to 0.001 in 4 epochs:
      0.25, 0.063, 0.016, 0.004). Call `begin_epoch` at the start of each epoch and after a restart.
    - `masking`: clear the momentum of the elements that are sent, which would be stale.
    - `value_dtype`: float32, float16 or bfloat16; rounding errors also go into the residual.

    Vectors are sent uncompressed. So are matrices at density 1, or when that takes fewer bytes than indices and values
    would, which is logged once. Momentum still applies to them. See Lin et al. 2018, Deep Gradient Compression, section
    3.
    """

    name = "dgc"
    keeps_momentum = clips_locally = True
    corrects_momentum = True
    """Whether DGC applies the momentum. If False, the optimiser does, and DGC accumulates plain gradients."""

    def __init__(
        self,
        density: float = 0.001,
        momentum: float = MOMENTUM,
        nesterov: bool = False,
        clip_norm: float | None = None,
        warmup_epochs: int = 4,
        masking: bool = True,
        value_dtype: torch.dtype = torch.float16,
    ) -> None:
        super().__init__(density, value_dtype)
        if not 0 <= momentum < 1:
            raise ValueError(f"momentum must be at least 0 and below 1, got {momentum}")
        if nesterov and not momentum:
            raise ValueError("nesterov needs a momentum above 0")
        if clip_norm is not None and not clip_norm > 0:
            raise ValueError(f"clip_norm must be positive or None, got {clip_norm}")
        if warmup_epochs < 0:
            raise ValueError(f"warmup_epochs must be a non-negative number, got {warmup_epochs}")
        self.final_density, self.warmup_epochs = density, warmup_epochs
        self.momentum, self.nesterov, self.clip_norm, self.masking = momentum, nesterov, clip_norm, masking
        self.velocity = Memory()
        self.begin_epoch(0)

    def begin_epoch(self, epoch: int) -> None:
        """Set the density of this epoch, counted from 0."""
        self.density = self.final_density ** min(1.0, (epoch + 1) / (self.warmup_epochs + 1))

    def step(self, piece: Piece) -> Tensor:
        """Update and return this rank's momentum for a piece."""
        if not self.corrects_momentum:
            return piece.values
        # In one pass the product would not be rounded, and at density 1 bits would differ from torch.optim.SGD's.
        velocity = self.velocity.of(piece).mul_(self.momentum).add_(piece.values)
        return piece.values.add(velocity, alpha=self.momentum) if self.nesterov else velocity

    def sent(self, piece: Piece, indices: Tensor) -> None:
        """Mask the momentum of the elements that were sent."""
        if self.masking and self.corrects_momentum:
            self.velocity.of(piece).view(-1).index_fill_(0, indices, 0)

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Yield the momentum and the residual (U and V in the paper), each with its name."""
        yield "velocity", self.velocity
        yield from super().memories()


def merge(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the sum of several ranks' states, to resume on fewer ranks. Raise ValueError if their settings differ.

    The stored tensors are already divided by the number of ranks, so nothing is rescaled.
    """
    if not states:
        raise ValueError("there are no states to merge")
    first, *others = states
    merged: dict[str, Any] = {}
    for name, entry in first.items():
        other_entries = [other[name] for other in others]
        if isinstance(entry, Mapping):
            merged[name] = {key: value.clone() for key, value in entry.items()}
            for key, value in (pair for other_entry in other_entries for pair in other_entry.items()):
                merged[name][key] = merged[name][key] + value if key in merged[name] else value.clone()
        else:
            if any(other != entry for other in other_entries):
                raise ValueError(f"states of one run must have the same {name}, got {[entry, *other_entries]}")
            merged[name] = entry
    return merged
