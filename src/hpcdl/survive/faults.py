"""Fault injection: kill, freeze or delay a rank at a chosen message, to test how a program recovers.

No timers are involved, so a fault occurs at the same message in every run.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, get_args

if TYPE_CHECKING:
    from mpi4py import MPI

When = Literal["before", "after", "completion"]
Kind = Literal["kill", "stop", "delay"]


@dataclass(frozen=True)
class Fault:
    """A fault to inject at one of a rank's messages: before or after it is posted, or when it has completed.

    Each rank numbers its messages from 0, in the order in which it posts them. The count includes sends, receives and
    backup copies, and continues across all-reduces and their retries. "kill" is SIGKILL, "stop" is SIGSTOP (until the
    process receives SIGCONT), and "delay" sleeps for `seconds` while the rank's heartbeat continues.
    """

    rank: int
    message: int
    when: When = "before"
    kind: Kind = "kill"
    seconds: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError if a field is out of range, or if `seconds` does not fit the kind of fault."""
        if self.rank < 0 or self.message < 0:
            raise ValueError(f"rank and message must be non-negative, got rank {self.rank}, message {self.message}")
        for name, value, known in (("when", self.when, get_args(When)), ("kind", self.kind, get_args(Kind))):
            if value not in known:
                raise ValueError(f"{name} must be one of {', '.join(known)}, got {value!r}")
        if self.seconds < 0 or (self.kind == "delay") != (self.seconds > 0):
            raise ValueError(f"seconds must be positive for a delay and 0 for other kinds, got {self}")

    def strike(self) -> None:
        """Kill, stop or delay this process. A delay keeps the heartbeat running, so the rank is slow but not failed."""
        if self.kind == "delay":
            from hpcdl.survive.pulse import BEAT_S, beat

            end = time.monotonic() + self.seconds
            while time.monotonic() < end:
                beat()
                time.sleep(min(BEAT_S, self.seconds))
        else:
            os.kill(os.getpid(), signal.SIGKILL if self.kind == "kill" else signal.SIGSTOP)


class CountingComm:
    """A communicator proxy that numbers this rank's messages and injects the faults scheduled for them.

    Set `comm` to the current data communicator before creating requests.
    """

    def __init__(self, faults: Iterable[Fault], rank: int) -> None:
        """Keep only the faults that apply to `rank`, and start counting messages at 0."""
        self.posted = 0
        self.comm: Any = None
        self._faults = [fault for fault in faults if fault.rank == rank]

    def reached(self, message: int, when: When) -> None:
        """Inject the faults that are scheduled for the stage `when` of the message with this number."""
        for fault in self._faults:
            if (fault.message, fault.when) == (message, when):
                fault.strike()

    def Send_init(self, *arguments: Any) -> _CountedRequest:
        """Create a persistent send as mpi4py does, wrapped so that it is counted and can trigger faults."""
        return _CountedRequest(self.comm.Send_init(*arguments), self)

    def Recv_init(self, *arguments: Any) -> _CountedRequest:
        """Create a persistent receive as mpi4py does, wrapped so that it is counted and can trigger faults."""
        return _CountedRequest(self.comm.Recv_init(*arguments), self)


class _CountedRequest:
    """A persistent request that reports its start and completion to a `CountingComm`."""

    def __init__(self, request: MPI.Prequest, counter: CountingComm) -> None:
        """Wrap `request`. It gets a message number from `counter` each time it is started."""
        self._request, self._counter = request, counter
        self._number: int | None = None
        self.Free = request.Free

    def Start(self) -> None:
        """Start the request as the next numbered message, and inject any fault scheduled before or after its start."""
        number = self._counter.posted
        self._counter.reached(number, "before")
        self._request.Start()
        self._number, self._counter.posted = number, number + 1
        self._counter.reached(number, "after")

    def Test(self) -> bool:
        """Return whether the request is complete. When it first is, inject any fault scheduled for its completion."""
        done = self._request.Test()
        if done and self._number is not None:
            number, self._number = self._number, None
            self._counter.reached(number, "completion")
        return done
