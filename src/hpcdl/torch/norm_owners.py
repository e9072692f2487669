"""Synchronises torch's nn.SyncBatchNorm under an optimiser that reduces the gradients, but has no model.

An optimiser knows only its parameters. So every such layer is synchronised when it first trains, as it would be under
a process group. That includes the layers of a frozen backbone or a teacher, which have none of those parameters.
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
    """Synchronise the running modules that have this layer, if an optimiser lives. Return whether one does."""
    if not _communicators:
        return False
    callers = [frame.f_locals.get("self") for frame, _ in walk_stack(None)]
    modules = dict.fromkeys(caller for caller in reversed(callers) if isinstance(caller, nn.Module))
    outermost = next(module for module in modules if layer in module.modules())
    synchronise_layers(outermost, _communicator_of(outermost))
    return isinstance(layer, SyncBatchNorm)


def _communicator_of(module: nn.Module) -> MPI.Comm | None:
    """Return that of the newest optimiser with any of the module's parameters, or else that of the newest of all."""
    parameters = set(module.parameters())
    comms = [comm for optimizer, comm in _communicators.items() if not parameters.isdisjoint(parameters_of(optimizer))]
    return (comms or [*_communicators.values()])[-1]
