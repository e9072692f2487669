"""The step of an optimiser that may need all tensors at once: every rank runs all of it, on the mean gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from numbers import Real
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

import hpcdl
from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.private import as_plain_tensors
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.coordinator import Coordinator


def step(coordinator: Coordinator, closure: Callable[[], Any] | None, options: dict[str, Any]) -> Any:
    """Take a step (a collective call). Return the optimiser's result, with this rank's loss in place of the mean."""
    optimizer = coordinator.shards.optimizer
    parameters = coordinator.parameters
    losses: list[tuple[Any, Any]] = []

    def averaging_closure() -> Any:
        """Run the closure, and average its gradients and its loss, on which the optimiser may base decisions."""
        assert closure is not None
        with torch.enable_grad():
            loss = closure()
        with coordinator.collective_call("the closure of step()") as status:
            coordinator.gather_gradients(status)
            losses.append((loss, _mean_loss(loss, coordinator)))
        return losses[-1][1]

    arguments = []
    if closure is not None:
        arguments.append(averaging_closure if callable(closure) else closure)
    if callable(closure) and not wrapped.takes_closure(optimizer):
        averaging_closure()
        arguments.clear()
    with coordinator.begin_step() as status:
        coordinator.gather_gradients(status)
    with (
        coordinator.updating(ends_update=False),
        wrapped.restricted(optimizer, [group["params"] for group in optimizer.param_groups]),
        _sparse_where_needed(optimizer),
    ):
        result = wrapped.step(optimizer, *arguments, **options)
    with coordinator.collective_call("the end of step()") as status:
        parameters.find_external()  # the step may have assigned to .data
        for block in parameters.blocks:
            for entry in block.entries:
                block.store(entry)
            block.allgather()  # the optimiser may have drawn other random numbers on each rank
        parameters.mark_updated(status.used_entries)
        parameters.end_update()
    coordinator.end_step(has_new_state=False)
    return next((local for local, mean in losses if result is mean or result is None), result)


@contextmanager
def _sparse_where_needed(optimizer: Optimizer) -> Iterator[None]:
    """Temporarily make the mean gradients, which are stored densely, sparse if the optimiser takes no others."""
    with ExitStack() as undo:
        for parameter in parameters_of(optimizer):
            gradient = parameter.grad
            if gradient is not None and needs_sparse(optimizer, parameter) and not gradient.is_sparse:
                undo.callback(setattr, parameter, "grad", gradient)
                with as_plain_tensors():
                    parameter.grad = gradient.to_sparse(1)
        yield


def _mean_loss(loss: Any, coordinator: Coordinator) -> Any:
    """Return the mean over the ranks of a tensor or a number, and any other value unchanged."""
    if isinstance(loss, Tensor):
        return hpcdl.allreduce(loss.detach().clone(), coordinator.parameters.comm, op="mean")
    if isinstance(loss, Real):
        return float(_mean_loss(torch.tensor(loss, dtype=torch.float64, device="cpu"), coordinator))
    return loss
