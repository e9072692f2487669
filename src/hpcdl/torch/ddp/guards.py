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
from hpcdl.torch.ddp.parameter_changes import Wrapped
from hpcdl.torch.ddp.reducer import UNREDUCED_STEP, Reducer, clock, reducers_of
from hpcdl.torch.ddp.status import Status
from hpcdl.torch.private import accumulates_into, in_transform, outside_modes, returns_gradient_of, running_steps
from hpcdl.utils.uncompiled import never_compiled, never_traced

MOST_UPDATES = 2
"""After this many updates of a parameter without a reduction they are reported. One may be a loaded checkpoint."""

_watches: dict[int, weakref.ref[ReductionWatch]] = {}
"""Of the wrappers with several ranks. Every step reads this, and a WeakSet is slow to iterate."""
_stepped_at: dict[int, int] = {}
"""By the id of an optimiser, the time of its last step."""


class Ownership:
    """Only a wrapper and its shallow copies hold this. `nested` are the reducers of the wrappers inside its module."""

    def __init__(self, reducer: Reducer, wrapped: Wrapped, nested: Collection[Reducer]) -> None:
        never_traced(Ownership)  # else torch.compile guards on the clock, and compiles each forward pass again
        self._reducer = reducer
        self._link = Link(reducer, wrapped)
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
        link.watch.is_training = is_training
        link.watch.is_differentiated = False
        return partial(link.begin_backward, begin)


@never_compiled
class Link:
    """What the hooks on a wrapper's outputs hold in place of its reducer."""

    def __init__(self, reducer: Reducer, wrapped: Wrapped) -> None:
        self._reducer: Reducer | None = reducer
        self.forward_at = -1
        """The reducer's count of `reductions` at the last forward pass."""
        self.watch = ReductionWatch(reducer, wrapped)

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

    def begin_backward(self, begin: Callable[[Any], None], *_: object) -> None:
        """The hook on the outputs: call `begin(reducer)`, unless the wrapper is gone and nothing is due.

        A pass that only takes a derivative is left alone.
        """
        reducer = self._reducer
        if reducer is None:
            return
        if not accumulates_into(reducer.all_parameters()):
            self.watch.on_derivative(reducer)
            return
        self.watch.requested_at = 0
        if reducer.is_dropped and not self._is_due(reducer):
            self._reducer = None
            return
        begin(reducer)


@never_compiled
class ReductionWatch:
    """Stops updates of a wrapper's parameters that no reduction has preceded, unless they are the same on all ranks.

    The ranks compare their parameters only in a reduction, so nothing else would notice. An optimiser is watched by its
    steps, and a hand-written update by the parameters' values.
    """

    def __init__(self, reducer: Reducer, wrapped: Wrapped) -> None:
        self.requested_at = 0
        """The time of the last forward pass; 0 if that was under `no_sync()`, or a training pass has reached it."""
        self.is_training = False
        """Whether that forward pass was in training mode."""
        self.is_differentiated = False
        """Whether a derivative has reached it."""
        self._reducer = weakref.ref(reducer)
        self._wrapped = weakref.ref(wrapped)
        self._derivatives = 0
        self._interval = 1
        """How many derivatives lie between two samples of the parameters. It grows, so that they cost ever less."""
        self._sampled_at = 0
        self._samples: set[tuple[int, ...]] = set()
        """The checksums that the parameters have had since the last reduction or `load_state_dict`."""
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
        """Raise if the optimiser trains this wrapper, and its step would be another one on another rank.

        No rank can know that by itself: all may step without gradients, or on ones that they have averaged. So a step
        that has gradients is a collective call. One that follows a forward pass that has come to nothing joins the
        other ranks' reduction, if they wait in one.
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
        has_missed = not is_local and self.requested_at > last_step
        reducer.has_missed |= has_missed
        if any(each.grad is not None for each in parameters):
            self._samples.clear()  # they change by this step, and not by hand
        # One rank alone may evaluate or take a derivative. If it has missed a reduction, the next one shows that.
        may_be_awaited = has_missed and self.is_training and not self.is_differentiated
        if gradients or _is_awaited(reducer, asks=may_be_awaited):
            reducer.exchange_status(Status(stepping=True, gradients=gradients))

    def on_derivative(self, reducer: Reducer) -> None:
        """Note a pass that only takes a derivative, and now and then look for updates that no optimiser has made."""
        self.is_differentiated = True
        if not (self.requested_at and self.is_training and id(self) in _watches):
            return
        self._derivatives += 1
        if self._derivatives < self._interval:
            return
        self._derivatives = 0
        self._interval += 1
        parameters = [each for each in reducer.parameters() if each.requires_grad]
        if in_transform() or returns_gradient_of(parameters):
            self._sample(parameters)

    def _sample(self, parameters: list[Tensor]) -> None:
        """Raise if the parameters keep changing without a reduction. Writes through `.data` show only in the values."""
        wrapped = self._wrapped()
        if wrapped and not self._sampled_at:
            handle = wrapped.module.register_load_state_dict_pre_hook(OnLoad(self._samples.clear))  # type: ignore[no-untyped-call]
            weakref.finalize(self, handle.remove).atexit = False
        if any(each.reduced_at > self._sampled_at for each in reducers_of(*parameters)):
            self._samples.clear()
        self._sampled_at = next(clock)
        with outside_modes():
            self._samples.add(tuple(read([checksum(each) for each in parameters])))
        if len(self._samples) > MOST_UPDATES:
            raise HpcdlError(UNREDUCED_STEP)


class OnLoad:
    """A module's hook for `load_state_dict`. In a pickle of the module it does nothing, and needs no hpcdl."""

    def __init__(self, action: Callable[[], object]) -> None:
        self._action = action

    def __call__(self, *_: object) -> None:
        self._action()

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, ("", "format")  # which takes any arguments


def _is_awaited(reducer: Reducer, *, asks: bool) -> bool:
    """Count a step without gradients. If it `asks`, return whether another rank waits in a reduction instead."""
    from hpcdl.comm.channel import channel
    from hpcdl.diagnostics import missed_reduction, watch

    control = channel(reducer.control_comm)
    missed_reduction.count_idle_step(control)
    return asks and missed_reduction.is_awaited(watch.watch().client, control)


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
