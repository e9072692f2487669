"""The update of every mode and layout: unscale, clip, step the optimiser and the schedule."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from hpcdl.arrays.device import device_of
from hpcdl.torch.ddp.parallel import DistributedDataParallel
from hpcdl.torch.download import Download
from hpcdl.torch.finite import is_finite
from hpcdl.torch.gradients import Gradients, stored_values
from hpcdl.torch.optim.scaler import GradScaler

PRECISIONS = {"fp32": None, "bf16": torch.bfloat16, "fp16": torch.float16}
"""What the forward and backward passes compute in, where that loses little; None is the model's own type."""


def autocast(precision: str, model: nn.Module) -> AbstractContextManager[Any]:
    """Return the context for the model's forward pass in this precision, on the device of its first parameter."""
    dtype = PRECISIONS[precision]
    return nullcontext() if dtype is None else torch.autocast(device_of(next(model.parameters(), None)).type, dtype)


def rate_of(group: Mapping[str, Any]) -> float:
    """Return a parameter group's learning rate; NaN if it has none, as when the optimiser finds its own."""
    return math.nan if group.get("lr") is None else float(group["lr"])


@contextmanager
def _scaled_rates(optimizer: torch.optim.Optimizer, factor: float) -> Iterator[None]:
    """Multiply the learning rates inside. What the optimiser does to them there is kept."""
    groups = optimizer.param_groups if factor != 1 else []
    before = [group["lr"] for group in groups]
    for group in groups:
        group["lr"] = group["lr"] * factor
    scaled = [*map(rate_of, groups)]
    yield
    for group, old, given in zip(groups, before, scaled, strict=True):
        group["lr"] = old if rate_of(group) == given else group["lr"] / factor


class Scheduler(Protocol):
    """What is asked of a schedule of rates; torch's have it."""

    def step(self) -> Any: ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any: ...


class Learner:
    """A model with its optimiser. `backward` accumulates gradients, and `update` applies them."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        loss: Callable[[nn.Module, Any], Tensor] = lambda model, loss: loss,
        *,
        precision: str = "fp32",
        clip_norm: float | None = None,
        clip_value: float | None = None,
        scaler: GradScaler | None = None,
    ) -> None:
        """`loss(model, samples)` returns the mean loss. By default the argument of `backward` is itself the loss."""
        self.model, self.optimizer, self.loss = model, optimizer, loss
        self.precision, self.clip_norm, self.scaler = precision, clip_norm, scaler
        self.clip_value, self.measures_norm = clip_value, False
        self.grad_norm: Tensor | float | None = None
        """The norm of the last update's gradient before clipping, if that had `clip_norm` or `measures_norm`."""
        self.scheduler: Scheduler | None = None
        self.gradient_view = Gradients(model.module if isinstance(model, DistributedDataParallel) else model)
        """Gives access to the gradients. A layout that shards them among ranks replaces it."""
        self.steps = 0
        self.not_finite: tuple[int, str | None] | None = None
        """The first step with a non-finite loss, and the first parameter with a non-finite gradient in that step."""
        self._downloads: MutableMapping[Tensor, Download] = WeakTensorKeyDictionary()

    @property
    def lr(self) -> float:
        """The learning rate of the next update; NaN if the optimiser has none."""
        return rate_of(self.optimizer.param_groups[0])

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the autocast context in which the forward pass must run."""
        return autocast(self.precision, self.model)

    def backward(self, samples: Any, weight: float = 1.0) -> float:
        """Accumulate the gradient of the samples' mean loss times `weight`, and return that weighted loss."""
        with self.autocast():
            loss = self.loss(self.model, samples) * weight
        return self.on_host([self.backpropagate(loss)])[0].item()

    def backpropagate(self, loss: Tensor) -> Tensor:
        """Run backward with loss scaling. Return the loss as a detached tensor, since reading it waits for a GPU."""
        value = loss.detach()
        if value.is_cuda:
            self._downloads[value] = Download(value)
        (self.scaler.scale(loss) if self.scaler else loss).backward()  # type: ignore[no-untyped-call]
        return value

    def on_host(self, losses: Sequence[Tensor]) -> list[Tensor]:
        """Return results of `backpropagate` on the host, while a GPU is still busy with the last backward pass."""
        # The last comes first, as the wait for it covers the others.
        return [loss if loss.is_cpu else self._download_of(loss).result() for loss in reversed(losses)][::-1]

    def _download_of(self, loss: Tensor) -> Download:
        # A strategy's own `backward` may return another loss.
        return self._downloads.pop(loss, None) or Download(loss)

    def zero_grad(self) -> None:
        """Drop the gradients of the last step."""
        self.optimizer.zero_grad()

    def scale_gradients(self, factor: float) -> None:
        """Multiply the gradients by `factor`."""
        self.gradient_view.scale(factor)

    def prepare_gradients(self) -> None:
        """Unscale the gradients, measure their norm if that is enabled, and clip by norm and by value as torch does."""
        if self.scaler:
            self.scaler.unscale_(self.optimizer)
        self.grad_norm = None
        if not (self.clip_norm or self.clip_value or self.measures_norm):
            return
        with self.gradient_view.reduced() as (values, norm):
            if self.clip_norm or self.measures_norm:
                self.grad_norm = length = norm()
            if self.clip_norm:
                _scale_down(values, self.clip_norm / (length + 1e-6))
            if self.clip_value:
                _clamp(values, self.clip_value)

    def update(self, loss: float, *, rate: float = 1.0) -> bool:
        """Take an optimiser step with the accumulated gradients. Return False if an overflow made the scaler skip it.

        `loss` is only checked for being finite. The learning rates are multiplied by `rate` for this step and then
        restored, because schedulers compute the next rates from the current ones.
        """
        taken = True
        with self.gradient_view.updating():
            self.prepare_gradients()
            with _scaled_rates(self.optimizer, rate):
                if self.scaler:
                    self.scaler.step(self.optimizer)
                    self.scaler.update()
                    taken = not self.scaler.skipped
                else:
                    self.optimizer.step()
        self.steps += 1
        if taken:
            self.advance()
            self.look(loss)
        return taken

    def advance(self) -> None:
        """Step the learning-rate scheduler after an update, unless it has reached its last step."""
        # A one-cycle schedule raises after its last step, and an asynchronous mode may take more than were planned.
        if self.scheduler and getattr(self.scheduler, "last_epoch", 0) < getattr(
            self.scheduler, "total_steps", math.inf
        ):
            self.scheduler.step()

    def look(self, loss: float) -> None:
        """Record this step in `not_finite` if it is the first whose loss is not finite."""
        if not math.isfinite(loss) and self.not_finite is None:
            spoilt = (name for name, gradient in self.gradients() if not is_finite(gradient))
            self.not_finite = self.steps, next(spoilt, None)

    def gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the gradients that this rank holds, by parameter name."""
        return self.gradient_view.named_gradients()


def _clamp(tensors: Sequence[Tensor], limit: float) -> None:
    """Clamp each element. An infinity becomes NaN, so that it is still seen as an overflow."""
    for tensor in tensors:
        coalesced = tensor.coalesce() if tensor.is_sparse else tensor
        elements = torch.view_as_real(coalesced) if coalesced.is_complex() else stored_values(coalesced)
        elements.nan_to_num_(math.nan, math.nan, math.nan).clamp_(-limit, limit)
        if coalesced is not tensor:
            tensor.copy_(coalesced)


def _scale_down(tensors: Sequence[Tensor], factor: Tensor | float) -> None:
    """Multiply by a factor if it is below 1. One that is a tensor is not read, which would wait for a GPU."""
    if isinstance(factor, Tensor):
        for device in {tensor.device for tensor in tensors}:
            torch._foreach_mul_(
                [tensor for tensor in tensors if tensor.device == device], factor.clamp(max=1).to(device)
            )
    elif not factor >= 1:
        for tensor in tensors:
            tensor.mul_(factor)
