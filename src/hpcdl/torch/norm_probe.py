"""Finds out by experiment whether a layer's result for one sample depends on the other samples of its batch."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from hpcdl.torch.private import tensors_in, without_dispatch_modes
from hpcdl.torch.random_states import keeping_random_states

ROUNDING = 8
"""Results that differ by fewer units in the last place of their largest element count as equal."""


def mixes_samples(make_layer: Callable[[], Any], run: Callable[..., Any], args: Any, kwargs: Any) -> bool:
    """Return whether a change to the second half of the batch changes the first half's outputs or gradients.

    `run(layer, *args, **kwargs)` is a forward pass of a copy from `make_layer`. The batch is the first floating-point
    argument. Both trials draw the same random numbers, so dropout makes no difference.
    """
    arguments = dict(enumerate(args)) | kwargs
    floats = [key for key, each in arguments.items() if isinstance(each, Tensor) and each.is_floating_point()]
    if not floats or not arguments[floats[0]].dim() or not arguments[floats[0]].numel():
        return False
    key = floats[0]
    if len(arguments[key]) == 1:
        arguments = {name: torch.cat([each, each]) if _is_one_row(each) else each for name, each in arguments.items()}
    batch = arguments[key].detach()
    half = len(batch) // 2
    changed = batch.clone()
    changed[half:] = 1.5 * batch[half:] + 1

    def results(batch: Tensor) -> list[Tensor]:
        def forward(layer: Any, batch: Tensor) -> Tensor:
            given = {
                name: each.detach().clone() if isinstance(each, Tensor) else each for name, each in arguments.items()
            }
            given[key] = batch.clone()  # the layer may work in place
            positional = [given.pop(index) for index in range(len(args))]
            return tensors_in(run(layer, *positional, **given))[0]

        with keeping_random_states():
            found = _trial(make_layer(), forward, batch)
        return [each[: half * len(each) // len(batch)] for each in found if each.dim() and len(each) % len(batch) == 0]

    # A checkpoint around the layer must not take these operators and saved tensors for the model's.
    with without_dispatch_modes(), saved_tensors_hooks(Tensor.detach, Tensor.detach), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the real pass gives those that apply to it
        return any(map(_differ, results(batch), results(changed)))


def _trial(layer: Any, forward: Callable[[Any, Tensor], Tensor], batch: Tensor) -> list[Tensor]:
    """Return the output and the batch's gradient, and later outputs, which show the statistics that were stored."""
    with torch.enable_grad():
        leaf = batch.detach().requires_grad_()
        output = forward(layer, leaf)
        found = [output.detach()]
        with suppress(RuntimeError):  # a reentrant checkpoint, or an output that needs no gradient
            found += torch.autograd.grad(output.sin().sum(), leaf)
    with torch.no_grad():
        return [*found, forward(layer, batch), forward(layer.eval(), batch)]


def _is_one_row(value: object) -> bool:
    return isinstance(value, Tensor) and value.shape[:1] == (1,)


def _differ(first: Tensor, second: Tensor) -> bool:
    if not first.is_floating_point() or not first.numel():
        return not torch.equal(first, second)
    return bool((first - second).abs().max() > ROUNDING * torch.finfo(first.dtype).eps * first.abs().max())
