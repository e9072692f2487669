"""Writing a checkpoint."""

from __future__ import annotations

import io
import os
import re
from contextlib import nullcontext
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.logs import warn
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.dtensors import is_spread, with_torch
from hpcdl.torch.checkpoint.extra_dtensors import TABLE, DTensorTable
from hpcdl.torch.checkpoint.files import GATHERED, NEWEST_VERSION, SHARDED, SHARED, CheckpointError, rank_file
from hpcdl.torch.checkpoint.folder import folder_of, is_checkpoint
from hpcdl.torch.checkpoint.frozen import FrozenWeights
from hpcdl.torch.checkpoint.kinds import kinds
from hpcdl.torch.checkpoint.parts import Several, named_parts, role_of
from hpcdl.torch.checkpoint.pending import PendingCheckpoint
from hpcdl.torch.checkpoint.retention import note_named
from hpcdl.torch.checkpoint.shards import ShardWriter, is_sharded
from hpcdl.torch.checkpoint.snapshot import Snapshot
from hpcdl.torch.checkpoint.states import difference, digest, plain
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.random_states import random_states
from hpcdl.torch.versions import VERSION

if TYPE_CHECKING:
    from mpi4py import MPI

GATHERED_BYTES = 32 << 10
"""A rank's state of at most this size needs no file of its own. The random states take 14 KiB."""


def save_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: Several = None,
    scheduler: Several = None,
    scaler: Several = None,
    step: int = 0,
    sampler: Any = None,
    extra: Any = None,
    comm: MPI.Comm | None = None,
    keep: int = 2,
    share_frozen: bool = False,
) -> Path:
    """Write a new checkpoint of all ranks, remove all but the newest `keep` intact ones, and return its path.

    This is a collective call. Unfinished checkpoints are removed first. If `folder` is itself a checkpoint, the new one
    is written beside it, and neither it nor later ones are ever removed. The same holds after `load_checkpoint` has
    gone back to an earlier checkpoint.

    The replicated state of the model, the optimizer, the scheduler and the scaler is written once. If it differs
    between ranks, as between two averages of `LocalSGD` or in a pipeline, each rank's state is saved, and resuming
    requires the same number of ranks; a warning names the first difference. Buffers, such as running statistics, may
    differ without this restriction. A model under `fully_shard` resumes on any number of ranks, all of which must see
    the folder. A model or optimizer with the methods of `Sharded` is saved by shard, and also resumes on any number of
    ranks.

    Pass several optimizers, schedulers or scalers as a list or a dict. With `share_frozen`, parameters that need no
    gradient are left out of model.pt, and the folder's checkpoints share one file of them while they do not change.

    The random states of torch (also on the model's GPUs and the current one), NumPy and `random` are saved per rank. So
    are `sampler` and `extra`, which may hold tensors, numbers, strings, and lists, tuples, sets and dicts of them.
    Their tensors and arrays are loaded as CPU tensors, paths as strings, and NumPy numbers as Python numbers. A
    DTensor, which all ranks of its mesh must pass, is saved whole and is loaded sharded, on any number of ranks.

    If a rank fails, all raise the same `CheckpointError`, and the newest `keep` earlier checkpoints are unchanged.
    """
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    own = {"sampler": sampler, "extra": extra}
    return _begin(Path(folder), given, own, step, keep, comm, share_frozen=share_frozen, background=False).wait()


def start_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: Several = None,
    scheduler: Several = None,
    scaler: Several = None,
    step: int = 0,
    sampler: Any = None,
    extra: Any = None,
    comm: MPI.Comm | None = None,
    keep: int = 2,
    share_frozen: bool = False,
) -> PendingCheckpoint:
    """Like `save_checkpoint`, but copy the state and return while a thread writes it; a collective call.

    Training may continue immediately. All ranks must later call `wait()` on the result, which completes the checkpoint.
    If the job is killed before that, the earlier checkpoints are unchanged. Each rank needs host memory for the data
    that it writes, and keeps that memory for the next such save as long as the model exists. Shared frozen weights and
    the DTensors of `fully_shard` are saved before this returns.
    """
    given = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    own = {"sampler": sampler, "extra": extra}
    return _begin(Path(folder), given, own, step, keep, comm, share_frozen=share_frozen, background=True)


def _begin(
    folder: Path,
    given: dict[str, Any],
    mine: dict[str, Any],
    step: int,
    keep: int,
    comm: MPI.Comm | None,
    *,
    share_frozen: bool,
    background: bool,
) -> PendingCheckpoint:
    """Do all of a save but its manifest."""
    from hpcdl.comm.channel import channel  # starts MPI

    wire = channel(comm).wire
    table = DTensorTable()
    first = wire.rank == 0
    model = given["model"]
    with raise_on_all_ranks(wire, CheckpointError):
        step = _whole("step", step, 0)
        keep = _whole("keep", keep, 1)
        given = named_parts(given)
    require_equal(wire, "step and keep", (step, keep), CheckpointError)
    require_equal(wire, "share_frozen and way to save", (bool(share_frozen), background), CheckpointError)
    with raise_on_all_ranks(wire, CheckpointError):
        mine = {name: plain(value, name, table.reference) for name, value in mine.items()}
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
    with raise_on_all_ranks(wire, CheckpointError) if sharded else nullcontext():
        sharded = {name: plain(part.sharded_state_dict(), name) for name, part in sharded.items()}
    frozen = _take_frozen(wire, model, parts, sharded) if share_frozen and "model" not in apart else None
    shards = ShardWriter(wire, sharded, None if background else SHARED)  # collecting a model takes messages
    own_state = {name: part for name, part in (compared | parts).items() if name in apart and not first}
    own_state |= {name: value for name, value in mine.items() if name in apart or first}
    with raise_on_all_ranks(wire, CheckpointError):
        own_state["random"] = random_states(model)
        packed = None if first else _packed(own_state)
    contents: dict[str, Any] = {rank_file(wire.rank): own_state} if packed is None else {}
    if gathered := {rank: each for rank, each in enumerate(wire.gather(packed) or ()) if each}:
        contents[GATHERED] = {rank: torch.frombuffer(each, dtype=torch.uint8) for rank, each in gathered.items()}
    if first:
        contents[SHARED] = parts | shards.states

    is_newest = TABLE in sharded or frozen or any(name != role_of(name) for name in given)
    manifest = {"format": files.FORMAT, "version": NEWEST_VERSION if is_newest else VERSION, "step": step}
    pending = PendingCheckpoint(wire, _folder(wire, folder), keep, manifest | {"ranks": wire.size, "apart": apart})
    with pending.removed_on_error():
        pending.create_on_other_disks(needs_one_disk=bool(spread))
        if frozen:
            pending.written |= frozen.save(pending.path)
            pending.manifest["frozen"] = frozen.digest
        if spread:
            pending.written |= _write_spread(wire, pending.path, spread)
        with raise_on_all_ranks(wire, CheckpointError):
            if background:
                snapshot = Snapshot(model)
                shards.detach(snapshot.of)
                pending.write_in_background(partial(_write_own, pending.path, snapshot.of(contents), shards), snapshot)
            else:
                pending.written |= _write_own(pending.path, contents, shards)
        pending.written |= shards.collect_model(pending.path)
    return pending


def _take_frozen(
    wire: MPI.Intracomm, model: nn.Module, parts: dict[str, Any], sharded: dict[str, Any]
) -> FrozenWeights | None:
    """Take the frozen weights out of the model's state, which is in one of these two dicts."""
    states = sharded if "model" in sharded else parts
    frozen = FrozenWeights(wire, model, states["model"], is_sharded=states is sharded)
    states["model"] = frozen.rest
    return frozen if frozen.names else None


def _folder(wire: MPI.Intracomm, path: Path) -> Path:
    """Return the folder to write into: the path, or the folder of the checkpoint that it names."""
    with raise_on_all_ranks(wire, CheckpointError):
        if is_named := wire.rank == 0 and is_checkpoint(path):
            note_named(path, saves=True)
    return folder_of(path) if wire.bcast(is_named) else path


def _write_own(path: Path, contents: dict[str, Any], shards: ShardWriter) -> dict[str, Any]:
    """Write this rank's files, without a message to any other. Return the manifest's entries."""
    written = shards.write_own(path)
    written |= {name: files.write_tensors(path / name, content) for name, content in contents.items()}
    if written and SHARED not in written:  # rank 0 does so before the manifest
        files.sync(path)
    return written


class _SmallFile(io.BytesIO):
    """A file in memory that stops growing once it is too large to be gathered."""

    def write(self, data: Any) -> int:
        super().write(memoryview(data)[: max(0, GATHERED_BYTES + 1 - self.tell())])
        return len(data)


def _packed(state: dict[str, Any]) -> bytearray | None:
    """Return a small state as `torch.save` writes it, and None for a large one."""
    if {"model", "optimizer"} & {*map(role_of, state)}:
        return None
    file = _SmallFile()
    torch.save(state, file)
    if file.tell() > GATHERED_BYTES:
        return None
    file.seek(0)
    torch.load(file, map_location=HOST.name, weights_only=True)  # what cannot be loaded is no checkpoint
    return bytearray(file.getbuffer())


def _write_spread(wire: MPI.Intracomm, path: Path, spread: dict[str, Tensor]) -> dict[str, Any]:
    """Write the tensors of `fully_shard`. Return the manifest's entries for this rank's share of their files."""
    with raise_on_all_ranks(wire, CheckpointError):
        with_torch(spread, path, wire.size)
        names = sorted(os.listdir(path / SHARDED)) if wire.rank == 0 else []
    names = wire.bcast(names)
    with raise_on_all_ranks(wire, CheckpointError):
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
        model = states["model"]
        held = given["model"].state_dict(keep_vars=True)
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
        if place not in entries and not (has_parameters and re.match(rf"{re.escape(name)}\.state\.\d+\b", place)):
            return table.reference(place, tensor)
        spread[place] = tensor
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")

    return plain(state, name, stand_in)


def _apart(wire: MPI.Intracomm, states: dict[str, Any]) -> list[str]:
    """The names of those that are not the same on all ranks."""
    with raise_on_all_ranks(wire, CheckpointError):
        digests = {name: digest(state) for name, state in states.items()}
    every = wire.allgather(digests)
    names = sorted(set().union(*every))
    return [name for name in names if len({digests.get(name) for digests in every}) > 1]
