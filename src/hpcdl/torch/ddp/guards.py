"""What a wrapper does outside its reductions: it owns its reducer, and watches the optimisers' steps."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any, Protocol
from weakref import WeakSet

from torch import Tensor
from torch.compiler import is_dynamo_compiling
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcdl.errors import HpcdlError
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.ddp.reducer import UNREDUCED_STEP, Reducer, clock, reducers_of
from hpcdl.torch.ddp.status import Status
from hpcdl.torch.private import accumulates_into, in_transform, outside_modes, running_steps
from hpcdl.utils.uncompiled import never_compiled, never_traced

_watches: dict[int, weakref.ref[ReductionWatch]] = {}
"""Of the wrappers with several ranks. Every step reads this, and a WeakSet is slow to iterate."""
_stepped_at: dict[int, int] = {}
"""By the id of an optimiser, the time of its last step."""


class Ownership:
    """Only a wrapper and its shallow copies hold this. `nested` are the reducers of the wrappers inside its module."""

    def __init__(self, reducer: Reducer, nested: Collection[Reducer]) -> None:
        never_traced(Ownership)  # else torch.compile guards on the clock, and compiles each forward pass again
        self._reducer = reducer
        self._link = Link(reducer)
        reducer.last_used = next(clock)
        others = [each for each in reducers_of(*reducer.parameters()) if each is not reducer and each not in nested]
        for other in others:
            if other.is_dropped:
                other.is_replaced = True
                other.parameter_hooks.remove()
            if other.last_used:  # else it is an optimiser's
                other.rivals.append(weakref.ref(reducer))
                reducer.rivals.append(weakref.ref(other))
        weakref.finalize(self, Link.drop, weakref.ref(self._link)).atexit = False

    def output_hook(self, begin: Callable[[Any], None], is_training: bool) -> Callable[..., None]:
        """Note a forward pass, and return the hook for its outputs, which calls `begin(reducer)`."""
        reducer = self._reducer
        link = self._link
        reducer.last_used = next(clock)
        link.forward_at = reducer.reductions
        sync = reducer.sync
        is_requested = sync.enabled and sync.required
        if is_training or not is_requested:  # an evaluation does not end a series of local steps
            sync.is_local = not is_requested
        link.watch.requested_at = reducer.last_used if is_requested else 0
        return partial(link.begin_backward, begin, is_training)


@never_compiled
class Link:
    """What the hooks on a wrapper's outputs hold in place of its reducer."""

    def __init__(self, reducer: Reducer) -> None:
        self._reducer: Reducer | None = reducer
        self.forward_at = -1
        """The reducer's count of `reductions` at the last forward pass."""
        self.watch = ReductionWatch(reducer)

    @staticmethod
    def drop(reference: weakref.ref[Link]) -> None:
        """Release the reducer of a wrapper that is gone, unless a forward pass still awaits its reduction."""
        if (self := reference()) and (reducer := self._reducer):
            reducer.is_dropped = True
            if not self._is_due(reducer):
                self._reducer = None

    def _is_due(self, reducer: Reducer) -> bool:
        """Return whether the last forward pass has had no reduction, and no other wrapper has been used since."""
        rivals = [each for rival in reducer.rivals if (each := rival())]
        is_replaced = reducer.is_replaced or any(each.last_used > reducer.last_used for each in rivals)
        return self.forward_at == reducer.reductions and not is_replaced

    def begin_backward(self, begin: Callable[[Any], None], is_training: bool, *_: object) -> None:
        """The hook on the outputs: call `begin(reducer)`, unless the wrapper is gone and nothing is due.

        A pass that only takes a derivative is left alone.
        """
        reducer = self._reducer
        if reducer is None:
            return
        if not accumulates_into(reducer.all_parameters()):
            if is_training and not in_transform():
                reducer.keep_sample()
            return
        self.watch.requested_at = 0
        if reducer.is_dropped and not self._is_due(reducer):
            self._reducer = None
            return
        is_first_output = reducer.final_callback() is None
        reducer.is_eval_pass = not is_training and (is_first_output or reducer.is_eval_pass)
        reducer.control.may_be_derivative = reducer.is_eval_pass
        begin(reducer)


@never_compiled
class ReductionWatch:
    """Stops an optimiser's step on a wrapper's unreduced gradients, unless they are the same on all ranks."""

    def __init__(self, reducer: Reducer) -> None:
        self.requested_at = 0
        """The time of the last forward pass; 0 if that was under `no_sync()`, or a training pass has reached it."""
        self._reducer = weakref.ref(reducer)
        if reducer.comm.size > 1:
            _hook_optimizers()
            _watches[id(self)] = weakref.ref(self)
            weakref.finalize(self, _watches.pop, id(self), None).atexit = False

    @staticmethod
    def before_step(optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        """The hook of all optimisers. With a closure, the check comes after each call of that."""
        if is_dynamo_compiling():  # it would break the optimiser's graph
            return None
        if not _watches or hasattr(optimizer, "synchronize"):  # such an optimiser reduces by itself
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            ReductionWatch._check_all(optimizer, None)
        elif isinstance(closure, FunctionType | MethodType | partial) and running_steps() == 1:
            return with_gradients(args, kwargs, partial(ReductionWatch._check_all, optimizer, in_closure=True))
        return None

    @staticmethod
    def _check_all(optimizer: Optimizer, loss: Any, *, in_closure: bool = False) -> Any:
        """Check the wrappers that have had no reduction since the optimiser's last step, and return the loss."""
        key = id(optimizer)
        if key not in _stepped_at:
            weakref.finalize(optimizer, _stepped_at.pop, key, None).atexit = False
        last_step = _stepped_at.get(key, 0)
        _stepped_at[key] = next(clock)
        for reference in [*_watches.values()]:
            watch = reference()
            reducer = watch and watch._reducer()
            if not (watch and reducer) or reducer.is_dropped:
                continue
            if reducer.reduced_at <= last_step or reducer.final_callback() is not None:
                watch._check_step(reducer, optimizer, last_step, in_closure=in_closure)
        return loss

    def _check_step(self, reducer: Reducer, optimizer: Optimizer, last_step: int, *, in_closure: bool) -> None:
        """Raise if the optimiser has had no reduction of this wrapper, and its gradients differ between the ranks.

        The program may have averaged them by itself, so a step with gradients is a collective call. One without is only
        counted, since all ranks may skip a batch. The next exchange compares the counts.
        """
        groups = optimizer.param_groups
        parameters = [each for group in groups for each in group["params"] if id(each) in reducer.index_of]
        if not parameters:
            return
        if reducer.is_reducing():
            raise _step_in_backward(reducer, optimizer, parameters[0])
        reducers = reducers_of(*parameters)
        is_nested = not in_closure and running_steps() > 1
        if is_nested or any(each.reduced_at > last_step for each in reducers):
            return
        # torch.distributed.checkpoint creates an optimiser's state by a step with a learning rate of zero.
        if all(group.get("lr") == 0 for group in groups):
            return
        is_local = any(each.sync.is_local or not (each.sync.enabled and each.sync.required) for each in reducers)
        gradients = 0 if is_local else _checksum_of_gradients(parameters)
        if reducer.join:  # the ranks need not take equally many steps, and those that have finished would not answer
            if gradients:
                raise HpcdlError(UNREDUCED_STEP)
            return
        reducer.idle_steps += 1
        reducer.has_missed |= not is_local and self.requested_at > last_step
        if gradients:
            reducer.exchange_status(Status(gradients=gradients))


def _checksum_of_gradients(parameters: list[Tensor]) -> int:
    """Return a checksum of the parameters' gradients, which is 0 if all are None or zeros."""
    gradients = [each.grad for each in parameters if each.grad is not None]
    with outside_modes():
        checksums = read([checksum(each) for each in gradients])
    return hash(tuple(checksums)) % (1 << 61) + 1 if any(checksums) else 0


def _step_in_backward(reducer: Reducer, optimizer: Optimizer, parameter: Tensor) -> RuntimeError:
    """Return the error for an optimiser that steps from a hook, within a backward pass."""
    name, _ = reducer.reduced_parameters[reducer.index_of[id(parameter)]]
    return RuntimeError(
        f"DistributedDataParallel does not support an optimiser in backward: {type(optimizer).__name__} would update "
        f"{name} with this rank's gradient, which is reduced only when backward ends. Call step() after backward, or "
        "make each optimiser a DistributedOptimizer in place of the wrapper"
    )


@cache
def _hook_optimizers() -> None:
    register_optimizer_step_pre_hook(ReductionWatch.before_step)


# ---- a hook before every optimiser's step: a wrapper does not know which one trains its module -----------------------


class Listener(Protocol):
    """An object that is notified before each step."""

    def before_update(self, optimizer: Optimizer) -> None:
        """Called when the gradients are there and the optimiser is about to use them."""


_listeners: WeakSet[Listener] = WeakSet()


def listen(listener: Listener) -> None:
    """Notify the listener of every optimiser's steps, for as long as it lives."""
    _install()
    _listeners.add(listener)


@cache
def _install() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
    def notify_listeners(loss: Any) -> Any:
        for listener in list(_listeners):
            listener.before_update(optimizer)
        return loss

    return with_gradients(args, kwargs, notify_listeners) if _listeners else None


def with_gradients(args: Any, kwargs: Any, callback: Callable[[Any], Any]) -> tuple[Any, Any] | None:
    """In a step pre-hook, call `callback(loss)` once the gradients exist: after each call of the closure, or else now.

    Returns what the hook must return. The optimiser gets the result of `callback` as the loss.
    """
    optimizer, first, *rest = (*args, None) if len(args) == 1 else args
    if callable(first):
        return (optimizer, lambda *a, **k: callback(first(*a, **k)), *rest), kwargs
    if callable(closure := kwargs.get("closure")):
        return args, {**kwargs, "closure": lambda *a, **k: callback(closure(*a, **k))}
    callback(None)
    return None
