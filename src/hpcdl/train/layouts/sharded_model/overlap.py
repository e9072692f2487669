"""--shard model with overlap: the progress engine runs a block's reduce-scatter while backward continues."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.arrays.handoff import Handoff
from hpcdl.train.layouts.sharded_model.narrow import CustomCollective
from hpcdl.train.layouts.sharded_model.shards import local

ReduceScatter = Callable[[Tensor, Tensor, Any, Any], object]
"""Takes the output, the input, a process group and the operation."""


def plain_reduce_scatter(output: Tensor, gradients: Tensor, group: Any, op: Any) -> None:
    """Run the reduce-scatter that `fully_shard` uses by default."""
    (getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor)(output, gradients, op, group)


class PlainReduceScatter(CustomCollective):
    """Takes the place of another custom reduce-scatter, as `fully_shard` has no way back to its default."""

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Put this rank's shard of the sum or mean into the output (a collective call)."""
        plain_reduce_scatter(output_tensor, input_tensor, group, op)


class _PendingReduction(NamedTuple):
    output: Tensor
    """The memory of which `fully_shard` has made the block's gradients."""
    result: Tensor
    is_sum: bool
    accumulated: dict[Tensor, Tensor]
    """The block's gradients of earlier micro-batches, by parameter."""
    handoff: Handoff
    job: Future[object]


class Overlap:
    """Runs one reduce-scatter at a time, on a process group that nothing else uses.

    `fully_shard` uses the output at once: it may divide it, and then adds it to the gradients or, if there are none,
    makes views of it. So it is shown no gradients, and `wait` fills the output and does both with the same roundings.
    """

    def __init__(self, group: Any) -> None:
        from hpcdl.comm.background_jobs import Jobs  # starts MPI

        self.group = group
        self._running: _PendingReduction | None = None
        self._jobs = Jobs()

    def start(
        self, reduce: ReduceScatter, parameters: list[Tensor], output: Tensor, gradients: Tensor, op: Any
    ) -> None:
        """Wait for the block before, and start to reduce the gradients of these sharded parameters."""
        self.wait()
        accumulated = {parameter: parameter.grad for parameter in parameters if parameter.grad is not None}
        for parameter in accumulated:
            parameter.grad = None
        result = torch.empty_like(output)
        output.fill_(self.group.size())
        handoff = Handoff(result, gradients)
        job = self._jobs.submit(partial(handoff.run, reduce, result, gradients, self.group, op))
        self._running = _PendingReduction(output, result, op == dist.ReduceOp.SUM, accumulated, handoff, job)

    def wait(self) -> None:
        """Wait for the pending reduce-scatter, and add its result to the block's gradients."""
        if self._running is None:
            return
        (output, result, is_sum, accumulated, handoff, job), self._running = self._running, None
        self._jobs.wait(job)
        job.result()
        handoff.join()
        if is_sum:  # the world size that the output held has been divided, to a whole number
            result.div_(self.group.size() / round(output[0].item()))
        output.copy_(result)
        for parameter, gradient in accumulated.items():
            if parameter.grad is not None:
                local(gradient).add_(local(parameter.grad))
            parameter.grad = gradient


@dataclass(eq=False)
class OverlappedReduceScatter(CustomCollective):
    """For `set_custom_reduce_scatter` of the block with these parameters."""

    overlap: Overlap
    reduce: ReduceScatter
    parameters: list[Tensor]

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Start the reduce-scatter."""
        assert not async_op
        self.overlap.start(self.reduce, self.parameters, output_tensor, input_tensor, op)
