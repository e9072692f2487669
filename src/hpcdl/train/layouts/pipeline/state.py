"""The state of a pipelined model under the whole model's names, for checkpoints and for the output.

A skeleton is the whole model, with other stages' layers on the meta device. A split tensor is tensor-parallel.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor import Shard as ByDimension

from hpcdl.torch.checkpoint import SavedTensor, Shard, read_into
from hpcdl.torch.checkpoint.lazy import allocated, mapped
from hpcdl.torch.optimizer_state import load_state, parameters_of
from hpcdl.torch.pipeline.link import pack
from hpcdl.torch.pipeline.stages import Pipeline, is_split, local_part


def skeleton(model: nn.Module, stage: nn.Module) -> nn.Module:
    """Return a copy of the model that shares the stage's layers, and has all others on the meta device."""
    shared = chain(stage.modules(), stage.parameters(), stage.buffers(), model.buffers(recurse=False))
    memo: dict[int, Any] = {id(value): value for value in shared}
    for tensor in chain(model.parameters(), model.buffers()):
        if id(tensor) not in memo:
            empty = torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
            memo[id(tensor)] = nn.Parameter(empty, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else empty
    return copy.deepcopy(model, memo)


def entries_with_stage(model: nn.Module, pipeline: Pipeline) -> Iterator[tuple[str, Any, int]]:
    """Yield each name and value of a skeleton's state dict, with the stage that holds it."""
    stages = dict(zip(model._modules, pipeline.stage_of, strict=True))
    for name, value in model.state_dict().items():
        yield name, value, stages.get(name.partition(".")[0], 0)


def gather_state(model: nn.Module, pipeline: Pipeline) -> Iterator[tuple[str, Tensor]]:
    """Yield the whole model's tensors on the first rank, one at a time. All ranks must run it to its end."""
    mesh = pipeline.mesh
    if mesh.replica == 0:
        for name, value, stage in entries_with_stage(model, pipeline):
            tensor = value.full_tensor() if stage == mesh.stage and isinstance(value, DTensor) else value
            if mesh.part == 0 and pipeline.first:
                yield name, pipeline.link.receive(stage).value if stage else tensor
            elif mesh.part == 0 and stage == mesh.stage:
                pipeline.link.send(0, pack(tensor))


class StagedModel(nn.Module):
    """A skeleton as a checkpoint saves and loads it. Constructing it is a collective call if layers are split."""

    def __init__(self, model: nn.Module, pipeline: Pipeline) -> None:
        super().__init__()
        self._modules, self._buffers = model._modules, model._buffers
        self._non_persistent_buffers_set = model._non_persistent_buffers_set
        this_stage = pipeline.mesh.stage
        self._local = {
            name: value
            for name, value, stage in entries_with_stage(model, pipeline)
            if stage == this_stage or name in self._buffers
        }
        self._shards = mapped(self._local, as_shard)

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return this stage's entries."""
        return dict(self._shards)

    def load_sharded_state_dict(self, state: dict[str, Any]) -> None:
        """Register this stage's tensors as the destinations of a checkpoint's."""
        # Not the tensors of `_local`: a sharded optimiser may show other memory while it is overwritten.
        for name, value in self.state_dict().items():
            if name not in self._local:
                continue
            if name.rpartition(".")[2] == "_extra_state":
                self.get_submodule(name.rpartition(".")[0]).set_extra_state(allocated(state[name]))
            else:
                read_local_part(state[name], value)


class StagedOptimizer:
    """A skeleton's optimiser as a checkpoint saves and loads it. It has state for this stage's parameters only."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self._local = {
            index: parameter for index, parameter in enumerate(parameters_of(optimizer)) if not parameter.is_meta
        }
        state = optimizer.state_dict()
        local_state = {index: entry for index, entry in state["state"].items() if index in self._local}
        self._shards = state | {"state": mapped(local_state, as_shard)}

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The groups, with the parameters of all stages."""
        return self.optimizer.param_groups

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return the groups, and the state of this stage's parameters."""
        return self._shards

    def load_sharded_state_dict(self, state: dict[str, Any]) -> None:
        """Allocate the state of this stage's parameters, and register it as the destination of a checkpoint's."""
        saved = {index: entry for index, entry in state["state"].items() if index in self._local}
        empty = {index: _empty_state(entry, self._local[index]) for index, entry in saved.items()}
        load_state(self.optimizer, state | {"state": empty})
        for index, entry in saved.items():  # only now, as the optimiser may have copied the tensors
            _read_state(entry, self.optimizer.state[self._local[index]])


def load_stage_optimizer(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Load the state dict of an optimiser that had only this stage's parameters, as release b8bc976 saved it."""
    local_parameters = [
        (number, parameter) for number, parameter in enumerate(parameters_of(optimizer)) if not parameter.is_meta
    ]
    saved_parameters = [(number, group) for group in saved["param_groups"] for number in group["params"]]
    if len(saved_parameters) != len(local_parameters):
        raise ValueError(
            f"its optimiser has {len(saved_parameters)} parameters on this stage, this one {len(local_parameters)}"
        )
    state, groups = {}, {}
    for (number, parameter), (saved_index, group) in zip(local_parameters, saved_parameters, strict=True):
        groups[number] = group
        if entry := saved["state"].get(saved_index):
            state[number] = {key: _split_like(value, parameter) for key, value in entry.items()}
    merged = [
        group | next((groups[index] for index in group["params"] if index in groups), {}) | {"params": group["params"]}
        for group in optimizer.state_dict()["param_groups"]
    ]
    load_state(optimizer, {"state": state, "param_groups": merged})


def _split_like(value: Any, like: Tensor) -> Any:
    """Wrap a local tensor as a DTensor with the placement of `like`, if it has the shape of that one's local part."""
    if not isinstance(like, DTensor) or not isinstance(value, Tensor) or value.shape != local_part(like).shape:
        return value
    return DTensor.from_local(value.to(like.device), like.device_mesh, like.placements, run_check=False)


def as_shard(value: Any) -> Any:
    """Return a split tensor as consecutive rows, which takes an exchange if it is split by columns."""
    if not isinstance(value, DTensor):
        return value
    value = value.detach()
    if not (value.ndim and value.placements[0].is_shard()):
        return value.redistribute(placements=[Replicate()]).to_local()
    return Shard(value.redistribute(placements=[ByDimension(0)]).to_local(), start_of_rows(value), value.shape)


def start_of_rows(value: DTensor) -> int:
    """Return the flat index at which this rank's rows start. The last ranks may have fewer rows, or none."""
    mesh = value.device_mesh
    return min(len(value), -(-len(value) // mesh.size()) * mesh.get_local_rank()) * value.shape[1:].numel()


def read_local_part(saved: SavedTensor | Tensor, destination: Tensor) -> None:
    """Read a saved tensor into `destination`; if that is split, only this rank's part."""
    local = local_part(destination.detach())
    if isinstance(saved, DTensor):  # a tensor that was read at once is split already
        local.copy_(local_part(saved))
    elif not isinstance(destination, DTensor) or not is_split(destination):
        read_into(saved, local)
    elif destination.placements[0].is_shard(0):
        read_into(saved, local, start_of_rows(destination))
    else:
        for number, row in enumerate(local):
            read_into(saved, row, number * destination.shape[1] + destination.device_mesh.get_local_rank() * len(row))


def _empty_state(entry: Any, parameter: Tensor) -> Any:
    """Return an optimiser's state for a parameter, with an uninitialised tensor for each saved one."""

    def empty(saved: Any) -> Any:
        if not isinstance(saved, SavedTensor | Tensor) or not saved.ndim:
            return saved
        if saved.shape == parameter.shape:
            return torch.empty_like(parameter, dtype=saved.dtype, requires_grad=False)
        return torch.empty(saved.shape, dtype=saved.dtype, device=parameter.device)

    return mapped(entry, empty)


def _read_state(saved: Any, loaded: Any) -> None:
    """Read the tensors of a saved optimiser state into the allocated ones."""
    if isinstance(saved, SavedTensor | Tensor) and saved.ndim:
        read_local_part(saved, loaded)
    elif isinstance(saved, dict | list | tuple):
        for key in saved if isinstance(saved, dict) else range(len(saved)):
            _read_state(saved[key], loaded[key])
