"""The futures of operations. A callback's collectives run where it was attached among the group's calls.

On a rank whose future is complete by then, torch runs the callback at once. So that position is the only one that all
ranks can have, and a rank whose future is pending must learn of it. Only a future that `then` has made can fail in C++,
and it cannot be of a subclass. Hence this module wraps three methods of torch's class, and `collect_all`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch

from hpcdl.comm.progress import in_flight
from hpcdl.diagnostics.record import STARTED
from hpcdl.torch.backend.progress import Callback, Lane, Task, current
from hpcdl.torch.private import after_collect_all
from hpcdl.utils.uncompiled import never_compiled

Future: Any = torch.Future  # the class in C++
_torch_then, _torch_add_done_callback, _torch_wait = Future.then, Future.add_done_callback, Future.wait

_origins: WeakKeyDictionary[Any, tuple[Sequence[Task | Callback], list[Callback], int]] = WeakKeyDictionary()
"""By future: the entries that complete it, the callbacks for which its work waits, and when that began."""


def future_of(tasks: Sequence[Task], outputs: Sequence[Any], callbacks: list[Callback], *, is_ordered: bool) -> Any:
    """Return a future that holds `outputs` once all tasks have ended, or raises the first error.

    `callbacks` gets the entries that complete it. With `is_ordered` the tasks share a lane, in which the callbacks that
    are attached later get places; `callbacks` gets those too.
    """
    # A future that is set to an exception from Python holds it as its value, and C++ would take that for tensors. One
    # whose callback raises fails in C++ as well.
    source = _new_future(tasks)
    future = _torch_then(source, _torch_wait)

    def complete() -> None:
        error = None
        for task in tasks:
            if not task.done:
                return
            error = error or task.error
        _set(source, list(outputs), error)

    entries: list[Task | Callback] = [*tasks]
    for task in tasks:
        if not task.done:
            task.callbacks.append(completion := Callback(task.lane, complete, task.devices))
            if task.done:  # it may have left its lane just before
                completion.run()
            callbacks.append(completion)
            entries.append(completion)
    complete()
    if is_ordered:
        _origins[future] = entries, callbacks, tasks[-1].operation[STARTED]
    return future


def _new_future(entries: Sequence[Task | Callback]) -> Any:
    """Given its GPUs, a future runs callbacks on separate streams, and makes a waiter's stream wait for those."""
    return torch.futures.Future(devices=[*{device.name for entry in entries for device in entry.devices}])


def _set(future: Any, value: object, error: BaseException | None = None) -> None:
    try:  # noqa: SIM105  # quicker than `suppress`
        future.set_result(value) if error is None else future.set_exception(error)
    except RuntimeError:  # it is complete already: by another thread, or before an interrupt
        pass


def _attach(method: Callable[..., Any], future: Any, function: Callable[[Any], object]) -> Any:
    """Attach a function to a future by torch's `method`, and give it a place in a lane if the future is a task's."""
    entries, callbacks, began_ns = _origins.get(future, ((), [], 0))
    caller = current.callback
    is_inline = future.done()
    if len({entry.lane for entry in entries}) != 1:
        return method(future, function if caller or is_inline else _after_calls_so_far(function))
    if is_inline and caller:
        result = method(future, function)
    else:

        def call(_: object) -> object:
            with suppress(Exception):  # the function gets the error when it asks for the value
                _torch_wait(future)  # orders this thread's streams after the value
            return function(future)

        result = method(trigger := _new_future(entries), call)
        lane = (caller or entries[0]).lane  # a callback shares its place with those that it attaches
        entry = Callback(lane, partial(_set, trigger, None), [*{gpu for each in entries for gpu in each.devices}])
        entry.awaits, entries = entries, [entry]
        try:
            lane.put(entry)
            entry.run() if is_inline else _torch_add_done_callback(
                future, partial(lane.ready_callbacks.__setitem__, entry)
            )
            callbacks.append(entry)
            lane.advance() if is_inline and len(lane.entries) == 1 else lane.start(at_once=bool(lane.ready_callbacks))
        except BaseException:
            entry.done = True
            lane.start()
            raise
    if result is not None:
        _origins[result] = entries, callbacks, began_ns
    return result


def _after_calls_so_far(function: Callable[[Any], object]) -> Callable[[Any], object]:
    """Mark the place of a promise's function in each lane where a callback might complete that promise."""
    places = [Callback(lane, tuple, ()) for lane in list(in_flight) if isinstance(lane, Lane) and len(lane.entries) > 1]
    for place in places:
        place.done = True  # the promise may also be completed much later, so no call waits for it
        place.lane.entries.append(place)

    def call(future: Any) -> object:
        outer = current.places
        try:
            current.places = [*outer, *places]
            return function(future)
        finally:
            current.places = outer

    return call if places else function


def _note_collected(futures: list[Any], collected: Any) -> None:
    """Give the result of `collect_all` the entries of all its futures, and the work of the latest."""
    origins = [_origins[future] for future in futures if future in _origins]
    if futures and len(origins) == len(futures):
        _origins[collected] = [x for each in origins for x in each[0]], *max(origins, key=lambda each: each[2])[1:]


@never_compiled
class _Wrappers:
    def then(self, callback: Callable[[Any], object]) -> Any:
        return _attach(_torch_then, self, callback)

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        _attach(_torch_add_done_callback, self, callback)

    def wait(self) -> Any:
        if (caller := current.callback) is not None and (origin := _origins.get(self)):  # it may be in their way
            for entry in origin[0]:
                if not (entry is caller or Future.done(self)):
                    entry.lane.wait(entry)
        return _torch_wait(self)


Future.then, Future.add_done_callback, Future.wait = _Wrappers.then, _Wrappers.add_done_callback, _Wrappers.wait
after_collect_all(_note_collected)
