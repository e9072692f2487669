"""Parameters whose all-gather continues after `step()` has returned. Any use of one first waits for its values.

Until then the parameter is guarded: its class is `Incoming`, which intercepts all of torch's functions and methods. A
hook on all modules covers native code that a module passes its parameters to. Where neither would intercept a use, the
step itself waits.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

from hpcdl.comm.signals import signals_postponed
from hpcdl.torch.calls import CallQueue, Ticket
from hpcdl.torch.private import as_plain_tensors, before_compiling, in_trace, in_transform, leaves_in

_METADATA = {
    *(
        "grad",
        "_grad",
        "requires_grad",
        "requires_grad_",
        "is_leaf",
        "grad_fn",
        "grad_dtype",
        "_version",
        "retains_grad",
    ),
    *("shape", "size", "ndim", "dim", "numel", "nelement", "stride", "__len__", "layout", "is_contiguous", "is_sparse"),
    *("dtype", "itemsize", "element_size", "nbytes", "is_floating_point", "is_complex"),
    *("device", "is_cpu", "is_cuda", "is_meta", "get_device"),
}
"""The properties and methods that do not depend on the values."""


class Arrival:
    """The all-gather in flight of one block of parameters. `ticket` is its handle in the queue."""

    def __init__(self, parameters: Sequence[Tensor], queue: CallQueue, ticket: Ticket) -> None:
        self._parameters = parameters
        self.queue = queue
        self.ticket = ticket
        self.is_guarded = False

    def guard(self) -> None:
        """Make the first use of any of the parameters wait for the all-gather."""
        self.is_guarded = True
        before_compiling(_wait_before_compiling)
        with _lock:
            if not _hooks:
                _hooks.append(register_module_forward_pre_hook(_before_forward))
            for parameter in self._parameters:
                _arrivals[id(parameter)] = self
                parameter.__class__ = Incoming

    @property
    def is_done(self) -> bool:
        """Whether `wait_for_values` would return at once."""
        return self.ticket.is_done

    def wait_for_values(self) -> None:
        """Wait for the all-gather, but leave the parameters guarded."""
        self.queue.wait(self.ticket)

    def release(self) -> None:
        """Stop guarding the parameters, whose values have arrived."""
        self.wait()

    def before_forward(self, module: nn.Module) -> None:
        """Wait and release, before the forward pass of a module that owns one of the parameters."""
        self.wait_for_values()
        self.release()

    def look_up(self, arguments: Sequence[Any], options: dict[str, Any]) -> Tensor | None:
        """Return the result of `functional.embedding`, or None to treat it as any other function."""
        return None

    def after_use(self, result: Any) -> None:
        """Called with the result of the function that ended the guard. Subclasses override it."""

    def wait(self) -> None:
        """Wait for the values, and make the parameters ordinary ones again."""
        self.wait_for_values()
        self.unguard()

    def unguard(self) -> None:
        """Make the parameters ordinary ones again."""
        with signals_postponed(), _lock:
            for parameter in self._parameters:
                if _arrivals.get(id(parameter)) is self:
                    parameter.__class__ = nn.Parameter
                    del _arrivals[id(parameter)]
            if _hooks and not _arrivals:
                _hooks.pop().remove()


_arrivals: dict[int, Arrival] = {}
"""By the id of each `Incoming` parameter, in the order of the all-gathers."""
_hooks: list[Any] = []
_lock = threading.Lock()


class Incoming(nn.Parameter):
    """A parameter whose new values may not have arrived."""

    def __new__(cls, data: Tensor | None = None, requires_grad: bool = True) -> Any:
        """`type(p)(data)` makes an ordinary parameter."""
        wait_for([data])
        return nn.Parameter(torch.empty(0) if data is None else data, requires_grad)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a function of torch, after waiting for the `Incoming` arguments unless it only uses their metadata."""
        name = getattr(func, "__name__", "")
        kwargs = kwargs or {}
        if name in ("__get__", "__set__", "__delete__"):
            name = getattr(func.__self__, "__name__", "data")
        if name in _METADATA and args and type(args[0]) is Incoming and func is not torch.autograd.grad:
            with signals_postponed(), as_plain_tensors():  # a handler's reads would go unseen
                return func(*args, **kwargs)
        arrivals = _arrivals_of(leaves_in((args, kwargs)))
        if (
            func is nn.functional.embedding
            and len(arrivals) == 1
            and (rows := arrivals[0].look_up(args, kwargs)) is not None
        ):
            return rows
        if not arrivals:  # it is in a container that torch's pytree does not know
            wait_for_all()
        for arrival in arrivals:
            arrival.wait()
        result = func(*args, **kwargs)
        for arrival in arrivals:
            arrival.after_use(result)
        return result

    def as_subclass(self, cls: Any) -> Any:
        """torch does not report this method to `__torch_function__`."""
        wait_for([self])
        return Tensor.as_subclass(self, cls)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        wait_for([self])
        return self.__deepcopy__(memo)


def _arrivals_of(values: Iterable[Any]) -> list[Arrival]:
    if not _arrivals:
        return []
    return [*dict.fromkeys(arrival for value in values if (arrival := _arrivals.get(id(value))))]


def wait_for(values: Iterable[Any]) -> None:
    """Wait for the `Incoming` parameters among the values."""
    for arrival in _arrivals_of(values):
        arrival.wait()


def wait_for_all() -> None:
    """Wait for all `Incoming` parameters of this process."""
    for arrival in dict.fromkeys(_arrivals.copy().values()):
        arrival.wait()


def _wait_before_compiling(_: object = None) -> None:
    """Wait for all parameters: Dynamo cannot trace a wait, so it must see neither the class nor the hook."""
    wait_for_all()


def _before_forward(module: nn.Module, _: object) -> None:
    """The pre-hook of all modules: wait for what this one needs, and release the all-gathers that have ended."""
    if isinstance(module, torch.jit.ScriptModule) or in_transform() or in_trace():
        wait_for_all()
    if not module.training:  # torch's transformer layers take another path if a parameter below them is of a subclass
        wait_for(module.parameters())
    for arrival in _arrivals_of(module._parameters.values()):
        arrival.before_forward(module)
    for arrival in dict.fromkeys(_arrivals.copy().values()):
        if not arrival.is_done:
            arrival.queue.poll()
            break
        arrival.release()
