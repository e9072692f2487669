"""Clip and update a sharded model with the roundings of the unsharded one, wherever its tensors are cut."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hpcdl.torch.exact.shards import sharded_like
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.sharded.layout import ALIGNMENT
from hpcdl.torch.sharded.wrapped import class_of, is_elementwise, restricted
from hpcdl.train.layouts.pipeline.state import start_of_rows
from hpcdl.train.layouts.sharded_model.gradients import RowGradients
from hpcdl.train.layouts.sharded_model.module import ShardedModel
from hpcdl.train.layouts.sharded_model.shards import local


def full_tensor(value: Any) -> Any:
    """Return all of a sharded tensor (a collective call), and anything else as it is."""
    with torch.no_grad():
        return value.full_tensor().detach() if isinstance(value, DTensor) else value


class _Window:
    """What the optimiser sees of a sharded parameter: all of it, or this rank's rows padded to ALIGNMENT."""

    def __init__(self, parameter: DTensor, *, is_full: bool) -> None:
        total = parameter.numel()
        start = start_of_rows(parameter)
        self._parameter, self._is_full, self._local_shape = parameter, is_full, local(parameter).shape
        stop = start + self._local_shape.numel()
        self._left_padding = start if is_full else start % ALIGNMENT
        self._right_padding = min(-stop % ALIGNMENT, total - stop)

    def to_plain(self, value: Any) -> Any:
        """Return a plain tensor for a sharded one. It is a view if no padding is needed."""
        if self._is_full or not isinstance(value, DTensor):
            return full_tensor(value)
        flat = local(value).reshape(-1)
        padding = self._left_padding, self._right_padding
        return nn.functional.pad(flat, padding) if any(padding) else flat

    def to_sharded(self, value: Any) -> Any:
        """Return this rank's rows of a plain tensor as a sharded one: the inverse of `to_plain`. Scalars stay."""
        if not isinstance(value, Tensor) or not value.ndim:
            return value
        rows = value.reshape(-1)[self._left_padding : self._left_padding + self._local_shape.numel()].view(
            self._local_shape
        )
        return sharded_like(self._parameter, rows if rows.numel() == value.numel() else rows.clone())


class ExactRowGradients(RowGradients):
    """Sharded gradients with the unsharded roundings. ValueError if the optimiser may not update tensors singly."""

    def __init__(self, sharded: ShardedModel, optimizer: torch.optim.Optimizer) -> None:
        if not is_elementwise(optimizer) and class_of(optimizer) is not LARS:
            raise ValueError(
                f"--shard model with --same-result cannot use {type(optimizer).__name__}: if it sums over a sharded "
                "tensor, the result depends on the world size. Use LARS, an element-wise optimiser of torch such as "
                "SGD or AdamW, or --shard optimizer"
            )
        super().__init__(sharded)
        self.optimizer = optimizer
        self._hidden_gradients: dict[Tensor, Tensor | None] = {}

    def _norm(self) -> Tensor:
        """Take each norm of the whole gradient, which is gathered for that (a collective call)."""
        gradients = [parameter.grad for parameter in self.model.parameters() if parameter.grad is not None]
        return nn.utils.get_total_norm([nn.utils.get_total_norm(full_tensor(gradient)) for gradient in gradients])

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Step inside the optimiser's own `step`, which a scaler and a scheduler must see (a collective call)."""
        with (
            self.optimizer.register_step_pre_hook(self._step_each_parameter),
            self.optimizer.register_step_post_hook(self._restore_gradients),
        ):
            yield

    @torch.no_grad()
    def _step_each_parameter(self, *_: object) -> None:
        """Update one parameter at a time, which bounds the copies. Hide its gradient from the step that follows."""
        groups = self.optimizer.param_groups
        for group in groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._step_parameter(parameter, [other is group for other in groups])
                    self._hidden_gradients[parameter], parameter.grad = parameter.grad, None

    def _step_parameter(self, parameter: Tensor, in_group: list[bool]) -> None:
        """Run the optimiser's step on one parameter, as a plain tensor. `in_group` marks its parameter group."""
        optimizer, state, plain, window = self.optimizer, self.optimizer.state, parameter, None
        if isinstance(parameter, DTensor):
            window = _Window(parameter, is_full=not is_elementwise(optimizer))
            plain = window.to_plain(parameter)
            plain.grad = window.to_plain(parameter.grad)
            state[plain] = {key: window.to_plain(value) for key, value in state.get(parameter, {}).items()}
        with restricted(optimizer, [[plain] * is_member for is_member in in_group]):
            optimizer.step()
        if window:
            local(parameter).copy_(local(window.to_sharded(plain)))
            if new_state := state.pop(plain):
                state[parameter] = {key: window.to_sharded(value) for key, value in new_state.items()}

    def _restore_gradients(self, *_: object) -> None:
        while self._hidden_gradients:
            parameter, gradient = self._hidden_gradients.popitem()
            parameter.grad = gradient
