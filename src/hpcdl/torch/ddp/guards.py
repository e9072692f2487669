"""What a wrapper does outside its reductions: it owns its reducer, and watches the optimisers' steps."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from functools import cache, partial
from typing import Any, Protocol
from weakref import WeakSet

from torch import Tensor
from torch.compiler import is_dynamo_compiling
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from hpcdl.logs import warn
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.ddp.reducer import Reducer, clock, reducers_of
from hpcdl.torch.private import accumulates_into, in_transform, outside_modes, returns_gradient_of
from hpcdl.uncompiled import never_compiled, never_traced

MOST_UPDATES = 2
"""After this many updates of a parameter without a reduction there is a warning. One may be a loaded checkpoint."""

_watches: dict[int, weakref.ref[ReductionWatch]] = {}
"""Those that have not warned yet. Every step reads this, and a WeakSet is slow to iterate."""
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
        link.watch.requested_at = reducer.last_used if reducer.sync.enabled and reducer.sync.required else 0
        link.watch.is_training = is_training
        return partial(link.begin_backward, begin)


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
        if reducer.is_dropped:
            if not self._is_due(reducer):
                self._reducer = None
                return
            warn(
                "a DistributedDataParallel was deleted between its forward and backward pass. This pass is still "
                "reduced, on all ranks, but torch's wrapper would leave it local: keep the wrapper until backward has "
                "run, or call the bare module"
            )
        begin(reducer)


@never_compiled
class ReductionWatch:
    """Watches one wrapper's updates: an optimiser's by its steps, and a hand-written one by the parameters' values."""

    def __init__(self, reducer: Reducer) -> None:
        self.requested_at = 0
        """The time of the last forward pass; 0 if that was under `no_sync()`, or a training pass has reached it."""
        self.is_training = False
        """Whether that forward pass was in training mode."""
        self._reducer = weakref.ref(reducer)
        self._derivatives = 0
        self._interval = 1
        """How many derivatives lie between two samples of the parameters. It grows, so that they cost ever less."""
        self._sampled_at = 0
        self._samples: set[tuple[int, ...]] = set()
        """The checksums that the parameters have had since the last reduction."""
        if reducer.comm.size > 1:
            _hook_optimizers()
            _watches[id(self)] = weakref.ref(self)
            weakref.finalize(self, _watches.pop, id(self), None).atexit = False

    @staticmethod
    def after_step(optimizer: Optimizer, *_: object) -> None:
        """The hook of all optimisers. It runs after the step, since a closure has its passes within that."""
        if is_dynamo_compiling():  # it would break the optimiser's graph
            return
        key = id(optimizer)
        last_step = _stepped_at.get(key, 0)
        _stepped_at[key] = next(clock)
        for reference in [*_watches.values()]:
            if (watch := reference()) and watch.requested_at > last_step:
                watch._check_step(optimizer, last_step)

    def _check_step(self, optimizer: Optimizer, last_step: int) -> None:
        """Warn if the optimiser trains this wrapper, and none of its parameters was reduced since its last step."""
        reducer = self._reducer()
        if reducer is None or reducer.is_dropped:
            return
        if reducer.reduced_at > last_step or hasattr(optimizer, "synchronize"):
            return
        parameters = [each for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
        reducers = reducers_of(*parameters)
        if reducer not in reducers or any(each.reduced_at > last_step for each in reducers):
            return
        # torch.distributed.checkpoint creates an optimiser's state by a step with a learning rate of zero.
        if any(group.get("lr") != 0 for group in optimizer.param_groups):
            self._warn()

    def on_derivative(self, reducer: Reducer) -> None:
        """Note a pass that only takes a derivative, and now and then look for updates that no optimiser has made."""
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
        """Warn if the parameters keep changing without a reduction. Writes through `.data` show only in the values."""
        if any(each.reduced_at > self._sampled_at for each in reducers_of(*parameters)):
            self._samples.clear()
        self._sampled_at = next(clock)
        with outside_modes():
            self._samples.add(tuple(read([checksum(each) for each in parameters])))
        if len(self._samples) > MOST_UPDATES:
            self._warn()

    def _warn(self) -> None:
        _watches.pop(id(self), None)
        warn(
            "the parameters of a DistributedDataParallel were updated without a reduction: no backward() reached its "
            "output on this rank, so the ranks' models drift apart, or their batches get out of step. For a batch "
            "without targets, use output.sum() * 0 as the loss. For gradients from torch.autograd.grad, use "
            "DistributedOptimizer; if you average them yourself, call the model under no_sync()"
        )


@cache
def _hook_optimizers() -> None:
    register_optimizer_step_post_hook(ReductionWatch.after_step)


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
    """In a step pre-hook, call `then(loss)` once the gradients exist: after each call of the closure, or else now.

    Returns what the hook must return. The optimiser gets the result of `callback` as the loss.
    """
    optimizer, first, *rest = (*args, None) if len(args) == 1 else args
    if callable(first):
        return (optimizer, lambda: callback(first()), *rest), kwargs
    if callable(closure := kwargs.get("closure")):
        return args, {**kwargs, "closure": lambda: callback(closure())}
    callback(None)
    return None
