"""A rate for every layer, by the norms of its weights and gradient: large batches need it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import inf
from numbers import Real
from typing import Any, overload

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import ParamsT

from hpcdl.torch.optim.decay import one_dimensional

# Where a norm is first taken of each row: summed up in one go, that of 10 million float32 is 0.04 % off.
LONG = 1 << 16

RANGES: dict[str, tuple[str, Callable[[float], bool]]] = {
    "lr": ("a number from 0 on", lambda value: 0 <= value < inf),
    "exclude_lr": ("a number from 0 on, or None for a hundredth of lr", lambda value: 0 <= value < inf),
    "momentum": ("a number from 0 to below 1", lambda value: 0 <= value < 1),
    "weight_decay": ("a number from 0 on", lambda value: 0 <= value < inf),
    "trust_coefficient": ("a number above 0, or None to adapt nothing", lambda value: 0 < value < inf),
    "eps": ("a number from 0 on", lambda value: 0 <= value < inf),
}


class LARS(Optimizer):
    """SGD with momentum that scales each layer's step to its weights: layer-wise adaptive rate scaling.

    For each parameter w with gradient g, if both norms are above 0 (otherwise the ratio is 1):

        ratio = trust_coefficient |w| / (|g| + weight_decay |w| + eps)
        v = momentum v + lr ratio (g + weight_decay w)
        w = w - v

    The learning rate is applied inside the momentum, so changing it does not rescale earlier steps. Norms, and the
    arithmetic of 16-bit parameters, are in float32; those of float64 parameters in float64.

    The gradient must be averaged over all ranks, cover the whole parameter, and be unscaled. With fp16, call
    `scaler.unscale_(optimizer)`, then clip, then `scaler.step(optimizer)`.

    - `nesterov`: Nesterov momentum, as in SGD: w = w - momentum v - lr ratio (g + weight_decay w), with the new v.
    - `exclude`: returns whether a parameter is excluded from the adaptation. By default one-dimensional ones are:
      biases and batch normalisation. They get plain momentum without weight decay.
    - `exclude_lr`: their learning rate, by default a hundredth of `lr`. The full rate of a large batch costs accuracy.

    Each given group is split into its adapted and its excluded parameters, and an empty group is dropped. A
    scheduler that multiplies learning rates works on both. One that sets them (max_lr of OneCycleLR and CyclicLR,
    eta_min) needs a list with a value for each of `param_groups`. The excluded group has `trust_coefficient` None; a
    group that is given with None is not split, and keeps its learning rate and weight decay. A group may override any
    argument.

    Raises TypeError or ValueError for a bad argument. After You, Gitman and Ginsburg 2017, arXiv 1708.03888.
    """

    _expected: dict[Tensor, Tensor] | None = None
    """The rates of the parameters whose `.grad` is a finished step."""

    def __init__(
        self,
        params: ParamsT,
        lr: float,
        *,
        momentum: float = 0.9,
        weight_decay: float = 0,
        trust_coefficient: float | None = 0.001,
        eps: float = 1e-8,
        exclude: Callable[[Tensor], bool] = one_dimensional,
        exclude_lr: float | None = None,
        nesterov: bool = False,
    ) -> None:
        defaults = {
            "lr": lr,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "trust_coefficient": trust_coefficient,
            "eps": eps,
            "exclude": exclude,
            "exclude_lr": exclude_lr,
            "nesterov": nesterov,
        }
        _check(defaults)
        super().__init__(params, defaults)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        for group in self.param_groups:  # the releases' have no such option
            group.setdefault("nesterov", False)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group as torch does, and split it into its adapted and its excluded parameters."""
        super().add_param_group({**param_group})
        # Not left there: both parts are added, or none.
        whole = self.param_groups.pop()
        _check(whole)
        self.param_groups += _cut(whole, whole.pop("exclude"), whole.pop("exclude_lr"))

    def expect_step(self, parameter: Tensor, rate: Tensor) -> None:
        """Make the next `step` subtract the parameter's `.grad` unchanged, and apply only weight decay at `rate`.

        `Compression` calls this when DGC has applied the learning rate and the momentum before the exchange.
        """
        self._expected = self._expected or {}
        self._expected[parameter] = rate

    @overload
    def step(self, closure: None = None) -> None: ...

    @overload
    def step(self, closure: Callable[[], float]) -> float: ...

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Update all parameters that have a gradient. `closure` re-evaluates the model, and its loss is returned."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        expected, self._expected = self._expected or {}, None
        for group in self.param_groups:
            for each in group["params"] if expected else ():
                if each in expected and each.grad is not None:
                    self._finish(each, expected[each], group)
            for parameters in _group_by_device_and_dtype([each for each in group["params"] if each not in expected]):
                # Without momentum what is added up is the weight itself.
                buffers = [self._buffer(each) for each in parameters] if group["momentum"] else parameters
                _move(parameters, [each.grad for each in parameters], buffers, group)  # type: ignore[misc]
        return loss

    def _finish(self, parameter: Tensor, rate: Tensor, group: dict[str, Any]) -> None:
        """The momentum here is that of the decay, and of earlier steps that were not compressed."""
        assert parameter.grad is not None
        if group["weight_decay"] or "momentum_buffer" in self.state.get(parameter, ()):
            buffer = self._buffer(parameter).mul_(group["momentum"])
            buffer.addcmul_(parameter, rate, value=group["weight_decay"])
            if group["nesterov"]:
                parameter.mul_(1 - group["weight_decay"] * rate)
            parameter.sub_(buffer, alpha=group["momentum"] if group["nesterov"] else 1)
        parameter.sub_(parameter.grad)

    def _buffer(self, parameter: Tensor) -> Tensor:
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        buffer: Tensor = state["momentum_buffer"]
        return buffer


def _check(group: dict[str, Any]) -> None:
    for name, (right, fits) in RANGES.items():
        value = group[name]
        if value is None and "None" in right:
            continue
        if not isinstance(value, Real):
            raise TypeError(f"{name} is {value!r}, a {type(value).__name__}: LARS takes {right}")
        if not fits(float(value)):
            raise ValueError(f"{name} is {value}: LARS takes {right}")
    if group["nesterov"] and not group["momentum"]:
        raise ValueError("nesterov needs a momentum above 0")
    if not callable(group["exclude"]):
        raise TypeError(
            f"exclude is {group['exclude']!r}: it must be a function that tells of a parameter whether it is excluded"
        )


def _cut(
    group: dict[str, Any], exclude: Callable[[Tensor], bool], exclude_lr: float | None
) -> Iterator[dict[str, Any]]:
    """The adapted and the excluded part of a group."""
    if group["trust_coefficient"] is None or not group["params"]:
        yield group
        return
    is_excluded = [bool(exclude(each)) for each in group["params"]]
    excluded_options: dict[str, Any] = {"weight_decay": 0, "trust_coefficient": None}
    for name in ("lr", "initial_lr"):  # which a scheduler that resumes takes in place of lr
        if name in group:
            excluded_options[name] = group[name] / 100 if exclude_lr is None else exclude_lr
    for excluded, differs in (False, {}), (True, excluded_options):
        if excluded in is_excluded:
            part = {**group, **differs}
            for name in ("params", "param_names"):
                if name in group:
                    part[name] = [
                        each for each, is_out in zip(group[name], is_excluded, strict=True) if is_out == excluded
                    ]
            yield part


def _group_by_device_and_dtype(parameters: Sequence[Tensor]) -> list[list[Tensor]]:
    """Those that have a gradient, in lists of one device and of one type."""
    groups: dict[tuple[torch.device, torch.dtype, torch.dtype], list[Tensor]] = {}
    for each in parameters:
        if each.grad is not None:
            groups.setdefault((each.device, each.dtype, each.grad.dtype), []).append(each)
    return list(groups.values())


def _move(weights: list[Tensor], gradients: list[Tensor], buffers: list[Tensor], group: dict[str, Any]) -> None:
    """A step of weights that are alike."""
    if min(torch.finfo(each.dtype).bits for each in (weights[0], gradients[0])) < 32:
        for narrow in zip(weights, gradients, buffers, strict=True):  # one by one, since copies take room
            weight, gradient, buffer = (each.float() for each in narrow)
            _move([weight], [gradient], [buffer], group)
            narrow[0].copy_(weight)
            narrow[2].copy_(buffer)  # last, as it may be the weight
        return
    momentum, weight_decay = group["momentum"], group["weight_decay"]
    sign = 1 if momentum else -1
    rates = layer_rates(weights, lambda: _norms(gradients), group)
    if momentum:
        torch._foreach_mul_(buffers, momentum)
    if weight_decay:
        torch._foreach_addcmul_(buffers, weights, rates, value=sign * weight_decay)
    torch._foreach_addcmul_(buffers, gradients, rates, value=sign)
    if momentum and group["nesterov"]:
        if weight_decay:
            torch._foreach_addcmul_(weights, weights, rates, value=-weight_decay)
        torch._foreach_addcmul_(weights, gradients, rates, value=-1)
        torch._foreach_sub_(weights, buffers, alpha=momentum)
    elif momentum:
        torch._foreach_sub_(weights, buffers)


def layer_rates(weights: list[Tensor], gradient_norms: Callable[[], Tensor], group: dict[str, Any]) -> list[Tensor]:
    """Return what each gradient is multiplied by, as 0-dimensional tensors: nothing waits for the device."""
    if group["trust_coefficient"] is None:
        return [weights[0].new_full((), group["lr"])] * len(weights)
    of_weights = _norms(weights)
    of_gradients = gradient_norms()
    denominator = of_gradients + group["weight_decay"] * of_weights + group["eps"]
    ratios = torch.where(
        (of_weights > 0) & (of_gradients > 0), group["trust_coefficient"] * of_weights / denominator, 1.0
    )
    rates: Tensor = group["lr"] * ratios
    return list(rates.unbind())


def _norms(tensors: list[Tensor]) -> Tensor:
    parts = [
        each if each.numel() < LONG else torch.linalg.vector_norm(each, dim=tuple(range(1, each.ndim)))
        for each in tensors
    ]
    return torch.stack(torch._foreach_norm(parts))
