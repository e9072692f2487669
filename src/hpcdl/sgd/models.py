"""What the algorithms require of a model: of its wrappers, and of how it is sharded."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor, nn

from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.ddp.parallel import DistributedDataParallel
from hpcdl.torch.local_shards import first_other_part, mesh_ranks, parts_of, reshard

if TYPE_CHECKING:
    from mpi4py import MPI


def whole_tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers by name, sharded ones as DTensors."""
    reshard(model)
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}


def require_unwrapped(model: nn.Module) -> None:
    """Raise ValueError if the model's backward pass is a collective call."""
    for name, module in model.named_modules():
        if isinstance(module, DistributedDataParallel | nn.parallel.DistributedDataParallel):
            raise ValueError(
                f"{name or 'the model'} is a DistributedDataParallel, whose backward passes wait for all ranks, and "
                "here ranks have unequal numbers of them: pass the module that it wraps"
            )


def require_separate_meshes(wire: MPI.Intracomm, model: nn.Module) -> None:
    """Raise ValueError on all ranks if two of them run the model's passes together (a collective call)."""
    global_rank = dist.get_rank() if (mesh := mesh_ranks(model.parameters())) else None
    ranks = wire.allgather(global_rank)
    with raise_on_all_ranks(wire, ValueError):
        if len(mesh.intersection(ranks)) > 1:
            raise ValueError(
                f"the model's mesh {sorted(mesh)} has several ranks of the communicator, whose backward passes wait "
                "for each other, and here ranks have unequal numbers of them: give each a mesh of its own"
            )


def require_unsharded(model: nn.Module) -> None:
    """Raise ValueError if the model has a DTensor."""
    for name, tensor in whole_tensors_of(model).items():
        if is_dtensor(tensor):
            raise ValueError(
                f"{name} is a DTensor, whose ranks must take every step together, but a server lets each worker go "
                "on by itself: pass an unsharded model, or use LocalSGD or DiLoCo between the meshes"
            )


def shards_state(model: nn.Module) -> dict[str, Any]:
    """Return the entry of a state dict that says which shards it is of. An unsharded model has none."""
    return {"shards": parts} if (parts := parts_of(whole_tensors_of(model).items())) else {}


def check_shards(state: dict[str, Any], model: nn.Module) -> None:
    """Raise ValueError if the state is of other shards than this rank holds."""
    if difference := first_other_part(state.get("shards", {}), shards_state(model).get("shards", {})):
        name, saved, held = difference
        raise ValueError(
            f"the state is of {saved} of {name!r}, and this rank has {held}: with a sharded model, save and load "
            "each rank's own state, on the same mesh"
        )
