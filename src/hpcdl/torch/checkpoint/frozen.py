"""A model's frozen weights in a file of their own, which is written once and then linked into each checkpoint."""

from __future__ import annotations

import copy
import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.torch.checkpoint import files
from hpcdl.torch.checkpoint.files import FROZEN, CheckpointError
from hpcdl.torch.checkpoint.folder import candidates
from hpcdl.torch.checkpoint.integrity import verify_file
from hpcdl.torch.checkpoint.lazy import Shard, mapped
from hpcdl.torch.checkpoint.shards import ShardWriter
from hpcdl.torch.checkpoint.states import digest
from hpcdl.utils.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI

MIN_BYTES = 1 << 20
"""Frozen weights smaller than this stay in model.pt."""


class FrozenWeights:
    """Takes the frozen parameters out of a model's state, and saves them. All calls are collective."""

    def __init__(self, wire: MPI.Intracomm, model: nn.Module, state: dict[str, Any], *, is_sharded: bool) -> None:
        """`state` is this rank's state dict of the model, or its shards."""
        self._wire = wire
        self._is_sharded = is_sharded
        with raise_on_all_ranks(wire, CheckpointError):
            names = _frozen_names(model, state)
        self.names: list[str] = wire.bcast(names)
        self._local_weights = {name: state[name] for name in self.names if name in state}
        self.remaining_state = copy.copy(state)
        """The state, with the name of the file in place of each frozen weight."""
        self.remaining_state.update(dict.fromkeys(self._local_weights, FROZEN))
        self.digest = ""
        """A hash of the frozen weights of all ranks. `save` sets it."""

    def save(self, path: Path) -> dict[str, Any]:
        """Link an earlier checkpoint's file into this one, or else write it. Return the manifest's entries."""
        wire = self._wire
        is_root = self._wire.rank == 0
        with raise_on_all_ranks(wire, CheckpointError):
            local_digest = digest(mapped(self._local_weights, _digestible)) if is_root or self._is_sharded else b""
        self.digest = hashlib.sha256(b"".join(wire.allgather(local_digest))).hexdigest()
        with raise_on_all_ranks(wire, CheckpointError):
            entry = self._link_earlier_file(path) if is_root else None
        if wire.bcast(entry is not None):
            return {FROZEN: entry} if is_root else {}
        shards = ShardWriter(wire, {"model": self._local_weights} if self._is_sharded else {}, FROZEN)
        with raise_on_all_ranks(wire, CheckpointError):
            content = shards.states or {"model": self._local_weights}
            written = {FROZEN: files.write_tensors(path / FROZEN, content)} if is_root else {}
        return written | shards.collect_model(path)

    def _link_earlier_file(self, path: Path) -> dict[str, Any] | None:
        """Hard-link the newest earlier file with the same digest into `path`. Return its manifest entry, or None."""
        for earlier in candidates(path.parent):
            manifest = {}
            with suppress(CheckpointError, OSError):
                manifest = files.read_manifest(earlier)
            if manifest.get("frozen") != self.digest or FROZEN not in manifest["files"]:
                continue
            entry: dict[str, Any] = manifest["files"][FROZEN]
            try:
                verify_file(earlier / FROZEN, entry, reread=True)
                os.link(earlier / FROZEN, path / FROZEN)
            except CheckpointError as error:
                warn(f"{error}; the frozen weights are written again")
            except OSError as error:
                warn(f"each checkpoint in {path.parent} gets a copy of the frozen weights: link: {error.strerror}")
            else:
                return entry
            break
        return None


def _frozen_names(model: nn.Module, state: dict[str, Any]) -> list[str]:
    """Return the names of the parameters that need no gradient; none if they total less than `MIN_BYTES`."""
    variables = model.state_dict(keep_vars=True)
    # A meta tensor stands for a DTensor, which torch.distributed.checkpoint saves.
    dtensor_names = {name for name, tensor in state.items() if isinstance(tensor, Tensor) and tensor.is_meta}
    parameters = {name: tensor for name, tensor in variables.items() if isinstance(tensor, nn.Parameter)}
    frozen = {}
    for name, tensor in parameters.items():
        if not (tensor.requires_grad or nn.parameter.is_lazy(tensor) or name in dtensor_names):
            frozen[name] = tensor
    return [*frozen] if sum(tensor.numel() * tensor.element_size() for tensor in frozen.values()) >= MIN_BYTES else []


def _digestible(value: Any) -> Any:
    """Return a `Shard` as a dict of its values and its position, so that `digest` covers both."""
    return {"values": value.values, "place": (value.start, *value.shape)} if isinstance(value, Shard) else value
