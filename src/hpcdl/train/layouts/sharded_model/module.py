"""A model under torch's `fully_shard`, with the hooks that make its gradients those of a plain loop.

A block is a part of the model that is gathered and sharded as one unit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import fields, is_dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import hpcdl
from hpcdl.arrays.device import Device
from hpcdl.comm.communicators import own_communicator
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.comm.waits import watched
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.checkpoint.lazy import mapped
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.train.layouts.sharded_model.blocks import check_shardable, replicated_parameters
from hpcdl.train.layouts.sharded_model.casts import Casts
from hpcdl.train.layouts.sharded_model.inputs import WritableInputs
from hpcdl.train.layouts.sharded_model.prefetch import Prefetch
from hpcdl.train.layouts.sharded_model.shards import local, scatter, share_memory
from hpcdl.train.task.blocks import blocks_of

if TYPE_CHECKING:
    from mpi4py import MPI

T = TypeVar("T")
END, CONSTANT = -1, -2
"""The positions of a rank other than a block's index: it has finished, or its loss is a constant."""


class _Root(nn.Module):
    """The root of `fully_shard`. Its forward pass calls a task function, which may use the model in any way."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, function: Callable[[], T]) -> T:
        return function()


class ShardedModel:
    """Shards a model in place, with rank 0's values. The constructor and all methods are collective calls.

    Each block is gathered for its own forward and backward pass, and all other parameters for the whole of `run`.
    `shards` are frozen parameters of another sharded model, by name, whose memory this one is to use.
    """

    def __init__(
        self,
        model: nn.Module,
        mesh: DeviceMesh,
        device: Device,
        comm: MPI.Intracomm,
        shards: Mapping[str, Tensor] | None = None,
    ) -> None:
        with raise_on_all_ranks(comm, ValueError):
            check_shardable(model)
        signatures = {
            name: f"{parameter.dtype} {tuple(parameter.shape)}" for name, parameter in model.named_parameters()
        }
        require_equal(comm, "parameters", signatures, ValueError)
        self.model, self.comm, self.blocks = model, comm, blocks_of(model)
        self.replicated = replicated_parameters(model, self.blocks.values())
        self._root: Any = _Root(model)
        self._indices = {name: index for index, name in enumerate(signatures)}
        self._has_gradient, self._hooked = np.zeros(len(signatures)), set[int]()
        self._casts = Casts()
        self._units: dict[Any, list[Tensor]] = {}
        """The modules under `fully_shard`, each with its sharded parameters."""
        self._take_gradient: Callable[[str, Tensor], None] | None = None
        self._shared_names = {*(shards or ())}
        self._shard(mesh, device, shards or {})

    def _shard(self, mesh: DeviceMesh, device: Device, shards: Mapping[str, Tensor]) -> None:
        """Apply `fully_shard` to each block and then to the root, and scatter rank 0's values."""
        model, comm, replicated = self.model, self.comm, {*self.replicated}
        for parameter in model.parameters():
            parameter.data = parameter.data.to(device.name) if parameter in replicated else parameter.data.contiguous()
        broadcast_parameters([pair for pair in model.named_parameters() if pair[1] in replicated], comm)
        wire = watched(comm).Dup()
        for number, (prefix, unit) in enumerate([*self.blocks.items(), ("", model)]):
            full_tensors = {}
            for name, parameter in unit.named_parameters(prefix):
                if parameter not in replicated and not isinstance(parameter, DTensor):
                    full_tensors[name] = None if comm.rank else parameter.data
            module: Any = self._root if unit is model else unit
            if unit is not model:
                module.register_forward_hook(lambda module, inputs, output: mapped(output, _clone_if_view))
                writable = WritableInputs(module)
            with raise_on_all_ranks(comm, ValueError):
                fully_shard(module, mesh=mesh, reshard_after_forward=unit is not model, ignored_params=replicated)
            if unit is not model:
                writable.enclose()
                module.register_forward_pre_hook(
                    lambda *_, number=number: self.check_same_position(number), prepend=True
                )
                self._casts.watch(module)
            if hasattr(module, "set_reduce_scatter_unused_params"):  # else all ranks must use the same parameters
                module.set_reduce_scatter_unused_params(True, recurse=False)
            module.register_forward_pre_hook(partial(self._hook_gathered_parameters, [*full_tensors]))
            for name, full_tensor in full_tensors.items():
                if name in shards:
                    share_memory(model.get_parameter(name), shards[name])
                else:
                    scatter(full_tensor, model.get_parameter(name), wire)
            self._units[module] = [model.get_parameter(name) for name in full_tensors]
        wire.Free()

    def free(self) -> None:
        """Give back the memory of its own shards, which the garbage collector does not do after a forward pass."""
        for name, parameter in self.model.named_parameters():
            if isinstance(parameter, DTensor) and name not in self._shared_names:
                local(parameter).untyped_storage().resize_(0)

    def prefetch(self) -> None:
        """Gather each block while the one before it computes, in the forward and the backward pass."""
        Prefetch(self._root, [*self.blocks.values()])

    def reduce_by(self, make: Callable[[list[Tensor]], Any]) -> None:
        """Replace each block's reduce-scatter of the gradients by what `make` returns for its sharded parameters."""
        for module, parameters in self._units.items():
            module.set_custom_reduce_scatter(make(parameters))

    def divert_gradients(self, take: Callable[[str, Tensor], None], on_block: Callable[[], None]) -> None:
        """Turn off the reduction: `take` gets the name and the gathered copy of each parameter with a gradient.

        All ranks call `on_block` when the backward pass comes to a block.
        """

        def hook_backward(module: nn.Module, inputs: Any, output: Any) -> None:
            if tensors := [tensor for tensor in _tensors_in(output) if tensor.requires_grad]:
                torch.autograd.graph.register_multi_grad_hook(tensors, lambda _: on_block(), mode="any")

        self._take_gradient = take
        self._root.set_requires_gradient_sync(False)
        for block in self.blocks.values():
            block.register_forward_hook(hook_backward)

    def _hook_gathered_parameters(self, names: list[str], *_: object) -> None:
        """Hook the gathered parameters to learn which get a gradient, as `fully_shard` gives the others zeros."""
        for name in names:
            if (index := self._indices[name]) not in self._hooked:
                gathered: Any = self.model.get_parameter(name)
                if gathered.requires_grad:
                    gathered.register_post_accumulate_grad_hook(partial(self._on_gradient, name))
                    self._hooked.add(index)

    def _on_gradient(self, name: str, gathered: Tensor) -> None:
        self._has_gradient[self._indices[name]] = 1
        if self._take_gradient:
            self._take_gradient(name, gathered)

    def check_same_position(self, position: int = END) -> None:
        """Raise MismatchError unless all ranks are at the same block, or else they would gather the wrong one."""
        positions = np.zeros(self.comm.size, np.int64)
        positions[self.comm.rank] = position
        hpcdl.allreduce(positions, own_communicator(self.comm))  # where it meets a rank in a batch norm
        if CONSTANT in positions:
            raise in_step(
                MismatchError(
                    f"with --shard model the loss must come from the model's output, but on rank {positions.argmin()} "
                    "it is a constant or made of blocks' parameters: for a batch without targets return (sum, 0)"
                )
            )
        if differing := np.flatnonzero(positions != positions[0]).tolist():
            activities = [*(f"runs {name}" for name in self.blocks), "has finished"]
            raise in_step(
                MismatchError(
                    f"with --shard model all ranks must run the same blocks, but rank 0 {activities[positions[0]]} "
                    f"while rank {differing[0]} {activities[positions[differing[0]]]}: name the classes that always "
                    "run in the model's _no_split_modules, or use --shard optimizer"
                )
            )

    def loss(self, function: Callable[[], tuple[Tensor, float]]) -> tuple[Tensor, float]:
        """Run a forward pass that is to be followed by its backward pass."""

        def checked_loss() -> tuple[Tensor, float]:
            value, count = function()
            self.check_same_position(CONSTANT if isinstance(value, DTensor) else END)
            return _clone_if_view(value), count

        result: tuple[Tensor, float] = self._root(checked_loss)
        return result

    def recasting(self, dtype: torch.dtype | None) -> AbstractContextManager[object]:
        """Return a context in which autograd does not keep the blocks' weights that autocast has cast to this type."""
        return self._casts.dropped(dtype) if dtype else nullcontext()

    def run(self, function: Callable[[], T]) -> T:
        """Call a function that runs the model without gradients."""
        try:
            with torch.no_grad():
                result: T = self._root(lambda: [function()]).pop()
                return result
        finally:
            modules: list[Any] = [*self.blocks.values(), self._root]
            for module in modules:
                module.reshard()

    def finish_gradients(self) -> None:
        """Average the gradients of replicated parameters, and drop those of parameters that no rank has used."""
        parameters = [*self.model.parameters()]
        for index, parameter in enumerate(parameters):
            if not isinstance(parameter, DTensor):
                self._has_gradient[index] = parameter.grad is not None
        for parameter, is_used in zip(parameters, hpcdl.allreduce(self._has_gradient, self.comm), strict=True):
            if not is_used:
                parameter.grad = None
            elif not isinstance(parameter, DTensor):
                parameter.grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.contiguous()
                hpcdl.allreduce(parameter.grad.view(-1), self.comm)
                parameter.grad /= self.comm.size
        self._has_gradient[:] = 0


def _tensors_in(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item)
    elif is_dataclass(value):
        yield from _tensors_in([getattr(value, item.name) for item in fields(value)])


def _clone_if_view(output: Any) -> Any:
    """Copy a view: changing it in place would drop the hook that gathers the parameters for the backward pass."""
    return output.clone() if isinstance(output, Tensor) and output.requires_grad and output._is_view() else output
