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


def serve(ddp: Any, first: Hook, hook: Hook) -> None:
    """Have the hook reduce each bucket; in the first step `first`, as torch makes its buckets anew behind that."""
    names = {parameter: name for name, parameter in ddp.module.named_parameters()}
    given: list[tuple[Any, Bucket, torch.futures.Future[Tensor]]] = []
    chosen = first

    def take(theirs: Any) -> Any:
        """It comes in the midst of backward, in the order of the buckets; what it gives is awaited at the end."""
        nonlocal chosen
        if theirs.index() == 0:
            given.clear()  # also what a pass has left that raised
        flat, parameters, gradients = theirs.buffer(), theirs.parameters(), theirs.gradients()
        if flat.is_sparse:
            dist.all_reduce(flat, dist.ReduceOp.AVG, ddp.process_group)
            flat, parameters, gradients = torch.empty(0), [], []
        slots = [Slot(names[each], each, gradient) for each, gradient in zip(parameters, gradients, strict=True)]
        bucket = Bucket(theirs.index(), theirs.is_last(), flat, slots)
        future = torch.futures.Future[Tensor](devices=None if device_of(flat).is_host else [flat.device])
        given.append((theirs, bucket, future))
        chosen(bucket)
        if bucket.is_last:
            chosen = hook
            for each, ours, ready in given:
                if ddp.find_unused_parameters:
                    _show_what_came(ours)
                ready.set_result(each.buffer())
        return future

    # torch reads the annotations of what it calls, and takes none that are strings.
    ddp.register_comm_hook(None, lambda state, bucket: take(bucket))


def _show_what_came(bucket: Bucket) -> None:
    """torch leaves the gradient alone of what no rank has used, but what was kept of earlier steps comes only once."""
    for _, parameter, gradient in bucket.slots:
        if (parameter.grad is None or not parameter.grad.any()) and gradient.any():
            parameter.grad = gradient.as_strided(parameter.shape, parameter.stride())
