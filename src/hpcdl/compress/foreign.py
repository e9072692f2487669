"""torch's own DistributedDataParallel, as Compression wants it."""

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
    """What its gradients may travel on. ValueError: its group is no MPI's."""
    from hpcdl.torch.backend.group import ProcessGroupHpcdl

    group: Any = ddp.process_group
    if not isinstance(group, ProcessGroupHpcdl):
        raise ValueError(
            f"the group of this DistributedDataParallel has the backend {dist.get_backend(group)}, and Compression "
            'needs MPI: make the group by init_process_group("hpcdl")'
        )
    return own_communicator(group.comm, "gradients")


def register_hooks(ddp: Any, first_step_hook: Hook, hook: Hook) -> None:
    """Have the hook reduce each bucket; in the first step `first`, as torch makes its buckets anew behind that."""
    names = {parameter: name for name, parameter in ddp.module.named_parameters()}
    pending: list[tuple[Any, Bucket, torch.futures.Future[Tensor]]] = []
    active_hook = first_step_hook

    def on_bucket(torch_bucket: Any) -> Any:
        """It comes in the midst of backward, in the order of the buckets; what it gives is awaited at the end."""
        nonlocal active_hook
        if torch_bucket.index() == 0:
            pending.clear()  # also what a pass has left that raised
        flat, parameters, gradients = torch_bucket.buffer(), torch_bucket.parameters(), torch_bucket.gradients()
        if flat.is_sparse:
            dist.all_reduce(flat, dist.ReduceOp.AVG, ddp.process_group)
            flat, parameters, gradients = torch.empty(0), [], []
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

    # torch reads the annotations of what it calls, and takes none that are strings.
    ddp.register_comm_hook(None, lambda state, bucket: on_bucket(bucket))


def _set_unused_gradients(bucket: Bucket) -> None:
    """torch leaves the gradient alone of what no rank has used, but what was kept of earlier steps comes only once."""
    for _, parameter, gradient in bucket.slots:
        if (parameter.grad is None or not parameter.grad.any()) and gradient.any():
            parameter.grad = gradient.as_strided(parameter.shape, parameter.stride())
