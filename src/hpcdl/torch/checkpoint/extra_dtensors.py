"""DTensors outside the model and its optimizer's state, as in `extra`: saved whole, and sharded again on loading.

Each leaves a reference to an entry of the table `dtensors` in model.pt. Its elements go to the shard files.
"""

from __future__ import annotations

import zlib
from collections import Counter
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.kinds import core
from hpcdl.torch.checkpoint.lazy import Shard, allocated, mapped, read_into

if TYPE_CHECKING:
    from mpi4py import MPI

TABLE, REFERENCE = "dtensors", "hpcdl.dtensor"


class DTensorTable:
    """Collects the DTensors of a checkpoint. It implements the saving half of `Sharded`."""

    def __init__(self) -> None:
        self.tensors: dict[str, Any] = {}
        self._entries: dict[str, Any] = {}
        self._counts = Counter[str]()

    def reference(self, name: str, tensor: Any) -> dict[str, str]:
        """Add a DTensor, and return the reference that replaces it. Exactly the ranks of its mesh get the same key."""
        self._counts[name] += 1  # {"a.b": x} and {"a": {"b": y}} have one name
        mesh_hash = zlib.crc32(repr(_ranks_of(tensor)).encode())
        key = f"{name} ({self._counts[name]}, mesh {mesh_hash:08x})"
        self.tensors[key] = tensor.detach()
        return {REFERENCE: key}

    def prepare(self, model: nn.Module, wire: MPI.Intracomm) -> bool:
        """Build the table of this rank's shards (a collective call). Return whether any rank has a DTensor."""
        keys_by_rank = dict(wire.allgather((dist.get_rank() if self.tensors else None, set(self.tensors))))
        if not any(keys_by_rank.values()):
            return False
        with raise_on_all_ranks(wire, CheckpointError):
            for key, tensor in self.tensors.items():
                if missing := [rank for rank in _ranks_of(tensor) if key not in keys_by_rank.get(rank, ())]:
                    raise CheckpointError(
                        f"{key.rpartition(' (')[0]} is a DTensor, and rank {missing[0]} of its mesh does not save it: "
                        "pass it on all of them, or pass its to_local()"
                    )
            model_dtensors = _dtensors_of(model)
        with raise_on_all_ranks(wire, CheckpointError):
            for key, tensor in sorted(self.tensors.items()):  # in one order, as some need a collective call
                self._entries[key] = {"values": _local_shard(tensor), **_describe_layout(tensor, model_dtensors)}
        return True

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return the table."""
        return self._entries


def _ranks_of(tensor: Any) -> list[int]:
    ranks: list[int] = tensor.device_mesh.mesh.flatten().tolist()
    return ranks


def _dtensors_of(model: nn.Module) -> dict[str, Any]:
    return {core(name): tensor for name, tensor in model.state_dict().items() if is_dtensor(tensor)}


def _first_element(tensor: Any) -> int | None:
    """Return the offset of this rank's elements in the full tensor; None unless they are consecutive rows."""
    from torch.distributed.tensor import Shard as ByDimension

    split = [(axis, placement) for axis, placement in enumerate(tensor.placements) if not placement.is_replicate()]
    if not split:
        return 0
    axis, placement = split[0]
    if len(split) > 1 or type(placement) is not ByDimension or placement.dim:
        return None
    mesh = tensor.device_mesh
    rows = tensor.shape[0]
    rows_per_rank = -(-rows // mesh.size(axis))
    first_row = min(rows, rows_per_rank * mesh.get_local_rank(axis))
    return int(first_row * tensor.shape[1:].numel())


def _local_shard(tensor: Any) -> Shard:
    """Return this rank's elements as a `Shard`. If they are not consecutive, gather the tensor and split it evenly."""
    if (start := _first_element(tensor)) is not None:
        return Shard(tensor.to_local(), start, tensor.shape)
    ranks = _ranks_of(tensor)
    full = tensor.full_tensor().reshape(-1)
    position = ranks.index(dist.get_rank())
    start = len(full) * position // len(ranks)
    stop = len(full) * (position + 1) // len(ranks)
    return Shard(full[start:stop].clone(), start, tensor.shape)


def _describe_layout(tensor: Any, model_dtensors: dict[str, Any]) -> dict[str, Any]:
    """Describe a DTensor's mesh and placements, if possible by naming a tensor of the model that has the same.

    The model's tensors have the right mesh also when it is loaded on another number of ranks.
    """
    mesh = tensor.device_mesh
    placements = tensor.placements
    on_mesh = {name: dtensor for name, dtensor in model_dtensors.items() if dtensor.device_mesh == mesh}
    layout = tensor.shape, placements
    same_layout = next((name for name, dtensor in on_mesh.items() if (dtensor.shape, dtensor.placements) == layout), "")
    spans_all = mesh.size() == dist.get_world_size()
    return {
        "dimensions": [getattr(placement, "dim", None) for placement in placements],
        "mesh_of": same_layout or next(iter(on_mesh), None),
        "same_placements": bool(same_layout),
        "mesh": (mesh.device_type, tuple(mesh.shape), mesh.mesh_dim_names) if spans_all else None,
    }


# ---- loading -------------------------------------------------------------------------------------------------------


def resolve_references(states: dict[str, Any], table: dict[str, Any], model: nn.Module, ranks: int) -> dict[str, Any]:
    """Return the states with a tensor for each reference to the table, which `fill` then reads. All ranks call it."""
    model_dtensors = _dtensors_of(model)
    layouts = dict.fromkeys(entry["mesh"] for entry in table.values() if entry["mesh"] and not entry["mesh_of"])
    meshes = {layout: _new_mesh(ranks, *layout) for layout in layouts}

    def resolved(value: Any) -> Any:
        if type(value) is not dict:
            return value
        entry = table[value[REFERENCE]]
        if entry["mesh_of"] is None:
            return _destination(entry, meshes.get(entry["mesh"]), None)
        like = model_dtensors.get(entry["mesh_of"])
        if like is None:
            return allocated(entry["values"])
        return _destination(entry, like.device_mesh, like.placements if entry["same_placements"] else None)

    return {name: mapped(state, resolved, REFERENCE) for name, state in states.items()}


def _new_mesh(ranks: int, device: str, shape: tuple[int, ...], names: tuple[str, ...] | None) -> Any:
    """Return a mesh of all ranks with a saved shape (any length, if it is 1-D), or None if that does not fit."""
    from torch.distributed.device_mesh import init_device_mesh

    shape = (ranks,) if len(shape) == 1 else shape
    if not dist.is_initialized() or {dist.get_world_size(), torch.Size(shape).numel()} != {ranks}:
        return None
    return init_device_mesh(device if torch.cuda.is_available() else "cpu", shape, mesh_dim_names=names)


def _destination(entry: dict[str, Any], mesh: Any, placements: Any) -> Any:
    """Return an empty DTensor that `fill` reads the entry into; a full CPU tensor if no mesh fits."""
    from torch.distributed import tensor as dtensor

    saved = entry["values"]
    dimensions = entry["dimensions"]
    if mesh is None or (placements is None and mesh.ndim != len(dimensions)):
        return allocated(saved)
    placements = placements or [
        dtensor.Replicate() if dimension is None else dtensor.Shard(dimension) for dimension in dimensions
    ]
    tensor = dtensor.empty(saved.shape, dtype=saved.dtype, device_mesh=mesh, placements=placements)
    start = _first_element(tensor)
    local: Tensor = tensor.to_local()
    if start is None:
        read_into(saved, tensor)
    elif local.numel():
        read_into(saved, local, start)
    return tensor
