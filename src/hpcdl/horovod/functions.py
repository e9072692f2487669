"""Horovod's collectives of objects, parameters and optimiser state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.horovod.ops import with_gradients
from hpcdl.horovod.sets import WORLD, ProcessSet
from hpcdl.torch import objects


def _pickling(process_set: ProcessSet) -> Any:
    """The set's communicator, for objects of more than 2 GiB too."""
    from mpi4py.util import pkl5  # starts MPI

    return pkl5.Intracomm(process_set.comm)


def broadcast_object(obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = WORLD) -> Any:
    """Return the root's object on every rank."""
    from mpi4py import MPI

    root = process_set.ranks.index(root_rank)
    # Pickle on the caller's thread, whose streams fill the tensors inside the object.
    data = MPI.pickle.dumps(obj) if process_set.rank() == root else None
    handle = process_set.submit("broadcast_object", name, lambda _: _pickling(process_set).bcast(data, root), root_rank)
    return MPI.pickle.loads(handle())


def allgather_object(obj: Any, name: str | None = None) -> Any:
    """Return a list of all ranks' objects."""
    from mpi4py import MPI

    data = MPI.pickle.dumps(obj)  # on the caller's thread, as above
    handle = WORLD.submit("allgather_object", name, lambda _: _pickling(WORLD).allgather(data))
    return [*map(MPI.pickle.loads, handle())]


def broadcast_parameters(params: Any, root_rank: int) -> None:
    """Give all ranks the root's state_dict() or named_parameters(), in place."""
    given = params if isinstance(params, nn.Module | Mapping | Tensor) else [*params]
    tensors = [*given.parameters(), *given.buffers()] if isinstance(given, nn.Module) else given

    def run(_: Any) -> None:
        with torch.inference_mode():  # in which tensors of both kinds may be written to
            objects.broadcast_parameters(given, WORLD.comm, root=root_rank)

    WORLD.submit("parameters", None, run, tensors=tensors)()


def broadcast_optimizer_state(optimizer: Any, root_rank: int, model: Any = None) -> None:
    """Give all ranks the root's optimiser state and hyperparameters, in place."""

    def run(_: Any) -> Any:
        objects.broadcast_optimizer_state(optimizer, WORLD.comm, root=root_rank)
        return optimizer.state

    WORLD.submit("state", None, run, tensors=[with_gradients(optimizer), optimizer.state])()
