"""Tensors that `fully_shard` spreads over the ranks, which torch.distributed.checkpoint saves and loads."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor

from hpcdl.torch.checkpoint.files import SHARDED, CheckpointError

if TYPE_CHECKING:
    from hpcdl.torch.checkpoint.index import Reader


def is_spread(tensor: Any) -> bool:
    """Return whether it is a DTensor, without importing that class."""
    return hasattr(tensor, "to_local")


def spread(value: Tensor, like: Any) -> Tensor:
    """Return a whole tensor, which all ranks have, in the shards of another."""
    whole = type(like).from_local(value.to(like.device), like.device_mesh, run_check=False)
    part: Tensor = whole.redistribute(placements=like.placements)
    return part


def with_torch(shards: dict[str, Tensor], path: Path, ranks: int, reader: Reader | None = None) -> None:
    """Save shards by torch.distributed.checkpoint, or load them from a reader: collective in torch's default group."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.api import CheckpointException

    meshes = {each.device_mesh.size() for each in shards.values() if hasattr(each, "device_mesh")}
    others = {*meshes, dist.get_world_size() if dist.is_initialized() else ranks} - {ranks}
    if others:
        raise CheckpointError(
            f"a sharded model is saved and loaded by all ranks of its mesh and of torch's default process group: these "
            f"are {ranks}, those {min(others)}"
        )
    try:
        if reader is None:
            dcp.save(shards, checkpoint_id=path / SHARDED)  # type: ignore[attr-defined]
        else:
            dcp.load(shards, storage_reader=reader)  # type: ignore[attr-defined]
    except CheckpointException as error:  # on all ranks; and it is no Exception
        rank, (reason, _) = next(iter(error.failures.items()))
        line = str(reason).partition("\n")[0]
        raise CheckpointError(f"{path / SHARDED}: {line} (on rank {rank} of {ranks})") from error
