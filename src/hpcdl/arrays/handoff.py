"""Work handed to another thread carries its devices and events, and its result is ordered before the caller goes on.

    handoff = Handoff(tensor)                          # the caller, after launching the kernels that fill the tensor
    result = handoff.run(hpcdl.allreduce, tensor)      # the other thread
    handoff.join(result)                               # the caller, once that thread has returned

None of the three makes the host wait for a device. For host arrays they do nothing but call the function.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

from hpcdl.arrays.device import Claim, Device, Event, device_of

Result = TypeVar("Result")

NAP_S = 5e-5


class _Thread(threading.local):
    stream_ordered = False


_thread = _Thread()


@contextmanager
def stream_ordered() -> Iterator[None]:
    """Let this thread's collectives end before their last copies and kernels have run, which saves a host wait each.

    The result is then valid for later work on the stream that was current at the call, and on no other.
    """
    before, _thread.stream_ordered = _thread.stream_ordered, True
    try:
        yield
    finally:
        _thread.stream_ordered = before


def is_stream_ordered() -> bool:
    """Return whether this thread is inside `stream_ordered`, where collectives return before their kernels end."""
    return _thread.stream_ordered


class _ClaimRequest:
    """A request that completes when all of its claims may use the communication stream."""

    def __init__(self, claims: list[Claim]) -> None:
        self._claims = claims

    def Test(self) -> bool:
        return all(claim.is_due() for claim in self._claims)

    def Wait(self) -> None:
        while not self.Test():
            time.sleep(NAP_S)


class Handoff:
    """Orders a piece of work on the communication stream between the caller's earlier and later kernels.

    Arrays may be nested in lists, tuples and dicts; other values are skipped. A `torch.device` stands for its arrays.
    """

    def __init__(self, *arrays: Any) -> None:
        self._ready: dict[Device, list[Event]] = {}
        """By device, what the communication stream has yet to wait for."""
        self._done: dict[Device, Event] = {}
        self._caller = threading.current_thread()
        self.add(*arrays)

    @property
    def devices(self) -> list[Device]:
        """The GPUs of its arrays."""
        return [*self._ready]

    def add(self, *arrays: Any) -> None:
        """Let the work also wait for the current streams of these arrays. Call it before handing the work over."""
        for device, device_arrays in _by_device(arrays).items():
            self._ready.setdefault(device, []).append(device.ready(device.current_stream()))
            for array in device_arrays:
                device.protect(array, device.communication_stream())

    def run(self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Do the work on a thread of the library's own, which keeps the device as its current one afterwards.

        Where MPI allows no second thread, the caller does the work itself, and its current device stays as it was.
        """
        if not self._ready:
            return work(*arguments)
        if threading.current_thread() is not self._caller:
            next(iter(self._ready)).use()
        with self._claimed() as request:
            request.Wait()
            with self.entered():
                return work(*arguments)

    @contextmanager
    def _claimed(self) -> Iterator[_ClaimRequest]:
        claims = [Claim(device, events) for device, events in self._ready.items()]
        try:
            for claim in claims:
                claim.enter()
            yield _ClaimRequest(claims)
        finally:
            for claim in claims:
                claim.leave()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Do the work, or one more part of it, on any thread. Its current device and streams are restored."""
        with ExitStack() as stack:
            for device, events in reversed(self._ready.items()):
                stack.enter_context(device.using_stream(stream := device.communication_stream()))
                while events:
                    events.pop().wait(stream)
                stack.callback(self._record, device)
            if self._ready:
                stack.enter_context(stream_ordered())
            yield

    def _record(self, device: Device) -> None:
        self._done[device] = device.record(device.communication_stream())

    def steps(self, steps: Generator[Any, None, Result]) -> Generator[Any, None, Result]:
        """Return a generator's steps, each of which is taken inside `entered`, whichever thread drives them.

        A request may come first: for the data, while earlier calls still need the stream.
        """
        return self._steps(steps) if self._ready else steps

    def _steps(self, steps: Generator[Any, None, Result]) -> Generator[Any, None, Result]:
        try:
            with self._claimed() as request:
                if not request.Test():
                    yield request
                while True:
                    with self.entered():
                        try:
                            awaited = next(steps)
                        except StopIteration as end:
                            return end.value  # type: ignore[no-any-return]
                    yield awaited
        finally:
            steps.close()

    def join(self, *results: Any) -> None:
        """Make this thread's current streams wait for the work, which must have returned. Any thread may, repeatedly.

        `results` are the arrays that the work has allocated and the caller goes on to use.
        """
        for device, event in self._done.items():
            with device.using_stream(stream := device.current_stream()):
                event.wait(stream)
        for device, device_arrays in _by_device(results).items():
            for array in device_arrays:
                device.protect(array, device.current_stream())


def _by_device(values: Any, groups: dict[Device, list[Any]] | None = None) -> dict[Device, list[Any]]:
    """Return the GPUs among nested values, each with its arrays."""
    groups = {} if groups is None else groups
    for value in values.values() if isinstance(values, Mapping) else values:
        if isinstance(value, list | tuple | Mapping):
            _by_device(value, groups)
        elif not (device := device_of(value)).is_host:
            groups.setdefault(device, []).extend([value] if hasattr(value, "shape") else [])
    return groups
