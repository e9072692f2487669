"""Writing a checkpoint.

Its parts are the model, the optimizer and so on, by name. Rank 0 writes the states that are equal on all ranks. Each
rank writes its shards and the states that differ, or sends them to rank 0 if they are small.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.errors import in_step
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.attached import attached_states, is_per_rank
from hpcdl.torch.checkpoint.dtensors import save_or_load_dtensors
from hpcdl.torch.checkpoint.extra_dtensors import TABLE, DTensorTable
from hpcdl.torch.checkpoint.files import (
    DTENSOR_FOLDER,
    MODEL_FILE,
    NEWEST_VERSION,
    RANKS_FILE,
    CheckpointError,
    rank_file,
)
from hpcdl.torch.checkpoint.folder import folder_of, is_checkpoint
from hpcdl.torch.checkpoint.frozen import FrozenWeights
from hpcdl.torch.checkpoint.kinds import describe_parts
from hpcdl.torch.checkpoint.parts import OneOrMany, named_parts, role_of
from hpcdl.torch.checkpoint.pending import PendingCheckpoint
from hpcdl.torch.checkpoint.retention import record_named, verifying_kept
from hpcdl.torch.checkpoint.shards import ShardWriter, is_sharded
from hpcdl.torch.checkpoint.snapshot import Snapshot
from hpcdl.torch.checkpoint.states import describe_difference, digest, plain
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.random_states import random_states
from hpcdl.torch.versions import VERSION
from hpcdl.utils.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI

GATHERED_BYTES = 32 << 10
"""A rank's state of at most this size needs no file of its own. The random states take 14 KiB."""


def save_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: OneOrMany = None,
    scheduler: OneOrMany = None,
    scaler: OneOrMany = None,
    step: int = 0,
    sampler: Any = None,
    extra: Any = None,
    comm: MPI.Comm | None = None,
    keep: int = 2,
    share_frozen: bool = False,
    models_differ: bool = False,
) -> Path:
    """Write a new checkpoint of all ranks, remove all but the newest `keep` intact ones, and return its path.

    This is a collective call. Unfinished checkpoints are removed first. If `folder` is itself a checkpoint, the new one
    is written beside it, and neither it nor later ones are ever removed. The same holds after `load_checkpoint` has
    gone back to an earlier checkpoint.

    The replicated state of the model, the optimizer, the scheduler and the scaler is written once. Models that differ
    between ranks need `models_differ=True`, which `LocalSGD`, the other kinds of averaging and `Pipeline` imply. Each
    rank's state is then saved, and resuming requires the same number of ranks. The same holds, with a warning, if only
    another part differs. Buffers, such as running statistics, may differ without this restriction. A model under
    `fully_shard` resumes on any number of ranks, all of which must see the folder. A model or optimizer with the
    methods of `Sharded` is saved by shard, and also resumes on any number of ranks. The ranks of one node must name the
    same folder.

    Pass several optimizers, schedulers or scalers as a list or a dict. With `share_frozen`, parameters that need no
    gradient are left out of model.pt, and the folder's checkpoints share one file of them while they do not change.

    The random states of torch (also on the model's GPUs and the current one), NumPy and `random` are saved per rank. So
    are `sampler` and `extra`, which may hold tensors, numbers, strings, and lists, tuples, sets and dicts of them.
    Their tensors and arrays are loaded as CPU tensors, paths as strings, and NumPy numbers as Python numbers. A
    DTensor, which all ranks of its mesh must pass, is saved whole and is loaded sharded, on any number of ranks.
    The residuals of the model's `hpcdl.compress.Compression` are saved per rank too, unless `extra` has them.

    If a rank fails, all raise the same `CheckpointError`, and the newest `keep` earlier checkpoints are unchanged.
    """
    objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    user_state = {"sampler": sampler, "extra": extra}
    return _start_saving(
        Path(folder),
        objects,
        user_state,
        step,
        keep,
        comm,
        share_frozen=share_frozen,
        models_differ=models_differ,
        background=False,
    ).wait()


def start_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: OneOrMany = None,
    scheduler: OneOrMany = None,
    scaler: OneOrMany = None,
    step: int = 0,
    sampler: Any = None,
    extra: Any = None,
    comm: MPI.Comm | None = None,
    keep: int = 2,
    share_frozen: bool = False,
    models_differ: bool = False,
) -> PendingCheckpoint:
    """Like `save_checkpoint`, but copy the state and return while a thread writes it; a collective call.

    Training may continue immediately. All ranks must later call `wait()` on the result, which completes the checkpoint.
    If they drop the result instead, the next save on that communicator completes it, or else rank 0 does at exit. If
    the job is killed before, the earlier checkpoints are unchanged. Each rank needs host memory for the data that it
    writes, and keeps that memory for the next such save as long as the model exists. Shared frozen weights and the
    DTensors of `fully_shard` are saved before this returns.
    """
    objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    user_state = {"sampler": sampler, "extra": extra}
    return _start_saving(
        Path(folder),
        objects,
        user_state,
        step,
        keep,
        comm,
        share_frozen=share_frozen,
        models_differ=models_differ,
        background=True,
    )


def _start_saving(
    folder: Path,
    parts: dict[str, Any],
    user_state: dict[str, Any],
    step: int,
    keep: int,
    comm: MPI.Comm | None,
    *,
    share_frozen: bool,
    models_differ: bool,
    background: bool,
) -> PendingCheckpoint:
    """Write all of a checkpoint but its manifest (a collective call). With `background`, a thread does the writing."""
    from hpcdl.comm.alone import self_if_unconnected  # starts MPI
    from hpcdl.comm.channel import channel

    ranks = channel(self_if_unconnected(comm))
    wire = ranks.wire
    table = DTensorTable()
    is_root = wire.rank == 0
    model = parts["model"]
    with raise_on_all_ranks(wire, CheckpointError):
        step = _checked_integer("step", step, 0)
        keep = _checked_integer("keep", keep, 1)
        parts = named_parts(parts)
    require_equal(wire, "step and keep", (step, keep), CheckpointError)
    require_equal(wire, "share_frozen and way to save", (bool(share_frozen), background), CheckpointError)
    models_differ = bool(models_differ) or is_per_rank(model)
    require_equal(wire, "models_differ", models_differ, CheckpointError)
    _require_one_folder_per_node(wire, ranks.nodes, folder)
    with raise_on_all_ranks(wire, CheckpointError):
        user_state = {name: plain(value, name, table.reference) for name, value in user_state.items()}
        states, compared, dtensors = _collect_states(parts, is_root, table)
    differing = _differing_names(wire, compared | user_state) if wire.size > 1 else []
    differing_parts = [name for name in parts if name in differing]
    if differing_parts and not models_differ:
        _report_difference(differing_parts, compared, wire, comm)

    sharded: dict[str, Any] = {name: part for name, part in parts.items() if is_sharded(part)}
    if table.prepare(model, wire):
        sharded[TABLE] = table
    with raise_on_all_ranks(wire, CheckpointError) if sharded else nullcontext():
        sharded = {name: plain(part.sharded_state_dict(), name) for name, part in sharded.items()}
    frozen = _extract_frozen(wire, model, states, sharded) if share_frozen and "model" not in differing else None
    shards = ShardWriter(wire, sharded, None if background else MODEL_FILE)  # collecting a model takes messages
    rank_state = {name: part for name, part in (compared | states).items() if name in differing and not is_root}
    rank_state |= {name: value for name, value in user_state.items() if name in differing or is_root}
    with raise_on_all_ranks(wire, CheckpointError):
        attached = attached_states(model, user_state)
        rank_state |= attached
        rank_state["random"] = random_states(model)
        packed = None if is_root else _packed(rank_state)
    contents: dict[str, Any] = {rank_file(wire.rank): rank_state} if packed is None else {}
    gathered = {rank: data for rank, data in enumerate(wire.gather(packed) or ()) if data}
    if gathered:
        contents[RANKS_FILE] = {rank: torch.frombuffer(data, dtype=torch.uint8) for rank, data in gathered.items()}
    if is_root:
        contents[MODEL_FILE] = states | shards.states

    has_further_parts = any(name != role_of(name) for name in parts | attached)
    needs_newest_version = TABLE in sharded or frozen or has_further_parts
    manifest = {"format": files.FORMAT, "version": NEWEST_VERSION if needs_newest_version else VERSION, "step": step}
    pending = PendingCheckpoint(
        wire, _target_folder(wire, folder), keep, manifest | {"ranks": wire.size, "apart": [*differing, *attached]}
    )
    with pending.removed_on_error():
        pending.create_on_other_disks(needs_one_disk=bool(dtensors))
        if frozen:
            pending.written |= frozen.save(pending.path)
            pending.manifest["frozen"] = frozen.digest
        if dtensors:
            pending.written |= _write_dtensors(wire, pending.path, dtensors)
        with raise_on_all_ranks(wire, CheckpointError):
            if background:
                snapshot = Snapshot(model)
                shards.copy_shards(snapshot.copy)
                pending.write_in_background(
                    partial(_write_rank_files, pending.path, snapshot.copy(contents), shards), snapshot
                )
            else:
                with verifying_kept(pending.path.parent, keep) if is_root else nullcontext():
                    pending.written |= _write_rank_files(pending.path, contents, shards)
        pending.written |= shards.collect_model(pending.path)
        if background:
            pending.complete_at_exit([*contents, *shards.file_names])
    return pending


def _extract_frozen(
    wire: MPI.Intracomm, model: nn.Module, unsharded: dict[str, Any], sharded: dict[str, Any]
) -> FrozenWeights | None:
    """Take the frozen weights out of the model's state, which is in one of the two dicts. None if it has none."""
    states = sharded if "model" in sharded else unsharded
    frozen = FrozenWeights(wire, model, states["model"], is_sharded=states is sharded)
    states["model"] = frozen.remaining_state
    return frozen if frozen.names else None


def _require_one_folder_per_node(wire: MPI.Intracomm, nodes: Sequence[Sequence[int]], folder: Path) -> None:
    """Raise CheckpointError if two ranks of a node name different folders. Only nodes may have disks of their own."""
    folders = wire.allgather(os.path.realpath(folder))
    for first, *others in nodes:
        for rank in others:
            if folders[rank] != folders[first]:
                raise in_step(
                    CheckpointError(
                        "pass one folder on all ranks; if its name has the time or a random part, choose it on rank 0 "
                        f"and broadcast it: rank {first} names {folders[first]}, and rank {rank} {folders[rank]}"
                    )
                )


def _report_difference(names: list[str], states: dict[str, Any], wire: MPI.Intracomm, comm: MPI.Comm | None) -> None:
    """Raise CheckpointError if the ranks' models differ, and warn if only other parts do (a collective call)."""
    if "model" in names:
        raise in_step(
            CheckpointError(
                "wrap the model in DistributedDataParallel, or call broadcast_parameters; if each rank is meant to "
                f"have its own, pass models_differ=True: {describe_difference(states['model'], comm)}"
            )
        )
    difference = describe_difference(states[names[0]], comm)
    if wire.rank == 0:
        warn(
            f"each rank's own {' and '.join(names)} will be saved, as {difference}, and only {wire.size} ranks can "
            "resume from it. If all should have the same, call broadcast_optimizer_state"
        )


def _target_folder(wire: MPI.Intracomm, path: Path) -> Path:
    """Return the folder to write into: the path, or the folder of the checkpoint that it names."""
    with raise_on_all_ranks(wire, CheckpointError):
        if is_named := wire.rank == 0 and is_checkpoint(path):
            record_named(path, saves=True)
    return folder_of(path) if wire.bcast(is_named) else path


def _write_rank_files(path: Path, contents: dict[str, Any], shards: ShardWriter) -> dict[str, Any]:
    """Write this rank's files without communicating, and return their manifest entries."""
    written = shards.write_shard_file(path)
    written |= {name: files.write_tensors(path / name, content) for name, content in contents.items()}
    if written and MODEL_FILE not in written:  # rank 0 does so before the manifest
        files.sync_directory(path)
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
    torch.load(file, map_location=HOST.name, weights_only=True)  # check that it loads
    return bytearray(file.getbuffer())


def _write_dtensors(wire: MPI.Intracomm, path: Path, dtensors: dict[str, Tensor]) -> dict[str, Any]:
    """Write the tensors of `fully_shard`. Return the manifest's entries for this rank's share of their files."""
    with raise_on_all_ranks(wire, CheckpointError):
        save_or_load_dtensors(dtensors, path, wire.size)
        names = sorted(os.listdir(path / DTENSOR_FOLDER)) if wire.rank == 0 else []
    names = wire.bcast(names)
    with raise_on_all_ranks(wire, CheckpointError):
        if wire.rank == 0:
            files.sync_directory(path / DTENSOR_FOLDER)
        return {
            f"{DTENSOR_FOLDER}/{name}": files.entry_of(path / DTENSOR_FOLDER / name)
            for name in names[wire.rank :: wire.size]
        }


def _checked_integer(name: str, value: Any, minimum: int) -> int:
    if not isinstance(value, Integral) or value < minimum:
        raise CheckpointError(f"{name} must be an integer of at least {minimum}, got {value!r}")
    return int(value)


def _collect_states(
    parts: dict[str, Any], is_root: bool, table: DTensorTable
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Tensor]]:
    """Return the unsharded parts' states, the states that the ranks compare, and the DTensors for torch to save.

    For the comparison, the model's state is split into its parameters and its "buffers".
    """
    # ZeroRedundancyOptimizer has its whole state on one rank, where it was consolidated.
    consolidated = {name for name, part in parts.items() if hasattr(part, "consolidate_state_dict")}
    dtensors: dict[str, Tensor] = {}
    states = {}
    for name, part in parts.items():
        if not is_sharded(part) and (is_root or name not in consolidated):
            states[name] = _state_of(name, part, dtensors, table)
    states["kinds"] = describe_parts(parts)
    compared = {name: state for name, state in states.items() if name not in consolidated}
    if "model" in states:
        model = states["model"]
        variables = parts["model"].state_dict(keep_vars=True)
        parameters = {name for name, value in variables.items() if isinstance(value, nn.Parameter)}
        compared["model"] = {name: value for name, value in model.items() if name in parameters}
        compared["buffers"] = {name: value for name, value in model.items() if name not in parameters}
    return states, compared, dtensors


def _state_of(name: str, part: Any, dtensors: dict[str, Tensor], table: DTensorTable) -> Any:
    """Return a part's state in plain types, with a placeholder for each DTensor.

    The DTensors of the model and of an optimizer's per-parameter state are added to `dtensors`, and all others to
    `table`.
    """
    state = part.state_dict()
    model_keys = {f"model.{key}" for key, value in state.items() if is_dtensor(value)} if name == "model" else ()
    has_parameters = name != "model" and bool(parameters_of(part))

    def stand_in(location: str, tensor: Tensor) -> Any:
        if location not in model_keys and not (
            has_parameters and re.match(rf"{re.escape(name)}\.state\.\d+\b", location)
        ):
            return table.reference(location, tensor)
        dtensors[location] = tensor
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")

    return plain(state, name, stand_in)


def _differing_names(wire: MPI.Intracomm, states: dict[str, Any]) -> list[str]:
    """Return the names of the states that differ between the ranks (a collective call)."""
    with raise_on_all_ranks(wire, CheckpointError):
        digests = {name: digest(state, is_quick=True) for name, state in states.items()}
    all_digests = wire.allgather(digests)
    names = sorted(set().union(*all_digests))
    return [name for name in names if len({digests.get(name) for digests in all_digests}) > 1]
