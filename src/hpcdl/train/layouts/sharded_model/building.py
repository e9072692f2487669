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


def on_disk(like: Tensor, folder: Path | None = None) -> Tensor:
    """Return an uninitialised CPU tensor whose pages the system may write out; an ordinary one if the disk is full."""
    if like.numel() * like.element_size() >= LARGE_BYTES:
        with suppress(OSError), NamedTemporaryFile(dir=folder) as file:
            return _mapping(file, like)
    return torch.empty(like.shape, dtype=like.dtype, device=HOST.name)


def _mapping(file: IO[bytes], like: Tensor) -> Tensor:
    nbytes = like.numel() * like.element_size()
    if hasattr(os, "posix_fallocate"):  # a full disk would be a bus error later
        os.posix_fallocate(file.fileno(), 0, nbytes)
    else:  # macOS
        while (missing := nbytes - file.seek(0, os.SEEK_END)) > 0:
            file.write(bytes(min(missing, 1 << 20)))
    return torch.from_file(file.name, True, like.numel(), dtype=like.dtype, device=HOST.name).view(like.shape)


def build(make_model: Callable[[], nn.Module], comm: MPI.Intracomm) -> nn.Module:
    """Return the model, whose parameters have their values on rank 0 only (a collective call)."""
    with ExitStack() as stack:
        scratch = None
        with suppress(OSError):
            scratch = stack.enter_context(NamedTemporaryFile()) if comm.rank else None
        evicted = _Evicted(scratch)
        with _watching(evicted.add):
            model = make_model()
    # What model() has derived from parameters, or has kept outside the model, must have rank 0's values too.
    own = {*model.parameters()}
    if any(each not in own for each in evicted.alive().values()):
        gc.collect()
    others: dict[str, Tensor] = {f"parameter {at}": each for at, each in evicted.alive().items() if each not in own}
    for each in others.values() if comm.rank else ():
        each.data = each.data.clone()
    for name, module in model.named_modules():
        held = (vars(module) | module._buffers).items()
        others |= {f"{name}.{key}": each for key, each in held if isinstance(each, Tensor) and each not in own}
    kinds = {name: (each.shape, each.dtype) for name, each in others.items() if _is_writable(each)}
    everybody = watched(comm).allgather(kinds)
    alike = [name for name in everybody[0] if all(each.get(name) == everybody[0][name] for each in everybody)]
    broadcast_parameters([(name, others[name].detach()) for name in alike], comm)
    return model


def _is_writable(tensor: Tensor) -> bool:
    return not tensor_problem(tensor) and 0 not in tensor.stride()


class _Evicted:
    """Moves parameters out of memory: each to a file of its own, or all onto the pages of `scratch`."""

    def __init__(self, scratch: IO[bytes] | None) -> None:
        self._scratch = scratch
        self._seen: list[weakref.ref[nn.Parameter]] = []
        self._waiting: list[weakref.ref[nn.Parameter]] = []
        self._known: weakref.WeakValueDictionary[int, nn.Parameter] = weakref.WeakValueDictionary()
        self._mapped: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def add(self, parameter: nn.Parameter | None) -> None:
        """Move a parameter, as soon as no other tensor shares its memory: the program may still write through that."""
        if type(parameter) is not nn.Parameter or not parameter.is_cpu or parameter.layout != torch.strided:
            return
        if parameter.nbytes < LARGE_BYTES or not parameter.is_contiguous():
            return
        if id(parameter) not in self._known:
            self._known[id(parameter)] = parameter
            self._seen.append(weakref.ref(parameter))
        waiting, self._waiting = [*self._waiting, weakref.ref(parameter)], []
        for reference in waiting:
            if (each := reference()) is None or each.untyped_storage() in self._mapped:
                continue
            if shares_storage(each):
                self._waiting.append(reference)
                continue
            with suppress(OSError):
                each.data = _mapping(self._scratch, each) if self._scratch else on_disk(each).copy_(each.detach())
                self._mapped.add(each.untyped_storage())

    def alive(self) -> dict[int, nn.Parameter]:
        """Return the large parameters that still exist, by the order in which they were made."""
        return {number: each for number, reference in enumerate(self._seen) if (each := reference()) is not None}


@contextmanager
def _watching(add: Callable[[nn.Parameter | None], None]) -> Iterator[None]:
    """Report each parameter that is registered, copied (as in nn.TransformerEncoder) or converted (by `to`)."""
    module_class: Any = nn.Module
    parameter_class: Any = nn.Parameter
    convert, copy = module_class._apply, parameter_class.__deepcopy__

    def converted(module: nn.Module, *arguments: Any, **options: Any) -> Any:
        result = convert(module, *arguments, **options)
        for each in module.parameters(recurse=False):
            add(each)
        return result

    def copied(parameter: nn.Parameter, memo: dict[int, Any]) -> Any:
        add(result := copy(parameter, memo))
        return result

    with register_module_parameter_registration_hook(lambda module, name, parameter: add(parameter)):
        module_class._apply, parameter_class.__deepcopy__ = converted, copied
        try:
            yield
        finally:
            module_class._apply, parameter_class.__deepcopy__ = convert, copy
