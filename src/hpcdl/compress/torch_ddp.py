"""Connects `Compression` to torch's own DistributedDataParallel."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.arrays.device import device_of
from hpcdl.comm.communicators import own_communicator
from hpcdl.torch.ddp.buckets import Bucket, Slot
from hpcdl.torch.ddp.hooks import Hook

if TYPE_CHECKING:
    from mpi4py import MPI


def communicator(ddp: Any) -> MPI.Intracomm:
    """Return a private communicator for the wrapper's gradients. Raise ValueError unless its backend is hpcdl."""
    from hpcdl.torch.backend.group import ProcessGroupHpcdl

    group: Any = ddp.process_group
    if not isinstance(group, ProcessGroupHpcdl):
        raise ValueError(
            f"the group of this DistributedDataParallel has the backend {dist.get_backend(group)}, and Compression "
            'needs MPI: make the group by init_process_group("hpcdl")'
        )
    return own_communicator(group.comm, "gradients")


def register_hooks(ddp: Any, first_step_hook: Hook, hook: Hook) -> None:
    """Have `hook` reduce each bucket, but `first_step_hook` in the first step, after which torch rebuilds them."""
    names = {parameter: name for name, parameter in ddp.module.named_parameters()}
    pending: list[tuple[Any, Bucket, torch.futures.Future[Tensor]]] = []
    active_hook = first_step_hook

    def on_bucket(torch_bucket: Any) -> Any:
        """Pass one of torch's buckets to the active hook. All futures complete with the last bucket of the pass."""
        nonlocal active_hook
        if torch_bucket.index() == 0:
            pending.clear()  # a backward pass that raised may have left some
        flat = torch_bucket.buffer()
        parameters = torch_bucket.parameters()
        gradients = torch_bucket.gradients()
        if flat.is_sparse:
            dist.all_reduce(flat, dist.ReduceOp.AVG, ddp.process_group)
            flat = torch.empty(0)
            parameters = []
            gradients = []
        slots = [
            Slot(names[parameter], parameter, gradient)
            for parameter, gradient in zip(parameters, gradients, strict=True)
        ]
        bucket = Bucket(torch_bucket.index(), torch_bucket.is_last(), flat, slots)
        future = torch.futures.Future[Tensor](devices=None if device_of(flat).is_host else [flat.device])
        pending.append((torch_bucket, bucket, future))
        active_hook(bucket)
        if bucket.is_last:
            active_hook = hook
            for pending_torch_bucket, pending_bucket, pending_future in pending:
                if ddp.find_unused_parameters:
                    _set_unused_gradients(pending_bucket)
                pending_future.set_result(pending_torch_bucket.buffer())
        return future

    # torch inspects the hook's annotations and rejects strings, so give it a lambda.
    ddp.register_comm_hook(None, lambda state, bucket: on_bucket(bucket))


def _set_unused_gradients(bucket: Bucket) -> None:
    """Set `.grad` of unused parameters whose sum is not zero. torch skips them, which would lose a sent residual."""
    for _, parameter, gradient in bucket.slots:
        if (parameter.grad is None or not parameter.grad.any()) and gradient.any():
            parameter.grad = gradient.as_strided(parameter.shape, parameter.stride())
