"""Writing a checkpoint."""

from __future__ import annotations

import io
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST
from hpcdl.comm.errors import alike, together
from hpcdl.logs import warn
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.dtensors import is_spread, with_torch
from hpcdl.torch.checkpoint.extra_dtensors import TABLE, DTensorTable
from hpcdl.torch.checkpoint.files import GATHERED, NEWEST_VERSION, SHARDED, SHARED, CheckpointError, rank_file
from hpcdl.torch.checkpoint.folder import begin, create, folder_of, is_checkpoint, numbered, numbers_in, writing
from hpcdl.torch.checkpoint.integrity import is_intact
from hpcdl.torch.checkpoint.kinds import kinds
from hpcdl.torch.checkpoint.retention import note_named, prune
from hpcdl.torch.checkpoint.shards import ShardWriter, is_sharded
from hpcdl.torch.checkpoint.states import difference, digest, plain
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.random_states import random_states
from hpcdl.torch.versions import VERSION

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.checkpoint.states import Stateful

GATHERED_BYTES = 32 << 10
"""A rank's state of at most this size needs no file of its own. The random states take 14 KiB."""


def save_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: Stateful | None = None,
    scheduler: Stateful | None = None,
    scaler: Stateful | None = None,
    step: int = 0,
    sampler: Any = None,
    extra: Any = None,
    comm: MPI.Comm | None = None,
    keep: int = 2,
) -> Path:
    """Write a new checkpoint of all ranks, and remove all but the newest `keep` intact ones; a collective call.

    If `folder` is itself a checkpoint, the new one is written beside it, and it and the later ones are never removed.
    Nor are they after `load_checkpoint` has gone back to an earlier one. Unfinished checkpoints are removed first.

    The replicated state of the model, the optimizer, the scheduler and the scaler is written once. Where ranks differ,
    as between two averages of `LocalSGD` or in a pipeline, each rank's own is kept, and only as many ranks can resume
    from it; a warning says so, and names the first difference. Buffers, such as running statistics, may differ without
    that. A model under `fully_shard` resumes on any number of ranks; they must all see the folder.

    A model or an optimizer with the methods of `Sharded` is saved by shard, and resumes on any number of ranks.

    The random states of torch (also on the model's GPUs and the current one), NumPy and `random` are each rank's own,
    and so are `sampler` and `extra`: tensors, numbers, strings, and lists, tuples, sets and dicts of them. Their
    tensors and arrays come back as CPU tensors, paths as strings, NumPy's numbers as Python's. A DTensor, which all
    ranks of its mesh must pass, is saved whole and comes back sharded, on any number of ranks. If a rank fails, all
    raise the same `CheckpointError`, and the newest `keep` earlier checkpoints are as they were.
    """
    from hpcdl.comm.channel import channel  # starts MPI

    wire, folder = channel(comm).wire, Path(folder)
    first = wire.rank == 0
    with together(wire, CheckpointError):
        step, keep = _whole("step", step, 0), _whole("keep", keep, 1)
    alike(wire, "step and keep", (step, keep), CheckpointError)

    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    given = {name: part for name, part in given.items() if part is not None}
    table = DTensorTable()
    with together(wire, CheckpointError):
        mine = {name: plain(value, name, table.reference) for name, value in (("sampler", sampler), ("extra", extra))}
        parts, compared, spread = _states(given, first, table)
    apart = _apart(wire, compared | mine) if wire.size > 1 else []
    if own := [name for name in given if name in apart]:
        found = difference(compared[own[0]], comm)
        if first:
            warn(
                f"each rank's own {' and '.join(own)} will be saved, as {found}, and only {wire.size} ranks can "
                "resume from it. If all should have the same: broadcast_parameters, broadcast_optimizer_state"
            )

    sharded: dict[str, Any] = {name: part for name, part in given.items() if is_sharded(part)}
    if table.prepare(model, wire):
        sharded[TABLE] = table
    shards = ShardWriter(wire, sharded)
    own_state = {name: part for name, part in (compared | parts).items() if name in apart and not first}
    own_state |= {name: value for name, value in mine.items() if name in apart or first}
    with together(wire, CheckpointError):
        own_state["random"] = random_states(model)

    folder = _folder(wire, folder)
    with together(wire, CheckpointError):
        visible = numbers_in(folder)
    number = 1 + max(wire.allgather(max(visible, default=0)))
    prune(wire, folder, keep, visible)
    with ExitStack() as locks:
        with together(wire, CheckpointError):
            if first:
                number = begin(folder, number)
                locks.enter_context(writing(numbered(folder, number)))
        number = wire.bcast(number)
        version = NEWEST_VERSION if TABLE in sharded else VERSION
        manifest = {"format": files.FORMAT, "version": version, "step": step, "ranks": wire.size, "apart": apart}
        path = numbered(folder, number)
        with _removed_on_error(wire, path, needs_one_disk=bool(spread)):
            written = _write_states(wire, path, parts, own_state, shards)
            if spread:
                written |= _write_spread(wire, path, spread)
            _complete(wire, path, manifest, written)
            # The next save reads it back, but by then it would be the only one.
            if keep == 1 and not is_intact(wire, path):
                raise CheckpointError(f"{wire.bcast(path)} does not read back as it was written: check the disk")
    prune(wire, folder, keep, visible, new=number)
    return path


def _folder(wire: MPI.Intracomm, path: Path) -> Path:
    """Return the folder to write into: the path, or the folder of the checkpoint that it names."""
    with together(wire, CheckpointError):
        if is_named := wire.rank == 0 and is_checkpoint(path):
            note_named(path, saves=True)
    return folder_of(path) if wire.bcast(is_named) else path


@contextmanager
def _removed_on_error(wire: MPI.Intracomm, path: Path, *, needs_one_disk: bool) -> Iterator[None]:
    """Create the checkpoint's directory on the disks that lack rank 0's, and remove them all if writing fails."""
    deletes = first = wire.rank == 0  # one rank on each disk: the one that created the directory there
    try:
        with together(wire, CheckpointError):
            if not first and not path.exists():
                if needs_one_disk:
                    raise CheckpointError(f"{path} is not seen by all ranks, as a sharded model needs it")
                deletes = create(path)
        yield
    except CheckpointError:
        if deletes:
            shutil.rmtree(path, ignore_errors=True)
        wire.Barrier()
        raise


def _complete(wire: MPI.Intracomm, path: Path, manifest: dict[str, Any], written: dict[str, Any]) -> None:
    """Write the manifest, with the entries of all ranks."""
    entries = {name: entry for each in wire.gather(written) or () for name, entry in each.items()}
    with together(wire, CheckpointError):
        if wire.rank == 0:
            files.write_manifest(path, {**manifest, "files": entries})


def _write_states(
    wire: MPI.Intracomm, path: Path, parts: dict[str, Any], own: dict[str, Any], shards: ShardWriter
) -> dict[str, Any]:
    """Write the common state and each rank's own. Return the manifest's entries for the files of this rank."""
    first = wire.rank == 0
    with together(wire, CheckpointError):
        written = shards.write_own(path)
        packed = None if first else _packed(own)
        if packed is None:
            written[rank_file(wire.rank)] = files.write_tensors(path / rank_file(wire.rank), own)
        if written and not first:
            files.sync(path)
    gathered = {rank: each for rank, each in enumerate(wire.gather(packed) or ()) if each}
    with together(wire, CheckpointError):
        if gathered:
            arrays = {rank: torch.frombuffer(each, dtype=torch.uint8) for rank, each in gathered.items()}
            written[GATHERED] = files.write_tensors(path / GATHERED, arrays)
        if first:
            written[SHARED] = files.write_tensors(path / SHARED, parts | shards.states)
    return written | shards.collect_model(path)


class _SmallFile(io.BytesIO):
    """A file in memory that stops growing once it is too large to be gathered."""

    def write(self, data: Any) -> int:
        super().write(memoryview(data)[: max(0, GATHERED_BYTES + 1 - self.tell())])
        return len(data)


def _packed(state: dict[str, Any]) -> bytearray | None:
    """Return a small state as `torch.save` writes it, and None for a large one."""
    if {"model", "optimizer"} & state.keys():
        return None
    torch.save(state, file := _SmallFile())
    if file.tell() > GATHERED_BYTES:
        return None
    file.seek(0)
    torch.load(file, map_location=HOST.name, weights_only=True)  # what cannot be loaded is no checkpoint
    return bytearray(file.getbuffer())


def _write_spread(wire: MPI.Intracomm, path: Path, spread: dict[str, Tensor]) -> dict[str, Any]:
    """Write the tensors of `fully_shard`. Return the manifest's entries for this rank's share of their files."""
    with together(wire, CheckpointError):
        with_torch(spread, path, wire.size)
        names = sorted(os.listdir(path / SHARDED)) if wire.rank == 0 else []
    names = wire.bcast(names)
    with together(wire, CheckpointError):
        if wire.rank == 0:
            files.sync(path / SHARDED)
        return {f"{SHARDED}/{name}": files.entry_of(path / SHARDED / name) for name in names[wire.rank :: wire.size]}


def _whole(name: str, value: Any, least: int) -> int:
    if not isinstance(value, Integral) or value < least:
        raise CheckpointError(f"{name} must be an integer of at least {least}, got {value!r}")
    return int(value)


def _states(
    given: dict[str, Any], first: bool, table: DTensorTable
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Tensor]]:
    """Return the states of the unsharded parts, what of them the ranks compare, and the DTensors for torch to save."""
    # ZeroRedundancyOptimizer has its whole state on one rank, where it was consolidated.
    alone = {name for name, part in given.items() if hasattr(part, "consolidate_state_dict")}
    spread: dict[str, Tensor] = {}
    states = {
        name: _state(name, part, spread, table)
        for name, part in given.items()
        if not is_sharded(part) and (first or name not in alone)
    }
    states["kinds"] = kinds(given)
    compared = {name: state for name, state in states.items() if name not in alone}
    if "model" in states:
        model, held = states["model"], given["model"].state_dict(keep_vars=True)
        parameters = {name for name, each in held.items() if isinstance(each, nn.Parameter)}
        compared["model"] = {name: each for name, each in model.items() if name in parameters}
        compared["buffers"] = {name: each for name, each in model.items() if name not in parameters}
    return states, compared, spread


def _state(name: str, part: Any, spread: dict[str, Tensor], table: DTensorTable) -> Any:
    """Return a part's state. The DTensors that `fitted` can place go into `spread`, and all others into the table."""
    state = part.state_dict()
    entries = {f"model.{key}" for key, each in state.items() if is_spread(each)} if name == "model" else ()
    has_parameters = name != "model" and bool(parameters_of(part))

    def stand_in(place: str, tensor: Tensor) -> Any:
        if place not in entries and not (has_parameters and re.match(rf"{name}\.state\.\d+\b", place)):
            return table.reference(place, tensor)
        spread[place] = tensor
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")

    return plain(state, name, stand_in)


def _apart(wire: MPI.Intracomm, states: dict[str, Any]) -> list[str]:
    """The names of those that are not the same on all ranks."""
    with together(wire, CheckpointError):
        digests = {name: digest(state) for name, state in states.items()}
    every = wire.allgather(digests)
    names = sorted(set().union(*every))
    return [name for name in names if len({digests.get(name) for digests in every}) > 1]
