"""A device call's turn on the communication stream: after the caller's earlier kernels, and before its later ones."""

from __future__ import annotations

from collections.abc import Callable

from hpcdl.arrays.device import Claim, Device
from hpcdl.arrays.handoff import is_stream_ordered
from hpcdl.comm.progress import until
from hpcdl.runtime.plan import Steps


class Turn:
    """Orders a call's work on the communication stream after the caller's earlier kernels and before its later ones."""

    def __init__(self, device: Device) -> None:
        """Record an event on the caller's CUDA stream, so that a collective runs after the kernels already queued.

        It also notes whether the collective may return before its own kernels end. Call it on the caller's thread,
        since another thread may run the collective.
        """
        self.device = device
        self.caller_stream = device.current_stream()
        self._ready = device.ready(self.caller_stream)
        self.is_stream_ordered = is_stream_ordered()
        self.claim = Claim(device, [self._ready])  # its place in the queue for the stream that collectives share

    def begin(self) -> None:
        """Make the communication stream wait for the kernels that the caller had launched before the call."""
        stream = self.device.communication_stream()
        with self.device.on(stream):
            self._ready.wait(stream)

    def wait_for_turn(self, check_errors: Callable[[], object]) -> Steps:
        """Yield until this collective can use the CUDA stream that collectives share, without stalling earlier ones.

        It will make that stream wait for the kernels that compute its input. That is harmless (`is_due`) once no
        earlier collective is queued, or once those kernels have ended. `check_errors` is polled meanwhile, and raises
        on a failure. The caller must leave the queue by `claim.leave`.
        """
        # `self.caller` is the stream on which the call was made. If that is the shared one, no wait is added to it.
        if self.caller_stream != self.device.communication_stream():
            self.claim.enter()
            yield from until(self.claim.is_due, check_errors)

    def run(self, steps: Steps, check_errors: Callable[[], object]) -> Steps:
        """Run a collective's generator on the CUDA stream that collectives share, after the caller's earlier kernels.

        Then make the caller's stream wait for its kernels if the call is stream-ordered, and otherwise wait on the
        host. `check_errors` is polled while waiting, and raises if the call has failed.
        """
        device = self.device
        stream = self.device.communication_stream()
        try:
            yield from self.wait_for_turn(check_errors)
            if self.caller_stream != stream:
                self.begin()
            yield from on_communication_stream(steps, device)
            # Before leaving the queue: afterwards, another thread's call may make the stream wait for later kernels.
            if self.is_stream_ordered:
                device.order(stream, self.caller_stream)
                return
            ended = device.record(stream)
        finally:
            self.claim.leave()
            steps.close()
        yield from until(ended.query, check_errors)


def on_communication_stream(steps: Steps, device: Device) -> Steps:
    """Advance a generator with the GPU's stream for collectives as the current one, and yield what it awaits.

    The stream is set anew at each resumption, since another thread may resume it.
    """
    while True:
        with device.on(device.communication_stream()):
            awaited = next(steps, None)
        if awaited is None:
            return
        yield awaited
