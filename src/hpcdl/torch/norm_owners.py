"""Synchronises torch's nn.SyncBatchNorm under an optimiser that reduces the gradients, but has no model.

An optimiser knows only its parameters. So a layer is synchronised when it first trains, if it has one of them, or a
module that is calling it has. That includes layers that are frozen or have no parameters.
"""

from __future__ import annotations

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
    """Synchronise the layers over `comm` in each module that trains with any of this optimiser's parameters."""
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
    """Synchronise the outermost running module that has this layer and an optimiser. Return whether there is one."""
    callers = [frame.f_locals.get("self") for frame, _ in walk_stack(None)]
    modules = dict.fromkeys(caller for caller in reversed(callers) if isinstance(caller, nn.Module))
    for module in modules:
        if layer not in module.modules():
            continue
        parameters = set(module.parameters())
        for optimizer, comm in reversed([*_communicators.items()]):
            if not parameters.isdisjoint(parameters_of(optimizer)):
                synchronise_layers(module, comm)
                return isinstance(layer, SyncBatchNorm)
    return False
