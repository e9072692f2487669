"""DTensors as the plain tensors that this rank holds of them, and the ranks that hold the same ones."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from hpcdl.arrays.torch import is_dtensor
from hpcdl.errors import MismatchError
from hpcdl.torch.private import local_tensor

if TYPE_CHECKING:
    from mpi4py import MPI

_parameters: Any = WeakIdKeyDictionary()


def local(tensor: Tensor) -> Tensor:
    """Return a plain tensor itself, and of a DTensor this rank's shard, in the same memory.

    The shard of a parameter is a parameter, and the same object each time.
    """
    if not is_dtensor(tensor):
        return tensor
    shard = local_tensor(tensor).detach()
    if not isinstance(tensor, nn.Parameter):
        return shard
    if tensor not in _parameters:
        with torch.inference_mode(False):
            _parameters[tensor] = nn.Parameter(shard, requires_grad=False)
    parameter: Tensor = _parameters[tensor]
    parameter.data = shard  # fully_shard moves it at the first forward pass
    return parameter.requires_grad_(tensor.requires_grad)


def reshard(model: nn.Module) -> None:
    """Free the gathered copies that `fully_shard` leaves in place of the parameters after a forward pass.

    The next pass would use those, and not what was written to the shards.
    """
    if kind := getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None):
        for module in model.modules():
            if isinstance(module, kind):
                cast("Any", module).reshard()


def layout_of(tensor: Any) -> str:
    """Return in words how a DTensor is divided; nothing for a tensor that every rank has whole."""
    if not _divided(tensor):
        return ""
    return f"{', '.join(map(repr, tensor.placements))} over a mesh of {tuple(tensor.device_mesh.shape)}"


def part_of(tensor: Any) -> str:
    """Return in words which shard of a DTensor this rank holds; nothing if it holds all."""
    if not (divided := _divided(tensor)):
        return ""
    place = tensor.device_mesh.get_coordinate()
    return f"shard {place and [place[each] for each in divided]} of {layout_of(tensor)}"


def parts_of(named_tensors: Iterable[tuple[str, Tensor]]) -> dict[str, str]:
    """Return `part_of` each divided tensor, by name."""
    return {name: part for name, each in named_tensors if (part := part_of(each))}


def require_plain(named_tensors: Iterable[tuple[str, Tensor]]) -> None:
    """Raise TypeError if a parameter whose gradient is to be reduced by a wrapper is a DTensor."""
    for name, each in named_tensors:
        if is_dtensor(each):
            raise TypeError(
                f"{name} is a DTensor, whose gradient this wrapper cannot reduce: give fully_shard a mesh with a "
                "dimension of replicas, or call hpcdl.torch.grouped_allreduce on the gradients after backward"
            )


def require_same_parts(wire: MPI.Intracomm, named_tensors: Iterable[tuple[str, Tensor]]) -> None:
    """Raise MismatchError on all ranks unless they hold the same shards (a collective call)."""
    parts_by_rank = wire.allgather(parts_of(named_tensors))
    for rank, peer_parts in enumerate(parts_by_rank):
        if difference := first_other_part(parts_by_rank[0], peer_parts):
            name, first, other = difference
            raise MismatchError(
                f"rank 0 has {first} of {name!r}, and rank {rank} has {other}: pass a communicator of ranks that hold "
                "the same shards, such as comm.Split(mesh.get_local_rank())"
            )


def first_other_part(first: dict[str, str], second: dict[str, str]) -> tuple[str, str, str] | None:
    """Return the first name for which two results of `parts_of` differ, with the part in each."""
    name = next((name for name in first | second if first.get(name) != second.get(name)), None)
    return None if name is None else (name, first.get(name, "all"), second.get(name, "all"))


@contextmanager
def same_parts(
    wire: MPI.Intracomm, named_tensors: list[tuple[str, Tensor]], root: int
) -> Iterator[tuple[MPI.Intracomm, int]]:
    """Yield the ranks that hold this rank's shards, and the one of them in the root's replica (a collective call)."""
    divided = [each for _, each in named_tensors if _divided(each)]
    parts, replicas = zip(*wire.allgather((parts_of(named_tensors), [*map(_replica, divided)])), strict=True)
    members = [rank for rank, each in enumerate(parts) if each == parts[wire.rank]]
    source = max(members, key=lambda rank: sum(a == b for a, b in zip(replicas[rank], replicas[root], strict=True)))
    comm = cast("MPI.Intracomm", wire.Split(members[0], wire.rank))
    try:
        yield comm, members.index(root if root in members else source)
    finally:
        comm.Free()


def mesh_ranks(tensors: Iterable[Tensor]) -> set[int]:
    """Return the ranks of torch's default process group that compute with these tensors together."""
    return {rank for mesh in _meshes(tensors) for rank in mesh.mesh.flatten().tolist()}


def holds_on_all_shards(condition: bool, tensors: Iterable[Tensor]) -> bool:
    """Return whether the condition holds on all ranks of these tensors' meshes, which all call it."""
    for mesh in _meshes(tensors):
        flag = torch.tensor(int(condition), device=mesh.device_type)
        for group in mesh.get_all_groups():
            dist.all_reduce(flag, dist.ReduceOp.MIN, group)
        condition = bool(flag)
    return condition


class Detached(NamedTuple):
    """A DTensor without its mesh, for a rank of another mesh."""

    shard: Any
    placements: tuple[Any, ...]
    shape: torch.Size
    stride: tuple[int, ...]

    @classmethod
    def from_dtensor(cls, tensor: Any) -> Detached:
        return cls(local_tensor(tensor).detach(), tensor.placements, tensor.shape, tensor.stride())

    def beside(self, like: Any) -> Tensor:
        """Return the DTensor on the mesh of another."""
        options = {"run_check": False, "shape": self.shape, "stride": self.stride}
        tensor: Tensor = type(like).from_local(self.shard, like.device_mesh, self.placements, **options)
        return tensor


def _meshes(tensors: Iterable[Any]) -> list[Any]:
    return [*dict.fromkeys(each.device_mesh for each in tensors if is_dtensor(each))]


def _divided(tensor: Any) -> list[int]:
    """Return the dimensions of its mesh along which the ranks hold different values."""
    placements = tensor.placements if is_dtensor(tensor) else ()
    return [at for at, each in enumerate(placements) if not each.is_replicate() and tensor.device_mesh.size(at) > 1]


def _replica(tensor: Any) -> int | None:
    """Return the first of the ranks that, with this one, hold one whole copy of the tensor."""
    place = tensor.device_mesh.get_coordinate()
    divided = _divided(tensor)
    if place is None:
        return None
    return int(tensor.device_mesh.mesh[tuple(0 if axis in divided else each for axis, each in enumerate(place))])
