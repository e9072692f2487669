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
from hpcdl.train.layouts.sharded_model.gradients import RowGradients
from hpcdl.train.layouts.sharded_model.module import ShardedModel
from hpcdl.train.layouts.sharded_model.shards import local


def whole(value: Any) -> Any:
    """Return all of a sharded tensor (a collective call), and anything else as it is."""
    with torch.no_grad():
        return value.full_tensor().detach() if isinstance(value, DTensor) else value


class _Window:
    """The elements of a parameter that the optimiser gets: all, or this rank's between multiples of ALIGNMENT."""

    def __init__(self, parameter: DTensor, *, is_whole: bool) -> None:
        mesh, total = parameter.device_mesh, parameter.numel()
        start = min(total, -(-len(parameter) // mesh.size()) * parameter.shape[1:].numel() * mesh.get_local_rank())
        self._parameter, self._is_whole, self._rows = parameter, is_whole, local(parameter).shape
        stop = start + self._rows.numel()
        self._before = start if is_whole else start % ALIGNMENT
        self._after = min(-stop % ALIGNMENT, total - stop)

    def widened(self, value: Any) -> Any:
        """Return a plain tensor for a sharded one. It is a view if no padding is needed."""
        if self._is_whole or not isinstance(value, DTensor):
            return whole(value)
        flat = local(value).reshape(-1)
        return nn.functional.pad(flat, (self._before, self._after)) if self._before or self._after else flat

    def narrowed(self, value: Any) -> Any:
        """The inverse. A step count stays as it is."""
        if not isinstance(value, Tensor) or not value.ndim:
            return value
        rows = value.reshape(-1)[self._before : self._before + self._rows.numel()].view(self._rows)
        return sharded_like(self._parameter, rows if rows.numel() == value.numel() else rows.clone())


class ExactRowGradients(RowGradients):
    """Raises ValueError for an optimiser that is not known to update each tensor on its own."""

    def __init__(self, sharded: ShardedModel, optimizer: torch.optim.Optimizer) -> None:
        if not is_elementwise(optimizer) and class_of(optimizer) is not LARS:
            raise ValueError(
                f"--shard model with --same-result cannot use {type(optimizer).__name__}: if it sums over a sharded "
                "tensor, the result depends on the world size. Use LARS, an element-wise optimiser of torch such as "
                "SGD or AdamW, or --shard optimizer"
            )
        super().__init__(sharded)
        self.optimizer = optimizer
        self._hidden: dict[Tensor, Tensor | None] = {}

    def _norm(self) -> Tensor:
        """Take each norm of the whole gradient, which is gathered for that (a collective call)."""
        gradients = [each.grad for each in self.model.parameters() if each.grad is not None]
        return nn.utils.get_total_norm([nn.utils.get_total_norm(whole(each)) for each in gradients])

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Step inside the optimiser's own `step`, which a scaler and a scheduler must see (a collective call)."""
        with self.optimizer.register_step_pre_hook(self._step), self.optimizer.register_step_post_hook(self._restore):
            yield

    @torch.no_grad()
    def _step(self, *_: object) -> None:
        """Update one parameter at a time, which bounds the copies. Hide its gradient from the step that follows."""
        groups = self.optimizer.param_groups
        for group in groups:
            for each in group["params"]:
                if each.grad is not None:
                    self._step_one(each, [other is group for other in groups])
                    self._hidden[each], each.grad = each.grad, None

    def _step_one(self, parameter: Tensor, in_group: list[bool]) -> None:
        optimizer, state, plain, window = self.optimizer, self.optimizer.state, parameter, None
        if isinstance(parameter, DTensor):
            window = _Window(parameter, is_whole=not is_elementwise(optimizer))
            plain = window.widened(parameter)
            plain.grad = window.widened(parameter.grad)
            state[plain] = {key: window.widened(each) for key, each in state.get(parameter, {}).items()}
        with restricted(optimizer, [[plain] * is_its for is_its in in_group]):
            optimizer.step()
        if window:
            local(parameter).copy_(local(window.narrowed(plain)))
            if found := state.pop(plain):
                state[parameter] = {key: window.narrowed(each) for key, each in found.items()}

    def _restore(self, *_: object) -> None:
        while self._hidden:
            parameter, gradient = self._hidden.popitem()
            parameter.grad = gradient
