"""The tensors of a model under `fully_shard`: from rank 0 at the start, to it for the output, and in checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import lent
from hpcdl.comm.waits import waiting, watched
from hpcdl.torch.checkpoint.lazy import allocated, mapped
from hpcdl.torch.objects import as_bytes
from hpcdl.train.layouts.pipeline.state import as_shard, read_local_part
from hpcdl.train.layouts.sharded_model.building import empty_on_disk

if TYPE_CHECKING:
    from mpi4py import MPI

MESSAGE_BYTES = 16 << 20


def local(tensor: Tensor) -> Tensor:
    """Return this rank's rows of a sharded tensor, or all of an ordinary one; a view outside autograd."""
    with torch.no_grad():
        return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def scatter(full_tensor: Tensor | None, sharded: Tensor, wire: MPI.Intracomm) -> None:
    """Send the other ranks their rows of rank 0's tensor (a collective call)."""
    if full_tensor is None:
        _receive(local(sharded), 0, wire)
    else:
        for rank, rows in [*enumerate(full_tensor.chunk(wire.size))][1:]:
            _send(rows, rank, wire)


def share_memory(frozen: Tensor, other: Tensor) -> None:
    """Replace a frozen parameter's shard by an equal parameter's, before the model's first forward pass."""
    local(frozen).untyped_storage().resize_(0)  # `fully_shard` holds on to it until then
    shard = nn.Parameter(other.detach(), requires_grad=False)
    torch.utils.swap_tensors(frozen, shard)  # type: ignore[no-untyped-call]


def gather_state(state: dict[str, Any], comm: MPI.Intracomm, folder: Path | None) -> Iterator[tuple[str, Any]]:
    """Yield whole tensors on rank 0, one at a time. All ranks must run it to its end.

    With a `folder` they lie in temporary files there, for a writer that needs all of them at once.
    """
    names: dict[int, list[str]] = {}
    for name, value in state.items():
        names.setdefault(id(value), []).append(name)  # tied weights stay one tensor
    wire = watched(comm).Dup()
    for tied in names.values():
        tensor = value = state[tied[0]]
        if isinstance(value, DTensor) and wire.rank:
            _send(local(value), 0, wire)
        elif isinstance(value, DTensor):
            if folder:
                tensor = empty_on_disk(value, folder)
            else:
                tensor = torch.empty(value.shape, dtype=value.dtype, device=HOST.name)
            local_rows, *other_rows = tensor.chunk(wire.size)
            local_rows.copy_(local(value))
            for rank, rows in enumerate(other_rows, 1):
                _receive(rows, rank, wire)
        if wire.rank == 0:
            yield from ((name, tensor.detach() if isinstance(tensor, nn.Parameter) else tensor) for name in tied)
    wire.Free()


def _messages(rows: Tensor) -> Iterator[Tensor]:
    """Yield the bytes of a tensor as views of at most MESSAGE_BYTES."""
    for start in range(0, rows.nbytes, MESSAGE_BYTES):
        yield as_bytes(rows)[start : start + MESSAGE_BYTES]


def _send(rows: Tensor, rank: int, wire: MPI.Intracomm) -> None:
    for message in _messages(rows):
        with waiting(wire, "Ssend", collective=False):
            wire.Ssend(lent(message.to(HOST.name)), rank)  # synchronous, so that nothing piles up at the receiver


def _receive(rows: Tensor, rank: int, wire: MPI.Intracomm) -> None:
    for message in _messages(rows):
        host_buffer = message if message.is_cpu else torch.empty_like(message, device=HOST.name)
        with waiting(wire, "Recv", collective=False):
            wire.Recv(lent(host_buffer), rank)
        message.copy_(host_buffer)


class SavedModel(nn.Module):
    """The model as a checkpoint saves and loads it: by shard, in the layout of the unsharded one."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._modules, self._parameters, self._buffers = model._modules, model._parameters, model._buffers
        vars(self)["state_dict"] = model.state_dict

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return this rank's rows."""
        shards: dict[str, Any] = mapped(self.state_dict(), as_shard)
        return shards

    def load_sharded_state_dict(self, state: dict[str, Any]) -> None:
        """Register this rank's rows as the destinations of a checkpoint's tensors."""
        for name, value in self.state_dict().items():
            path, _, last = name.rpartition(".")
            if last == "_extra_state":
                owner = self.get_submodule(path) if path else vars(self)["state_dict"].__self__
                owner.set_extra_state(allocated(state[name]))
            else:
                read_local_part(state[name], value)
