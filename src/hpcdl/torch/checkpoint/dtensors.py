"""The DTensors of `fully_shard`, which torch.distributed.checkpoint saves and loads."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor

from hpcdl.torch.checkpoint.files import DTENSOR_FOLDER, CheckpointError

if TYPE_CHECKING:
    from hpcdl.torch.checkpoint.index import Reader


def distributed_like(value: Tensor, like: Any) -> Tensor:
    """Return a full tensor, which all ranks have, as a DTensor with the mesh and placements of `like`."""
    replicated = type(like).from_local(value.to(like.device), like.device_mesh, run_check=False)
    distributed: Tensor = replicated.redistribute(placements=like.placements)
    return distributed


def save_or_load_dtensors(dtensors: dict[str, Tensor], path: Path, ranks: int, reader: Reader | None = None) -> None:
    """Save the DTensors, or load them if there is a `reader`. This is collective in torch's default group."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.api import CheckpointException

    mesh_sizes = {tensor.device_mesh.size() for tensor in dtensors.values() if hasattr(tensor, "device_mesh")}
    other_sizes = {*mesh_sizes, dist.get_world_size() if dist.is_initialized() else ranks} - {ranks}
    if other_sizes:
        raise CheckpointError(
            f"a sharded model is saved and loaded by all ranks of its mesh and of torch's default process group: these "
            f"are {ranks}, those {min(other_sizes)}"
        )
    try:
        if reader is None:
            dcp.save(dtensors, checkpoint_id=path / DTENSOR_FOLDER)  # type: ignore[attr-defined]
        else:
            dcp.load(dtensors, storage_reader=reader)  # type: ignore[attr-defined]
    except CheckpointException as error:  # raised on all ranks, and not a subclass of Exception
        rank, (reason, _) = next(iter(error.failures.items()))
        line = str(reason).partition("\n")[0]
        raise CheckpointError(f"{path / DTENSOR_FOLDER}: {line} (on rank {rank} of {ranks})") from error
