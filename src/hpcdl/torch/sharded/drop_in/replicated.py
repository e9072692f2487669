"""The step of an optimiser that needs all tensors at once: every rank runs all of it, on the mean gradients."""

from __future__ import annotations

from collections.abc import Callable
from numbers import Real
from typing import Any

import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.coordinator import Coordinator


def step(ranks: Coordinator, closure: Callable[[], Any] | None, options: dict[str, Any]) -> Any:
    """Take a step (a collective call). Return what the optimiser does, with this rank's loss in place of the mean."""
    optimizer = ranks.shards.optimizer
    parameters = ranks.parameters
    losses: list[tuple[Any, Any]] = []

    def averaged() -> Any:
        """The optimiser may call it often, and decide by its loss."""
        assert closure is not None
        with torch.enable_grad():
            loss = closure()
        with ranks.call("the closure of step()") as met:
            ranks.gather(met)
            losses.append((loss, _mean(loss, ranks)))
        return losses[-1][1]

    arguments = []
    if closure is not None:
        arguments.append(averaged if callable(closure) else closure)
    if callable(closure) and not wrapped.takes_closure(optimizer):
        averaged()
        arguments.clear()
    with ranks.begin_step() as met:
        ranks.gather(met)
    with (
        ranks.updating(publishes=False),
        wrapped.restricted(optimizer, [group["params"] for group in optimizer.param_groups]),
    ):
        result = wrapped.step(optimizer, *arguments, **options)
    with ranks.call("the end of step()") as met:
        parameters.find_held()  # the step may have assigned to .data
        for block in parameters.blocks:
            for entry in block.entries:
                block.store(entry)
            block.publish()  # the optimiser may have drawn other random numbers on each rank
        parameters.mark_updated(met.used)
        parameters.end_update()
    ranks.end_step(has_new_state=False)
    return next((own for own, mean in losses if result is mean or result is None), result)


def _mean(loss: Any, ranks: Coordinator) -> Any:
    if isinstance(loss, Tensor):
        return hpcdl.allreduce(loss.detach().clone(), ranks.parameters.comm, op="mean")
    if isinstance(loss, Real):
        return float(_mean(torch.tensor(loss, dtype=torch.float64, device="cpu"), ranks))
    return loss
