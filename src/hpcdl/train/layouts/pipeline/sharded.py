"""--mode pipeline --shard optimizer: the replicas of a stage, or of one part of it, divide its optimiser.

A skeleton is the whole model, with other stages' layers on the meta device. A split layer is a tensor-parallel one.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hpcdl.torch.checkpoint import SavedTensor, Shard, read_into
from hpcdl.torch.checkpoint.lazy import leaves, mapped
from hpcdl.torch.objects import allgather_object
from hpcdl.torch.optimizer_state import MASTER_WEIGHTS, parameters_of
from hpcdl.torch.pipeline.stages import is_split, local_part
from hpcdl.torch.private import local_tensor
from hpcdl.torch.sharded import ShardedOptimizer
from hpcdl.torch.sharded.wrapped import is_elementwise
from hpcdl.train.layouts.pipeline.state import as_shard, start_of_rows
from hpcdl.train.optim.optimizers import PER_PARAMETER_KEYS

if TYPE_CHECKING:
    from mpi4py import MPI

BY_PARAMETER = ("state", MASTER_WEIGHTS)
"""The entries of an optimiser's state dict that go by the parameters' numbers."""


class ShardedStageOptimizer:
    """Shards the optimiser of a skeleton among this stage's replicas, and saves it in the layout of the whole.

    Constructing it is a collective call, and leaves only this stage's parameters in the optimiser's groups: of a split
    layer, the local tensors. TypeError: the optimiser cannot be sharded.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, stage: nn.Module, comm: MPI.Comm, **options: Any) -> None:
        if any(map(is_split, stage.parameters())) and not is_elementwise(optimizer):
            raise TypeError(
                f"{type(optimizer).__name__} may need whole tensors, which --split divides: use one of torch's "
                "element-wise optimisers, such as SGD or AdamW, or leave out --shard or --split"
            )
        self.optimizer, self._full_groups = optimizer, [_parameter_lists(group) for group in optimizer.param_groups]
        self._comm, parameters = comm, parameters_of(optimizer)
        self._stage_indices = [index for index, parameter in enumerate(parameters) if not parameter.is_meta]
        self._split_parameters = {
            index: parameter
            for index, parameter in enumerate(parameters)
            if isinstance(parameter, DTensor) and is_split(parameter)
        }
        self._local_tensors: dict[Any, Tensor] = {
            parameter: local_tensor(parameter).requires_grad_(parameter.requires_grad)
            for parameter in parameters
            if isinstance(parameter, DTensor)
        }
        """Not views: a DTensor must follow when the sharded optimiser moves its memory."""
        for parameter in parameters:
            if parameter.is_meta:
                optimizer.state.pop(parameter, None)
            elif parameter in self._local_tensors and parameter in optimizer.state:  # Adagrad starts with some
                optimizer.state[self._local_tensors[parameter]] = mapped(optimizer.state.pop(parameter), local_part)
        for group in optimizer.param_groups:
            if "param_names" in group:
                named = zip(group["param_names"], group["params"], strict=True)
                group["param_names"] = [name for name, parameter in named if not parameter.is_meta]
            group["params"] = [
                self._local_tensors.get(parameter, parameter) for parameter in group["params"] if not parameter.is_meta
            ]
        self.sharded = ShardedOptimizer(optimizer, stage, comm=comm, reduced=True, **options)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The groups, with the parameters of all stages."""
        return [
            group | full_group for group, full_group in zip(self.optimizer.param_groups, self._full_groups, strict=True)
        ]

    def clear_split_gradients(self) -> None:
        """Complete `zero_grad`, which reaches only the local tensors of split layers."""
        for parameter in self._local_tensors:
            parameter.grad = None

    @torch.no_grad()
    def share_split_gradients(self) -> None:
        """Give the local tensors their gradients, in the same memory: unscaling and clipping change both."""
        for parameter, local in self._local_tensors.items():
            if parameter.grad is not None:
                if parameter.grad.placements != parameter.placements:
                    parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
                local.grad = local_part(parameter.grad)

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return the groups, and this rank's shard of the state."""
        state = _renumber_state(
            self.sharded.sharded_state_dict(), dict(enumerate(self._stage_indices)), self.param_groups
        )
        for entries in (state[name] for name in BY_PARAMETER if name in state):
            for index, parameter in self._split_parameters.items():
                if (entry := _as_global_shards(entries.get(index), parameter, self._comm)) is not None:
                    entries[index] = entry
        return state

    def load_sharded_state_dict(self, state: dict[str, Any]) -> None:
        """Register this rank's shard of the state as the destination of a checkpoint's tensors."""
        state = dict(state)
        pending_reads = list[tuple[SavedTensor, Any, DTensor]]()

        def local_placeholder(parameter: DTensor, saved: Any) -> Any:
            """Return a placeholder for this rank's part of a saved tensor, which collects the destinations to fill."""
            if isinstance(saved, DTensor):  # a tensor that was read at once is split already
                return local_part(saved)
            if not (isinstance(saved, SavedTensor | Tensor) and is_split(parameter) and saved.shape == parameter.shape):
                return saved
            part = SavedTensor(local_part(parameter).shape, saved.dtype, (), range(saved.ndim))
            pending_reads.append((part, saved, parameter))
            return part

        for name in (name for name in BY_PARAMETER if name in state):
            entries = state[name] = dict(state[name])
            for index, candidate in enumerate(parameters_of(self)):
                if isinstance(candidate, DTensor) and index in entries:
                    entries[index] = mapped(entries[index], partial(local_placeholder, candidate))
        stage_positions = {index: position for position, index in enumerate(self._stage_indices)}
        self.sharded.load_sharded_state_dict(_renumber_state(state, stage_positions, self.optimizer.param_groups))
        for part, saved, parameter in pending_reads:
            for destination, start in part.destinations:
                _read_local(saved, parameter, destination.view(-1), start)

    def overwriting_parameters(self) -> AbstractContextManager[None]:
        """Return the context in which a checkpoint overwrites the parameters that a node's replicas share."""
        return self.sharded.overwriting_parameters()


def _parameter_lists(group: dict[str, Any]) -> dict[str, Any]:
    """Return a group's parameters, and their names if it has them."""
    return {name: group[name] for name in PER_PARAMETER_KEYS if name in group}


def _renumber_state(saved: dict[str, Any], new_indices: dict[int, int], groups: list[dict[str, Any]]) -> dict[str, Any]:
    """Return an optimiser's state dict for these groups, without the parameters that are not in `new_indices`."""
    positions = count()
    state = dict(saved)
    state["param_groups"] = [
        options | _parameter_lists(group) | {"params": [next(positions) for _ in group["params"]]}
        for options, group in zip(saved["param_groups"], groups, strict=True)
    ]
    for name in saved.keys() & BY_PARAMETER:
        kept = (key for key in saved[name] if key in new_indices or not isinstance(key, int))
        state[name] = {new_indices.get(key, key): saved[name][key] for key in kept}
    return state


def _as_global_shards(entry: Any, parameter: DTensor, replicas: MPI.Comm) -> Any:
    """Return the state of a local tensor as shards of the whole parameter's. Collective if it is split by columns."""
    entry = mapped(entry, lambda value: Shard.from_tensor(value) if isinstance(value, Tensor) and value.ndim else value)
    if parameter.placements[0].is_shard(0):
        start = start_of_rows(parameter)
        shape = parameter.shape
        return mapped(
            entry, lambda value: Shard(value.values, start + value.start, shape) if isinstance(value, Shard) else value
        )
    # Consecutive elements of some columns are not consecutive in the whole, so they are joined and cut anew.
    replica_entries = [
        gathered for gathered in allgather_object(mapped(entry, _shard_on_host), replicas) if gathered is not None
    ]
    shards = zip(*(leaves(gathered, Shard) for gathered in replica_entries), strict=True)

    def reshard_by_rows(value: Any) -> Any:
        if not isinstance(value, Shard):
            return value
        flat = value.values.new_empty(local_part(parameter).numel(), device=parameter.device)
        for shard in next(shards):
            flat[shard.start : shard.start + len(shard.values)] = shard.values
        columns = flat.view(local_part(parameter).shape)
        rows = as_shard(DTensor.from_local(columns, parameter.device_mesh, parameter.placements, run_check=False))
        start, stop = (rows.values.numel() * rank // replicas.size for rank in (replicas.rank, replicas.rank + 1))
        return Shard(rows.values.reshape(-1)[start:stop].clone(), rows.start + start, rows.shape)

    return mapped(replica_entries[0], reshard_by_rows) if replica_entries else None


def _shard_on_host(value: Any) -> Any:
    """Return a shard as a flat copy to be pickled: a view would take its whole storage along."""
    if not isinstance(value, Shard):
        return value
    return Shard(value.values.reshape(-1).to("cpu", copy=True), value.start, value.shape)


def _read_local(saved: SavedTensor | Tensor, parameter: DTensor, flat: Tensor, start: int) -> None:
    """Read into `flat` the elements from `start` on of this rank's part of a saved tensor, split as `parameter` is."""
    if parameter.placements[0].is_shard(0):
        read_into(saved, flat, start_of_rows(parameter) + start)
        return
    width = local_part(parameter).shape[1]
    stop = start + len(flat)
    first_column = parameter.device_mesh.get_local_rank() * width
    for row in range(start // width, -(-stop // width)):
        low = max(start, row * width)
        high = min(stop, (row + 1) * width)
        read_into(saved, flat[low - start : high - start], row * parameter.shape[1] + first_column + low % width)
