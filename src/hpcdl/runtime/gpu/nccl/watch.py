"""Poll NCCL for errors after a call has returned while its kernels are still running.

After a network error those kernels never end, and nobody is inside hpcdl to raise an exception. Aborting NCCL would
end them, but then the kernels queued after them, such as the optimiser's step, would run on incomplete sums. So the
job is ended instead. So it is if another rank has left the call with an error, which NCCL does not always notice.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from hpcdl import settings
from hpcdl.arrays.device import Device, Event
from hpcdl.comm.channel import Channel
from hpcdl.diagnostics import watch
from hpcdl.diagnostics.job_abort import report
from hpcdl.diagnostics.record import copied
from hpcdl.runtime.gpu.nccl import library as nccl
from hpcdl.utils.logs import host

POLL_S = 0.5
ABORT_DELAY_S = 20.0
"""How long an abort waits for the kernels of calls that have returned. After that the job is ended."""
REMEMBERED_LAUNCHES = 1024
"""About as many as CUDA queues before it blocks the host."""


@dataclass
class _WatchedLaunch:
    """The kernels of a call that does not wait for them."""

    where: str
    """The rank and the call, for messages."""
    began_s: float
    channel: weakref.ref[Channel]
    end: Event | None = None
    """None while the kernels are being launched."""
    is_reported: bool = False
    gpu_error: str = ""
    """The error that the last query has raised, as a clause for the reports."""

    def has_ended(self) -> bool:
        """Return whether the GPU is known to have run all of its kernels. A GPU that has failed does not say."""
        try:
            if self.end is None or not self.end.query():
                return False
        except RuntimeError as error:
            self.gpu_error = f" (the GPU reports {nccl.first_line(error)})"
            return False
        self.end = Event()  # no further query, which could break another thread's capture of a CUDA graph
        return True

    def peer_error(self) -> Exception | None:
        """Return the watchdog's error for its communicator, as after another rank has left a call half-way."""
        channel = self.channel()
        return None if channel is None else channel.verdict


class WatchedCommunicator(nccl.Communicator):
    """An NCCL communicator with a thread that polls its error, and aborts it only when no result can be corrupted."""

    def __init__(self, size: int, rank: int, unique_id: bytes, device: Device) -> None:
        """Create a blocking NCCL communicator, and start a thread that polls it for errors and stalled kernels.

        `device` must be the current GPU.
        """
        super().__init__(size, rank, unique_id)
        self._launches: deque[_WatchedLaunch] = deque(maxlen=REMEMBERED_LAUNCHES)
        self._wake = threading.Event()
        threading.Thread(target=self._watch, args=(device,), name="hpcdl NCCL watch", daemon=True).start()

    @contextmanager
    def unattended(self, where: str, device: Device, channel: Channel) -> Iterator[None]:
        """Watch what the block launches on the communication stream, since the caller will not poll for errors."""
        self._launches.append(launch := _WatchedLaunch(where, time.monotonic(), weakref.ref(channel)))
        try:
            yield
            launch.end = device.record(device.communication_stream())
        finally:
            launch.end = launch.end or Event()  # the caller gets the exception, so it does not use the result

    def abort(self) -> None:
        """Refuse further launches, and have the watching thread free the communicator."""
        self.aborted = True
        self._wake.set()

    def _watch(self, device: Device) -> None:
        """Poll in a background thread until NCCL fails or is aborted, and then free the communicator.

        If a collective that has returned to its caller cannot finish, end the job instead: later kernels would use its
        incomplete result.
        """
        device.use()
        while not self.has_failed():
            self._wake.wait(POLL_S)
            self._report_stall()
            self._end_job_if_abandoned()
        deadline = time.monotonic() + ABORT_DELAY_S
        while launch := self._oldest_running():
            if (self.has_failed() and self.error) or time.monotonic() > deadline:
                _end_job(self.failure(launch.where) + launch.gpu_error)
            time.sleep(POLL_S / 10)
        self.free()

    def _end_job_if_abandoned(self) -> None:
        """End the job if a launch is still running ABORT_DELAY_S after its communicator has lost a rank."""
        suspects = (launch for launch in copied(self._launches) if launch.peer_error())
        launch = next((suspect for suspect in suspects if not suspect.has_ended()), None)
        if launch is None or launch.gpu_error:  # the program gets its own GPU's error from its next wait
            return
        reason = launch.peer_error()
        if not self._wake.wait(ABORT_DELAY_S) and not launch.has_ended():
            _end_job(f"NCCL's kernels {launch.where} cannot end: {reason}")

    def _oldest_running(self) -> _WatchedLaunch | None:
        """Return the oldest watched launch whose kernels still run, or None."""
        return next((launch for launch in copied(self._launches) if not launch.has_ended()), None)

    def _report_stall(self) -> None:
        """Report once if the latest launch is still running after HPCDL_STALL_SECONDS, though NCCL has no error.

        Events are not queried earlier, since a query breaks another thread's capture of a CUDA graph.
        """
        latest = self._launches[-1] if self._launches else None
        if (
            latest
            and latest.end
            and not latest.is_reported
            and time.monotonic() - latest.began_s > settings.STALL_S > 0
        ):
            latest.is_reported = True
            if not latest.has_ended() and (launch := self._oldest_running()):
                consequence = (
                    "the job is ended (HPCDL_STALL_ABORT=1)" if settings.STALL_ABORT else "the rank keeps waiting"
                )
                report(
                    f"hpcdl: NCCL's kernels {launch.where} have not ended after {settings.STALL_S:g} s"
                    f"{launch.gpu_error}; {consequence}\n"
                )
                if settings.STALL_ABORT:
                    watch.end_job()


def _end_job(problem: str) -> None:
    """Report why the kernels of a call that has returned cannot finish, and end the job."""
    report(
        f"hpcdl: {problem}. Later kernels would use an incomplete result, so {host()} ends the job. "
        "NCCL_DEBUG=WARN shows more\n"
    )
    watch.end_job()
