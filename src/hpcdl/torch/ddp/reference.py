"""Data-parallel training by gradient hooks, in a few public calls. It is for reading and for copying.

    wait = average_gradients(model, algorithm="ring")  # on the host or on a GPU
    for inputs, targets in batches:  # each rank has its own
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()  # starts the all-reduces
        wait()
        optimizer.step()

It requires what `DistributedDataParallel` does not:

- In each backward pass, every rank reaches the same parameters, in the same order, and each of them once.
- `wait()` follows each backward pass, before anything reads or writes a gradient.
- The gradients are dense, and the set of trainable parameters stays as it is.

Buffers, such as running statistics, stay each rank's own. docs/architecture.md lists what the wrapper adds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from torch import Tensor, nn

import hpcdl

if TYPE_CHECKING:
    from mpi4py import MPI


def average_gradients(model: nn.Module, comm: MPI.Comm | None = None, *, algorithm: str = "auto") -> Callable[[], None]:
    """Give all ranks rank 0's parameters, and have backward average each gradient as soon as autograd has it.

    Return the function that waits for those averages. `algorithm` is one of `hpcdl.algorithms()`. Call it on all ranks.
    """
    in_flight = []

    def start(parameter: Tensor) -> None:
        # In place, and non-blocking: the gradient travels while autograd computes those of the earlier layers.
        in_flight.append(hpcdl.iallreduce(parameter.grad, comm, op="mean", algorithm=algorithm))

    def wait() -> None:
        hpcdl.waitall(in_flight)
        in_flight.clear()

    for parameter in model.parameters():
        hpcdl.broadcast(parameter.detach(), comm)
        if parameter.requires_grad:
            parameter.register_post_accumulate_grad_hook(start)  # type: ignore[no-untyped-call]
    return wait
