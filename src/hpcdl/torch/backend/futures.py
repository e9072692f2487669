"""The futures of operations. A callback's collectives run where it was attached among the group's calls.

On a rank whose future is complete by then, torch runs the callback at once. So that position is the only one that all
ranks can have, and a rank whose future is pending must learn of it. Only a future that `then` has made can fail in C++,
and it cannot be of a subclass. Hence this module wraps two methods of torch's class, and follows `collect_all`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch

from hpcdl.diagnostics.record import BEGAN
from hpcdl.torch.backend.progress import Callback, Task, current
from hpcdl.torch.private import after_collect_all, never_compiled

Future: Any = torch.Future  # the class in C++
_then, _add_done_callback = Future.then, Future.add_done_callback

_origins: WeakKeyDictionary[Any, tuple[Task | Callback, list[Callback], int]] = WeakKeyDictionary()
"""By future: the entry of a lane that completes it, the callbacks for which its work waits, and when that began."""


def future_of(tasks: Sequence[Task], outputs: Sequence[Any], callbacks: list[Callback], *, is_ordered: bool) -> Any:
    """Return a future that holds `outputs` once all tasks have ended, or raises the first error.

    `callbacks` gets the entries that complete it. With `is_ordered` the tasks share a lane, in which the callbacks that
    are attached later get places; `callbacks` gets those too.
    """
    # A future that is set to an exception from Python holds it as its value, and C++ would take that for tensors. One
    # whose callback raises fails in C++ as well.
    source = _new_future(tasks)
    future = _then(source, Future.wait)

    def complete() -> None:
        error = None
        for task in tasks:
            if not task.done:
                return
            error = error or task.error
        _set(source, list(outputs), error)

    last = None
    for task in tasks:
        if not task.done:
            task.callbacks.append(last := Callback(task.lane, complete, task.devices))
            if task.done:  # it may have left its lane just before
                last.run()
            callbacks.append(last)
    if last is None:
        complete()
    if is_ordered:
        _origins[future] = last or tasks[-1], callbacks, tasks[-1].operation[BEGAN]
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
    """Attach a function to a future by torch's `method`, and give it a place in the lane if the future is a task's."""
    if (origin := _origins.get(future)) is None:
        return method(future, function)
    (entry, callbacks, began_ns), lane = origin, origin[0].lane
    if may_block() and not future.done():
        lane.wait(entry)  # so that the function's collectives share the place of the callback that attaches it
    is_inline = future.done()
    if is_inline and (current.callback or not lane.has_callback()):
        result = method(future, function)
    else:

        def call(_: object) -> object:
            with suppress(Exception):  # the function gets the error when it asks for the value
                future.wait()  # orders this thread's streams after the value
            return function(future)

        result = method(trigger := _new_future([entry]), call)
        entry = Callback(lane, partial(_set, trigger, None), entry.devices)
        entry.is_inline = is_inline
        try:
            lane.put(entry)
            entry.run() if is_inline else _add_done_callback(future, partial(lane.due.__setitem__, entry))
            callbacks.append(entry)
            lane.start(at_once=bool(lane.due))
        except BaseException:
            entry.done = True
            lane.start()
            raise
    if result is not None:
        _origins[result] = entry, callbacks, began_ns
    return result


def _note_collected(futures: list[Any], collected: Any) -> None:
    """Give the result of `collect_all` the origin of the latest call, if all its futures belong to one lane."""
    origins = [origin for future in futures if (origin := _origins.get(future))]
    if len(origins) == len(futures) and len({entry.lane for entry, _, _ in origins}) == 1:
        _origins[collected] = max(origins, key=lambda origin: origin[2])


def may_block() -> bool:
    """Return whether this thread runs a callback that the program is not waiting for in `then`."""
    return current.callback is not None and not current.callback.is_inline


@never_compiled
class _Wrappers:
    def then(self, callback: Callable[[Any], object]) -> Any:
        return _attach(_then, self, callback)

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        _attach(_add_done_callback, self, callback)


Future.then, Future.add_done_callback = _Wrappers.then, _Wrappers.add_done_callback
after_collect_all(_note_collected)
