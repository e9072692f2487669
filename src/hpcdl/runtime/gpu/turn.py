"""A device call's turn on the communication stream: after the caller's earlier kernels, and before its later ones."""

from __future__ import annotations

from collections.abc import Callable

from hpcdl.arrays.device import Claim, Device
from hpcdl.arrays.handoff import is_stream_ordered
from hpcdl.comm.progress import poll_until
from hpcdl.runtime.plan import Steps


class Turn:
    """Orders a call's work on the communication stream after the caller's earlier kernels and before its later ones."""

    def __init__(self, device: Device) -> None:
        """Record an event on the caller's stream. Call it on the caller's thread: another may run the collective."""
        self.device = device
        stream = device.current_stream()
        self._ready = device.ready(stream)
        self.caller_stream = device.for_any_thread(stream)
        self.is_stream_ordered = is_stream_ordered()
        self.claim = Claim(device, [self._ready])  # its place in the queue for the communication stream

    def begin(self) -> None:
        """Make the communication stream wait for the kernels that the caller had launched before the call."""
        with self.device.using_stream(self.device.communication_stream()):
            self._wait_for_caller()

    def _wait_for_caller(self) -> None:
        stream = self.device.communication_stream()
        if self.caller_stream != stream:
            self._ready.wait(stream)

    def _begin_and_run(self, steps: Steps) -> Steps:
        """Do what `begin` does as part of the first step, which saves switching to the stream and back."""
        self._wait_for_caller()
        yield from steps

    def wait_for_turn(self, check_errors: Callable[[], object]) -> Steps:
        """Queue for the communication stream, and yield until waiting for this call's input stalls no earlier call.

        That is so once no earlier call is queued, or the input's kernels have ended. The caller must `claim.leave`.
        """
        # A call made on the communication stream itself adds no wait to it.
        if self.caller_stream != self.device.communication_stream():
            self.claim.enter()
            yield from poll_until(self.claim.is_due, check_errors)

    def run(self, steps: Steps, check_errors: Callable[[], object]) -> Steps:
        """Run the steps on the communication stream, after the caller's earlier kernels.

        Then make the caller's stream wait for their kernels if the call is stream-ordered, and else wait on the host.
        """
        device = self.device
        stream = self.device.communication_stream()
        try:
            yield from self.wait_for_turn(check_errors)
            yield from on_communication_stream(self._begin_and_run(steps), device)
            # Before leaving the queue: afterwards, another thread's call may make the stream wait for later kernels.
            if self.is_stream_ordered:
                device.order(stream, self.caller_stream)
                return
            ended = device.record(stream)
        finally:
            self.claim.leave()
            steps.close()
        yield from poll_until(ended.query, check_errors)


def on_communication_stream(steps: Steps, device: Device) -> Steps:
    """Run the steps with the communication stream current. It is set at each resumption, on whichever thread."""
    while True:
        with device.using_stream(device.communication_stream()):
            awaited = next(steps, None)
        if awaited is None:
            return
        yield awaited
