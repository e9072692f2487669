"""Run a task's model() on all ranks, although none has the memory for its parameters.

Every rank runs the same code on real tensors and draws the same random numbers, so `from_pretrained`, tied weights and
adapters need no special case. Rank 0 keeps its large parameters in temporary files. On the other ranks they all map
the same pages, so their values are garbage until rank 0 sends each rank its shard.
"""

from __future__ import annotations

import gc
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from hpcdl.arrays.device import HOST
from hpcdl.comm.waits import watched
from hpcdl.torch.objects import broadcast_parameters, tensor_problem
from hpcdl.torch.private import shares_storage

if TYPE_CHECKING:
    from mpi4py import MPI

LARGE_BYTES = 64 << 10
"""Smaller parameters are not worth a mapping, of which Linux allows a process 65,530."""


def empty_on_disk(like: Tensor, folder: Path | None = None) -> Tensor:
    """Return an uninitialised CPU tensor whose pages the system may write out; an ordinary one if the disk is full."""
    if like.numel() * like.element_size() >= LARGE_BYTES:
        with suppress(OSError), NamedTemporaryFile(dir=folder) as file:
            return _map_file(file, like)
    return torch.empty(like.shape, dtype=like.dtype, device=HOST.name)


def _map_file(file: IO[bytes], like: Tensor) -> Tensor:
    """Reserve space in a file, and return a tensor of the shape and dtype of `like` that maps it."""
    nbytes = like.numel() * like.element_size()
    if hasattr(os, "posix_fallocate"):  # a full disk would be a bus error later
        os.posix_fallocate(file.fileno(), 0, nbytes)
    else:  # macOS
        while (missing := nbytes - file.seek(0, os.SEEK_END)) > 0:
            file.write(bytes(min(missing, 1 << 20)))
    return torch.from_file(file.name, True, like.numel(), dtype=like.dtype, device=HOST.name).view(like.shape)


def build_outside_memory(make_model: Callable[[], nn.Module], comm: MPI.Intracomm) -> nn.Module:
    """Return the model, whose parameters have their values on rank 0 only (a collective call)."""
    with ExitStack() as stack:
        scratch = None
        with suppress(OSError):
            scratch = stack.enter_context(NamedTemporaryFile()) if comm.rank else None
        evictor = _Evictor(scratch)
        with _reporting_new_parameters(evictor.add):
            model = make_model()
    # What model() has derived from parameters, or has kept outside the model, must have rank 0's values too.
    parameters = {*model.parameters()}
    if any(tensor not in parameters for tensor in evictor.alive().values()):
        gc.collect()
    outside: dict[str, Tensor] = {
        f"parameter {index}": tensor for index, tensor in evictor.alive().items() if tensor not in parameters
    }
    if comm.rank:
        for tensor in outside.values():
            tensor.data = tensor.data.clone()
    for name, module in model.named_modules():
        attributes = (vars(module) | module._buffers).items()
        outside |= {
            f"{name}.{key}": value for key, value in attributes if isinstance(value, Tensor) and value not in parameters
        }
    signatures = {name: (tensor.shape, tensor.dtype) for name, tensor in outside.items() if _is_writable(tensor)}
    all_signatures = watched(comm).allgather(signatures)
    matching = [
        name
        for name in all_signatures[0]
        if all(rank_signatures.get(name) == all_signatures[0][name] for rank_signatures in all_signatures)
    ]
    broadcast_parameters([(name, outside[name].detach()) for name in matching], comm)
    return model


def _is_writable(tensor: Tensor) -> bool:
    return not tensor_problem(tensor) and 0 not in tensor.stride()


class _Evictor:
    """Moves parameters out of memory: each to a file of its own, or all onto the pages of `scratch`."""

    def __init__(self, scratch: IO[bytes] | None) -> None:
        self._scratch = scratch
        self._created: list[weakref.ref[nn.Parameter]] = []
        self._deferred: list[weakref.ref[nn.Parameter]] = []
        self._parameters_by_id: weakref.WeakValueDictionary[int, nn.Parameter] = weakref.WeakValueDictionary()
        self._mapped: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def add(self, parameter: nn.Parameter | None) -> None:
        """Move a parameter, as soon as no other tensor shares its memory: the program may still write through that."""
        if type(parameter) is not nn.Parameter or not parameter.is_cpu or parameter.layout != torch.strided:
            return
        if parameter.nbytes < LARGE_BYTES or not parameter.is_contiguous():
            return
        if id(parameter) not in self._parameters_by_id:
            self._parameters_by_id[id(parameter)] = parameter
            self._created.append(weakref.ref(parameter))
        pending, self._deferred = [*self._deferred, weakref.ref(parameter)], []
        for reference in pending:
            if (candidate := reference()) is None or candidate.untyped_storage() in self._mapped:
                continue
            if shares_storage(candidate):
                self._deferred.append(reference)
                continue
            with suppress(OSError):
                if self._scratch:
                    candidate.data = _map_file(self._scratch, candidate)
                else:
                    candidate.data = empty_on_disk(candidate).copy_(candidate.detach())
                self._mapped.add(candidate.untyped_storage())

    def alive(self) -> dict[int, nn.Parameter]:
        """Return the large parameters that still exist, by the order in which they were made."""
        return {
            number: parameter
            for number, reference in enumerate(self._created)
            if (parameter := reference()) is not None
        }


@contextmanager
def _reporting_new_parameters(add: Callable[[nn.Parameter | None], None]) -> Iterator[None]:
    """Report each parameter that is registered, copied (as in nn.TransformerEncoder) or converted (by `to`)."""
    module_class: Any = nn.Module
    parameter_class: Any = nn.Parameter
    original_apply, original_deepcopy = module_class._apply, parameter_class.__deepcopy__

    def reporting_apply(module: nn.Module, *arguments: Any, **options: Any) -> Any:
        result = original_apply(module, *arguments, **options)
        for parameter in module.parameters(recurse=False):
            add(parameter)
        return result

    def reporting_deepcopy(parameter: nn.Parameter, memo: dict[int, Any]) -> Any:
        add(result := original_deepcopy(parameter, memo))
        return result

    with register_module_parameter_registration_hook(lambda module, name, parameter: add(parameter)):
        module_class._apply, parameter_class.__deepcopy__ = reporting_apply, reporting_deepcopy
        try:
            yield
        finally:
            module_class._apply, parameter_class.__deepcopy__ = original_apply, original_deepcopy
