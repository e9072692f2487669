"""Finding the newest complete checkpoint, verifying it, and loading it."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import nn

from hpcdl.arrays.device import HOST
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.comm.waits import waiting
from hpcdl.compat.checkpoint_kinds import kinds_from_version_1
from hpcdl.logs import warn
from hpcdl.torch.checkpoint.dtensors import with_torch
from hpcdl.torch.checkpoint.extra_dtensors import TABLE, with_dtensors
from hpcdl.torch.checkpoint.files import (
    COMMON,
    FROZEN,
    GATHERED,
    MANIFEST,
    NEWEST_VERSION,
    SHARDED,
    SHARED,
    CheckpointError,
    rank_file,
)
from hpcdl.torch.checkpoint.fitting import fitted, with_destinations
from hpcdl.torch.checkpoint.folder import complete_in, names_checkpoint, numbered, numbers_in
from hpcdl.torch.checkpoint.integrity import Damaged, manifest_of, replicated_files, verify_files
from hpcdl.torch.checkpoint.lazy import Extent, SavedTensor, allocated, fill, mapped, open_tensors, saved_in
from hpcdl.torch.checkpoint.parts import Several, named_parts, role_of
from hpcdl.torch.checkpoint.retention import note_named
from hpcdl.torch.checkpoint.shards import is_sharded, with_shards
from hpcdl.torch.optimizer_state import load_state
from hpcdl.torch.random_states import restore_random
from hpcdl.torch.versions import version_of

if TYPE_CHECKING:
    from mpi4py import MPI


class Checkpoint(NamedTuple):
    """A loaded checkpoint: its step and path, and the `sampler` and `extra` that this rank saved in it."""

    step: int
    sampler: Any
    extra: Any
    path: Path


class Content(NamedTuple):
    """What lies in a checkpoint for this rank."""

    path: Path
    version: int
    ranks: int
    step: int
    parts: dict[str, Any]
    lacking: list[str]  # the parts that are each rank's own, if there are other ranks now
    root: dict[str, Any]  # on rank 0: its `sampler` and `extra`, even if they are lacking
    lazy: Sequence[SavedTensor] = ()  # the tensors of the model and the optimizer, which are still on the disk


def load_checkpoint(
    folder: str | Path,
    *,
    model: nn.Module,
    optimizer: Several = None,
    scheduler: Several = None,
    scaler: Several = None,
    per_rank: bool | None = True,
    comm: MPI.Comm | None = None,
) -> Checkpoint | None:
    """Load the newest complete checkpoint and return its `Checkpoint`, or None if there is none. A collective call.

    `folder` may also name a single checkpoint, in which case there is no fallback if it is missing or corrupt. Loading
    never runs code from the files. Pass several optimizers, schedulers or scalers in the same structure in which they
    were saved. The model may be on a different device than when it was saved.

    With the same number of ranks, training continues bit for bit as if it had not been interrupted. With a different
    number, only the replicated state can be loaded, and `per_rank` must allow that: False always skips the per-rank
    state, and None skips it only if the number of ranks differs. Random states are then unchanged, and `sampler` and
    `extra` are None unless they were the same on all ranks.

    A checkpoint with a corrupt or missing file is skipped in favour of the previous one, with a warning on rank 0 that
    names the file. If none is complete, or the newest has a newer format or does not fit the model, all ranks raise the
    same `CheckpointError`, and nothing has changed. After the checksums are verified, tensors are read in chunks
    directly into the model and the optimizer's state, so loading needs no second copy of them.
    """
    content = read_newest(folder, per_rank, comm)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    if content is None:
        return None
    checkpoint = load_content(content, parts, comm)
    left_out = [name for name in content.root if name in content.lacking]  # on rank 0
    if left_out and per_rank is None and content.version > 1:
        warn(
            f"{content.path}: each of {content.ranks} ranks saved its own {' and '.join(left_out)}, which is not loaded"
        )
    return checkpoint


def read_newest(folder: str | Path, per_rank: bool | None, comm: MPI.Comm | None) -> Content | None:
    """Read the newest complete checkpoint, or the named one, without loading it; None if there is none. Collective."""
    from hpcdl.comm.channel import channel  # starts MPI

    wire = channel(comm).wire
    folder = Path(folder)
    require_equal(wire, "per_rank", per_rank, CheckpointError)
    with raise_on_all_ranks(wire, CheckpointError):
        is_named = wire.rank == 0 and names_checkpoint(folder)
    if wire.bcast(is_named):
        return _named(wire, folder, per_rank)
    content, refused = _newest(wire, folder, per_rank)
    if refused and wire.rank == 0:
        instead = f"{content.path} is loaded instead" if content else "there is none to load"
        warn(f"{'; '.join(refused)}; {instead}")
    return content


def load_content(content: Content, parts: dict[str, Any], comm: MPI.Comm | None) -> Checkpoint:
    """Load what `read_newest` has read into the model, optimizer, scheduler and scaler. A collective call."""
    from hpcdl.comm.channel import channel  # starts MPI

    wire = channel(comm).wire
    saved = content.parts
    # The model is the last to change, as it alone cannot refuse its state any more.
    order = ("optimizer", "scheduler", "scaler", "model")
    with raise_on_all_ranks(wire, CheckpointError):
        wanted = named_parts({name: parts.get(name) for name in order})
    if own := [name for name in wanted if name in content.lacking]:
        _refuse(wire, f"{content.path}: each rank has saved its own {' and '.join(own)}: start as many ranks")
    with raise_on_all_ranks(wire, CheckpointError):
        if content.version == 1:
            saved = saved | {"kinds": kinds_from_version_1(saved.get("kinds", {}), wanted)}
        states, spread = fitted(content.path, saved, wanted)
    if TABLE in saved:
        with raise_on_all_ranks(wire, CheckpointError):
            needed = {name: states[name] for name in (*wanted, "sampler", "extra") if name in states}
            states |= with_dtensors(needed, saved[TABLE], wanted["model"], wire.size)
    if any(wire.allgather(bool(spread))):
        _load_spread(wire, content.path, spread)
    try:
        for name, part in wanted.items():
            with _overwriting(wanted, states, wire) if name == "model" else nullcontext():
                with raise_on_all_ranks(wire, CheckpointError):
                    if is_sharded(part):
                        part.load_sharded_state_dict(states[name])
                    else:
                        states[name] = with_destinations(states[name], part)
                fill(content.lazy, content.path, wire)
                with raise_on_all_ranks(wire, CheckpointError):
                    if not is_sharded(part):
                        load_state(part, states[name])
    finally:
        for each in content.lazy:
            each.destinations.clear()
    with raise_on_all_ranks(wire, CheckpointError):
        if "random" in states:
            restore_random(states["random"], wanted["model"])
    return Checkpoint(content.step, states.get("sampler"), states.get("extra"), content.path)


def _load_spread(wire: MPI.Intracomm, path: Path, spread: dict[str, torch.Tensor]) -> None:
    """Fill the tensors that torch.distributed.checkpoint has saved."""
    from hpcdl.torch.checkpoint.index import Reader  # imports torch.distributed.checkpoint, which takes a second

    with raise_on_all_ranks(wire, CheckpointError):
        reader = Reader(path / SHARDED)
    with raise_on_all_ranks(wire, CheckpointError):
        with_torch(spread, path, wire.size, reader)


@contextmanager
def _overwriting(parts: dict[str, Any], states: dict[str, Any], wire: MPI.Intracomm) -> Iterator[None]:
    """Have a ShardedOptimizer's ranks load a model that is the same for all into their one copy of its parameters."""
    optimizers = [part for name, part in parts.items() if role_of(name) == "optimizer"]
    sharing = [each for each in optimizers if hasattr(each, "overwriting_parameters")]
    saved = saved_in(states["model"])
    is_common = all(extent.file in COMMON for each in saved for extent in each.extents)
    with ExitStack() as entered:
        if sharing and all(wire.allgather(is_common)):
            for optimizer in sharing:
                entered.enter_context(optimizer.overwriting_parameters())
        yield


def _named(wire: MPI.Intracomm, path: Path, per_rank: bool | None) -> Content:
    """Read this checkpoint, and no other in its place."""
    with raise_on_all_ranks(wire, CheckpointError):
        problem = None
        if wire.rank == 0 and not (path / MANIFEST).is_file():
            what = f"was never completed: it has no {MANIFEST}" if path.exists() else "does not exist"
            others = ", ".join(numbered(path.parent, number).name for number in sorted(complete_in(path.parent))[-5:])
            problem = f"{path} {what}; " + (f"the newest in {path.parent} are {others}" if others else "name a folder")
    if problem := wire.bcast(problem):
        raise CheckpointError(problem)
    try:
        content = _read(wire, path, per_rank)
    except Damaged as error:
        raise CheckpointError(f"{error}; name its folder to load the newest intact checkpoint") from error
    # Nothing can be removed from a folder that cannot be listed.
    with raise_on_all_ranks(wire, CheckpointError), suppress(PermissionError):
        if wire.rank == 0:
            note_named(path, saves=False)
    return content


def _newest(wire: MPI.Intracomm, folder: Path, per_rank: bool | None) -> tuple[Content | None, list[str]]:
    """The newest checkpoint that is whole, and a line on each newer one that is not."""
    with raise_on_all_ranks(wire, CheckpointError):
        numbers = numbers_in(folder)
        complete = complete_in(folder) if wire.rank == 0 else []
    found = wire.allgather(numbers)
    complete = wire.bcast(complete)
    witness = next((rank for rank, numbers in enumerate(found) if numbers), None)
    if witness and not found[0]:
        # Else a training whose rank 0 has come to another node would begin anew, and nobody would know.
        _refuse(
            wire, f"rank {witness} finds checkpoints, rank 0 finds none in {folder}: start it where it can see them"
        )
    refused = []
    damaged = False
    for number in sorted(found[0], reverse=True):
        path = numbered(folder, number)
        if number not in complete:
            refused.append(f"{path} was never completed: it has no {MANIFEST}")
            continue
        try:
            return _read(wire, path, per_rank), refused
        except Damaged as error:
            refused.append(str(error))
            damaged = True
    if damaged:
        _refuse(wire, f"no checkpoint in {folder} is complete: {'; '.join(refused)}")
    return None, refused


def _read(wire: MPI.Intracomm, path: Path, per_rank: bool | None) -> Content:
    """One checkpoint, every file of it checked before anything is used."""
    first = wire.rank == 0
    manifest = manifest_of(wire, path)
    # Not damage: to resume from an older checkpoint instead would throw away the newer steps.
    version = version_of(manifest, wire.bcast(str(path)), CheckpointError, NEWEST_VERSION)
    files = manifest["files"]
    ranks = manifest["ranks"]
    apart = manifest.get("apart", ["sampler", "extra"])  # which an older one does not tell
    if per_rank and ranks != wire.size:
        _refuse(
            wire,
            f"{path} was saved by {ranks} ranks, these are {wire.size}: start as many, or load only the replicated "
            "state with per_rank=False",
        )
    per_rank = ranks == wire.size if per_rank is None else per_rank
    has_file = rank_file(wire.rank) in files and (per_rank or first)
    verify_files(wire, path, files if per_rank else replicated_files(files), again=True)
    with raise_on_all_ranks(wire, Damaged):
        parts = with_shards(open_tensors(path / SHARED)) if first else {}
        if first and not isinstance(parts.get("model"), dict):
            raise CheckpointError(f"{path / SHARED} holds no model")
        if first and FROZEN in files:
            parts["model"].update(open_tensors(path / FROZEN)["model"])
        own = open_tensors(path / rank_file(wire.rank)) if has_file else {}
        gathered = open_tensors(path / GATHERED) if first and per_rank and GATHERED in files else {}
    parts = broadcast_state(wire, parts)
    lazy = saved_in([parts, own, gathered])
    parts = _eager(parts)
    own = _eager(own)
    gathered = allocated(gathered)
    fill(lazy, path, wire)
    packed = [gathered[rank].numpy() if rank in gathered else None for rank in range(wire.size)] if first else None
    mine = wire.scatter(packed)
    with raise_on_all_ranks(wire, Damaged):
        if mine is not None:
            own = torch.load(io.BytesIO(mine), map_location=HOST.name, weights_only=True)
    root = {name: own.get(name) for name in ("sampler", "extra")} if first else {}
    if version > 1 or not per_rank:  # what all ranks have alike is saved by rank 0 alone
        common = broadcast_state(wire, {name: value for name, value in root.items() if name not in apart})
        own = own | common if per_rank else common
    parts["model"].update(own.get("buffers", {}))
    return Content(path, version, ranks, manifest["step"], parts | own, [] if per_rank else apart, root, lazy)


def _eager(parts: dict[str, Any]) -> dict[str, Any]:
    """Give a destination to all tensors but those of the model, the optimizer's state and the table of DTensors."""
    large = ("model", "buffers", "optimizer", TABLE)
    eager = {name: part if role_of(name) in large else allocated(part) for name, part in parts.items()}
    for name, part in eager.items():
        if role_of(name) == "optimizer" and isinstance(part, dict):
            eager[name] = {
                key: mapped(value, _if_scalar) if key == "state" else allocated(value) for key, value in part.items()
            }
    return eager


def _if_scalar(value: Any) -> Any:
    return allocated(value) if isinstance(value, SavedTensor) and not value.shape else value


def broadcast_state(wire: MPI.Intracomm, state: dict[str, Any]) -> dict[str, Any]:
    """Broadcast what rank 0 has loaded from a checkpoint. The others load it under the same restrictions."""
    from mpi4py.util import pkl5  # starts MPI

    file = io.BytesIO()
    with raise_on_all_ranks(wire, Damaged):
        if wire.rank == 0 and wire.size > 1:
            torch.save(state, file)
    with waiting(wire, "bcast"):
        content = pkl5.Intracomm(wire).bcast(np.frombuffer(file.getbuffer(), np.uint8))
    with raise_on_all_ranks(wire, Damaged), torch.serialization.safe_globals([SavedTensor, Extent]):
        if wire.rank:
            state = torch.load(io.BytesIO(content), map_location=HOST.name, weights_only=True)
    return state


def _refuse(wire: MPI.Intracomm, reason: str) -> NoReturn:
    """Raise on all ranks what rank 0 says: the folder may have another name on theirs."""
    raise CheckpointError(wire.bcast(reason))
