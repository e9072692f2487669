"""Synchronises torch's nn.SyncBatchNorm under an optimiser that reduces the gradients, but has no model.

An optimiser knows only its parameters. So every such layer is synchronised when it first trains, as it would be under
a process group. That includes the layers of a frozen backbone or a teacher, which have none of those parameters.
"""

from __future__ import annotations

import gc
from functools import cache, wraps
from traceback import walk_stack
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from hpcdl.torch.norm import SyncBatchNorm, synchronise_layers, unsynchronised_layers
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.utils.uncompiled import never_traced

if TYPE_CHECKING:
    from mpi4py import MPI

_communicators: WeakKeyDictionary[Optimizer, MPI.Comm | None] = WeakKeyDictionary()


def synchronise_owners(optimizer: Optimizer, comm: MPI.Comm | None) -> None:
    """Synchronise the layers that train while this optimiser lives: over `comm`, unless they are another's."""
    _wrap_forward()
    _communicators[optimizer] = comm


@cache
def _wrap_forward() -> None:
    """Wrap the method of torch's class. A global forward hook would slow down all modules."""
    torch_forward = nn.SyncBatchNorm.forward

    @wraps(torch_forward)
    def forward(self: Any, input: Tensor) -> Tensor:
        if self.training and unsynchronised_layers(self) and _synchronise_caller(self):
            return SyncBatchNorm.forward(self, input)
        return torch_forward(self, input)

    nn.SyncBatchNorm.forward = forward  # type: ignore[method-assign]


@never_traced
def _synchronise_caller(layer: nn.SyncBatchNorm) -> bool:
    """Synchronise the running modules that have this layer, if an optimiser lives. Return whether it is now."""
    if not _communicators:
        return False
    callers = [frame.f_locals.get("self") for frame, _ in walk_stack(None)]
    modules = dict.fromkeys(caller for caller in reversed(callers) if isinstance(caller, nn.Module))
    outermost = next(module for module in modules if layer in module.modules())
    if comms := _communicators_of(outermost):
        synchronise_layers(outermost, comms[-1])
    return isinstance(layer, SyncBatchNorm)


def _communicators_of(module: nn.Module) -> list[MPI.Comm | None]:
    """Return those of the optimisers with any of the module's parameters, or else those of all; the newest last."""
    parameters = set(module.parameters())
    comms = [comm for optimizer, comm in _communicators.items() if not parameters.isdisjoint(parameters_of(optimizer))]
    if comms:
        return comms
    gc.collect()  # a dropped optimiser that one rank has not freed yet must not make the layer collective there
    return [*_communicators.values()]
