"""Copies of the model and the task's functions for the checks at the start, which throw them away."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from hpcdl.torch.random_states import keeping_random_states
from hpcdl.train.data.randomness import find_generators, preserving_generators

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task

PERTURBATION = 0.3
"""The noise on a layer's output for inputs of size 1. More would make deep models amplify their rounding errors."""
COPIED_BYTES = 256 << 20
"""How much more of a model's frozen parameters than of its trainable ones is copied."""


class ProbeError(ValueError):
    """A check cannot run without touching the model that is to be trained."""


def copy_of(model: nn.Module) -> nn.Module:
    """Return a model that shares only `shared_parameters` with this one. Raise ProbeError if it cannot be copied."""
    shared = shared_parameters(model).values()
    try:
        memo = _tensor_copies(model) | {id(parameter): _alias(parameter) for parameter in shared}
        duplicate = deepcopy(model, memo)
    except Exception as error:
        raise ProbeError(f"copy.deepcopy fails on the model ({type(error).__name__}: {error})") from error
    if {*model.modules(), *model.parameters()} & {*duplicate.modules(), *duplicate.parameters()} - {*shared}:
        raise ProbeError("copy.deepcopy of the model returns some of its own modules or parameters")
    for module in duplicate.modules():
        if shared:  # an override may merge an adapter into them, as loralib's does
            vars(module).update(train=partial(nn.Module.train, module), eval=partial(nn.Module.eval, module))
        for functions in (vars(module), module._forward_hooks, module._forward_pre_hooks):
            for key, function in [*functions.items()]:
                if isinstance(function, FunctionType) and function.__closure__:
                    functions[key] = _bound_to_copies(function, memo)
    return duplicate


def shared_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return by name the largest frozen parameters, such as an adapter's base, for whose copy a GPU may have no room.

    The others are copied, since `forward` may write to them, as to a teacher that is a moving average.
    """
    embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    renormalised = {module.weight for module in embeddings if module.max_norm}
    parameters = {name: each for name, each in model.named_parameters() if not nn.parameter.is_lazy(each)}
    sizes = {name: each.numel() * each.element_size() for name, each in parameters.items()}
    frozen = [name for name, each in parameters.items() if not each.requires_grad and each not in renormalised]
    room = COPIED_BYTES + sum(sizes[name] for name, each in parameters.items() if each.requires_grad)
    shared = {}
    for name in sorted(frozen, key=sizes.__getitem__):
        room -= sizes[name]
        if room < 0:
            shared[name] = parameters[name]
    return shared


def _alias(parameter: nn.Parameter) -> nn.Parameter:
    """Return a frozen parameter on the same memory. Only its own library could make one of a quantised type."""
    return nn.Parameter(parameter.detach(), requires_grad=False) if type(parameter) is nn.Parameter else parameter


def _tensor_copies(model: nn.Module) -> dict[int, Any]:
    """Return the copies that `deepcopy` cannot make, by the id of their originals."""
    copies: dict[int, Any] = {}
    for module in model.modules():
        for tensor in (*vars(module).values(), *module.buffers(recurse=False), *module.parameters(recurse=False)):
            if not isinstance(tensor, Tensor):
                continue
            if isinstance(tensor, nn.UninitializedBuffer):
                kind: Any = type(tensor)
                copies[id(tensor)] = kind(False, tensor.device, tensor.dtype)
            elif not tensor.is_leaf:  # such as the weight of torch's first weight_norm
                copies[id(tensor)] = tensor.detach().clone()
    return copies


def _bound_to_copies(function: FunctionType, copies: dict[int, Any]) -> FunctionType:
    """Return a hook that writes to the copy. `deepcopy` leaves one such as `lambda *_: self.save()` on the original."""
    cells = []
    for cell in function.__closure__ or ():
        value = None if cell == CellType() else cell.cell_contents
        if isinstance(value, MethodType) and id(value.__self__) in copies:  # such as the `forward` that it wraps
            cells.append(CellType(MethodType(value.__func__, copies[id(value.__self__)])))
        else:
            cells.append(CellType(copies[id(value)]) if id(value) in copies else cell)
    bound = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, tuple(cells))
    bound.__kwdefaults__ = function.__kwdefaults__
    return bound


@contextmanager
def throwaway(model: nn.Module) -> Iterator[nn.Module]:
    """Yield a copy of the model. Inside, a call of the model itself raises ProbeError."""
    duplicate = copy_of(model)
    with ExitStack() as stack:
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):  # which takes no hook
                stack.enter_context(module.register_forward_pre_hook(_refuse_call, prepend=True))
        try:
            yield duplicate
        finally:
            free(duplicate)


class Access(NamedTuple):
    """How the checks get at a model. The defaults suit one that is whole on this rank."""

    copied: Callable[[nn.Module], AbstractContextManager[nn.Module]] = throwaway
    """Yields the model to run; `nullcontext` if it is a copy already."""
    parameters: Callable[[nn.Module], Iterable[Tensor]] = nn.Module.parameters
    """Returns those of the copy's parameters that this rank can perturb."""
    anywhere: Callable[[bool], bool] = bool
    """Returns whether a condition holds on any of the ranks that must run the same passes."""


def without_copy(error: ProbeError) -> Access:
    """Return the access to a model that could not be copied."""

    def fail(model: nn.Module) -> NoReturn:
        raise error

    return Access(copied=fail)


def free(duplicate: nn.Module) -> None:
    """Give back the memory of a copy's parameters now, as reference cycles may keep the copy itself."""
    for parameter in duplicate.parameters():
        if type(parameter) is nn.Parameter and parameter.layout == torch.strided:
            parameter.data = parameter.new_empty(0)


def _refuse_call(*_: object) -> NoReturn:
    raise ProbeError("the function runs the task's model by another name than its argument")


@contextmanager
def probing(task: Task) -> Iterator[Task]:
    """Yield the task with copies of the functions that are objects. Inside, nothing is compiled or differentiated.

    Afterwards the random generators are as before.
    """
    functions = {name: getattr(task, name) for name in ("loss", "measure", "predict", "metrics")}
    with keeping_random_states(), preserving_generators(find_generators(functions)), _eager(), torch.no_grad():
        yield replace(task, **{name: _copied(function) for name, function in functions.items()})


def _copied(function: Any) -> Any:
    """Return a function whose calls leave the attributes of this one alone, such as a loss module's buffers."""
    if isinstance(function, partial):
        return partial(_copied(function.func), *map(_copied, function.args), **function.keywords)
    if isinstance(function, nn.Module):
        return copy_of(function)
    if isinstance(function, MethodType):
        is_module = isinstance(function.__self__, nn.Module)
        return MethodType(function.__func__, _copied(function.__self__)) if is_module else function
    return copy(function) if callable(function) else function


def _eager() -> AbstractContextManager[Any]:
    """Return a context without torch.compile, which would take long and count towards the limit of recompilations."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()


@torch.no_grad()
def perturb(parameters: Iterable[Tensor], seed: int = 0, size: float = PERTURBATION) -> None:
    """Add noise to a copy's trainable parameters. A head of zeros gives all samples one loss, which hides any fault."""
    for parameter in parameters:
        if parameter.requires_grad and parameter.is_floating_point() and not nn.parameter.is_lazy(parameter):
            inputs = parameter.shape[1:].numel() if parameter.ndim > 1 else 10
            generator = torch.Generator(parameter.device).manual_seed(seed := seed + 1)
            noise = torch.randn(parameter.shape, generator=generator, dtype=parameter.dtype, device=parameter.device)
            parameter.add_(_sharded_as(parameter, noise), alpha=size / max(1, inputs) ** 0.5)


def _sharded_as(parameter: Any, full_tensor: Tensor) -> Tensor:
    """Return this rank's part of a tensor that all ranks have, if the parameter is sharded."""
    if not hasattr(parameter, "to_local"):
        return full_tensor
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(full_tensor, parameter.device_mesh, parameter.placements, src_data_rank=None)
