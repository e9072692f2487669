"""DGC's momentum correction: how it takes over the optimiser's momentum, and applies LARS's trust ratio first."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from hpcdl.compress.dgc import DGC, MOMENTUM
from hpcdl.compress.method import Method
from hpcdl.compress.sketch import Sketch
from hpcdl.compress.sparse import selected_count
from hpcdl.compress.wire import Wire
from hpcdl.torch.ddp.buckets import Slot
from hpcdl.torch.optim.lars import LARS, layer_rates

MIN_BINS, MAX_BINS = 64, 4096
"""The bounds on the length of a layer's sketch, which estimates its norm to within about 9 % to 1 %."""
FEWEST_SENT = 64  # measured in benchmarks/results/recommended.md
"""The fewest elements sent per layer under LARS, which moves small layers as fast as large ones."""


class Correction:
    """Adapts gradients to the optimiser before each compressed reduction. This base class does nothing."""

    applies_rate = False
    """Whether the reduced gradients include the learning rate."""
    _optimizer: Optimizer | None = None

    def has_taken_momentum_of(self, optimizer: Optimizer) -> bool:
        """Return whether the method applies the momentum in place of this optimiser, or of the one that it wraps."""
        groups = self._optimizer.param_groups if self._optimizer else []
        return {*map(id, optimizer.param_groups)} <= {*map(id, groups)}

    def prepare(self, slots: Sequence[Slot], wire: Wire) -> None:
        """Transform this rank's gradients of a bucket in place, before the method sums them (a collective call)."""


def correction_for(method: Method, optimizer: Optimizer | None) -> Correction:
    """Decide whether DGC or the optimiser applies the momentum, and configure both. Other methods need nothing.

    Raise ValueError if their options contradict each other.
    """
    if optimizer is None or not isinstance(method, DGC):
        return Correction()
    inner = getattr(optimizer, "optimizer", optimizer)  # of a ShardedOptimizer
    name = type(inner).__name__
    first_group = optimizer.param_groups[0]
    is_linear = isinstance(inner, SGD | LARS)
    optimizer_momentum = first_group["betas"][0] if "betas" in first_group else first_group.get("momentum", 0.0)
    is_explicit = method.momentum != MOMENTUM
    if method.momentum != optimizer_momentum and (is_explicit or (is_linear and not optimizer_momentum)):
        raise ValueError(
            f"with optimizer=, DGC uses the optimiser's momentum, but {name} has {optimizer_momentum:g} and DGC "
            f"{method.momentum:g}: give both the same"
        )
    if method.nesterov and not is_linear:
        raise ValueError(f"DGC(nesterov=True) needs SGD or LARS, got {name}, which has no Nesterov momentum")
    if isinstance(inner, LARS):  # LARS keeps the weight decay's momentum, and at density 1 all momentum
        method.nesterov |= _common_option(inner, "nesterov")
        for group in (inner.defaults, *inner.param_groups):
            group["nesterov"] = method.nesterov
    if isinstance(inner, SGD):
        return _SGDCorrection(method, optimizer)
    if isinstance(inner, LARS) and method.final_density < 1:
        return _LARSCorrection(method, inner)
    # Either the step is not linear in the gradient, or nothing is delayed and LARS gets the whole gradient.
    method.corrects_momentum = False
    return Correction()


def _common_option(optimizer: Optimizer, name: str) -> Any:
    """Return an option's value. Raise ValueError if it differs between parameter groups."""
    values = {group[name] for group in optimizer.param_groups}
    if len(values) > 1:
        raise ValueError(f"DGC needs the same {name} in all parameter groups, got {sorted(values)}")
    return values.pop()


class _SGDCorrection(Correction):
    """DGC follows the groups' momentum, which a schedule may change, and SGD steps without it."""

    _optimizer: Optimizer

    def __init__(self, method: DGC, optimizer: Optimizer) -> None:
        if dampening := _common_option(optimizer, "dampening"):
            raise ValueError(f"DGC needs SGD without dampening, got {dampening:g}")
        self._method, self._optimizer = method, optimizer
        self._saved_options: list[dict[str, Any]] = []
        method.momentum = _common_option(optimizer, "momentum")
        method.nesterov |= _common_option(optimizer, "nesterov")
        optimizer.register_step_pre_hook(self._suspend_momentum)
        optimizer.register_step_post_hook(self._restore_momentum)

    def prepare(self, slots: Sequence[Slot], wire: Wire) -> None:
        """Copy the optimiser's current momentum to DGC. During a step's closure it is suspended."""
        if not self._saved_options:
            self._method.momentum = _common_option(self._optimizer, "momentum")

    def _suspend_momentum(self, *_: object) -> None:
        """Before SGD's step, turn off its momentum, which DGC has already applied."""
        self._restore_momentum()  # if the last step has raised an error
        self._method.momentum = _common_option(self._optimizer, "momentum")
        groups = self._optimizer.param_groups
        self._saved_options = [
            {name: group[name] for name in ("momentum", "nesterov", "weight_decay")} for group in groups
        ]
        for group in groups:  # momentum would have amplified the weight decay by 1 / (1 - momentum)
            group.update(momentum=0.0, nesterov=False, weight_decay=group["weight_decay"] / (1 - group["momentum"]))

    def _restore_momentum(self, *_: object) -> None:
        for group, saved in zip(self._optimizer.param_groups, self._saved_options, strict=False):
            group.update(saved)
        self._saved_options = []


class _LARSCorrection(Correction):
    """Each rank multiplies its gradient by the layer's rate before DGC accumulates it, so steps are exchanged.

    The rate needs the norm of the sum of all ranks' gradients, which no rank has. Sketches are linear, so the sum of
    the ranks' sketches is the sketch of that sum.
    """

    applies_rate = True
    _optimizer: LARS

    def __init__(self, method: DGC, optimizer: LARS) -> None:
        self._method, self._optimizer = method, optimizer
        self._sketches: dict[str, Sketch] = {}
        method.momentum, method.fewest = _common_option(optimizer, "momentum"), FEWEST_SENT

    @torch.no_grad()
    def prepare(self, slots: Sequence[Slot], wire: Wire) -> None:
        """Multiply each gradient by its layer's LARS rate, and tell the optimiser that the rate is applied."""
        self._method.momentum = _common_option(self._optimizer, "momentum")
        groups = {parameter: group for group in self._optimizer.param_groups for parameter in group["params"]}
        slots = [slot for slot in slots if slot.parameter in groups]
        adapted = [slot for slot in slots if groups[slot.parameter]["trust_coefficient"] is not None]
        norms = dict(zip((slot.name for slot in adapted), self._estimate_norms(adapted, wire), strict=True))
        for name, parameter, gradient in slots:
            (rate,) = layer_rates([parameter], lambda name=name: norms[name][None], groups[parameter])  # type: ignore[misc]
            gradient.mul_(rate)
            self._optimizer.expect_step(parameter, rate)

    def _estimate_norms(self, slots: Sequence[Slot], wire: Wire) -> list[Tensor]:
        """Estimate the norm of each gradient's sum over the ranks, to the same bits on all of them.

        The ranks' own norms are known exactly, and the sketches only tell how far their gradients agree. So the
        estimate is exact on one rank, for parallel gradients, and for a layer no longer than its sketch.
        """
        if not slots:
            return []
        parts = []
        for name, _, gradient in slots:
            bins = min(max(selected_count(self._method.density, gradient.numel()) // 4, MIN_BINS), MAX_BINS)
            sketch = self._sketches.setdefault(name, Sketch(name))(gradient.reshape(-1), bins)
            parts.append(torch.cat([sketch, torch.stack([gradient.square().sum(), sketch.square().sum()])]))
        norms = []
        for part in wire.sum(torch.cat(parts)).split_with_sizes([len(part) for part in parts]):
            sketch, squared_norms, squared_sketch_norms = part[:-2], part[-2], part[-1]
            agreement = torch.where(squared_sketch_norms > 0, sketch.square().sum() / squared_sketch_norms, 1.0)
            norms.append((squared_norms * agreement).sqrt())
        return norms
