"""The communicator of each test, and the messages that a test leaves on it.

MPICH gives a freed communicator's context to the next one, with the messages that nobody has received. It has 2,048
contexts, so only a communicator that may still hold a message is kept from reuse.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

from mpi4py import MPI
from mpi4py.MPI import Status  # bound here, so that tests' mocks do not replace it

from hpcdl.comm.object_reductions import wrap_methods

OF_OBJECTS = {"bcast": 1, "scatter": 1, "gather": 1, "reduce": 2, "scan": None, "exscan": None}
OF_BUFFERS: dict[str, int | None] = {"Bcast": 1, "Scatter": 2, "Scatterv": 2, "Gather": 2, "Gatherv": 2, "Reduce": 3}
OF_BUFFERS |= dict.fromkeys(["Scan", "Exscan", "Allgatherv", "Alltoallv", "Alltoallw", "Reduce_scatter"])
ROOT_POSITIONS = OF_OBJECTS | OF_BUFFERS | {f"I{name.lower()}": position for name, position in OF_BUFFERS.items()}
"""The collectives that a rank can complete while another never calls them, with the index of their argument `root`."""
SHORT_BYTES = 1024  # a longer message may still lie in its sender's buffer, which the test has dropped
MOST_KEPT = 400  # each also holds the duplicates that mpi4py and hpcdl have attached to it


class Communicators:
    """Gives each test a communicator whose context holds no message."""

    def __init__(self, world: MPI.Intracomm, control: MPI.Intracomm) -> None:
        """`control` has the same ranks as `world`, and no test uses it."""
        self.world, self.control = world, control
        self.current: MPI.Intracomm | None = None
        self.calls = Counter[str]()
        """The collectives that this rank has completed on `current`. No probe sees their messages."""
        self.is_counting = False
        self.kept_count = 0

    def create(self) -> MPI.Intracomm:
        """Return a new communicator for a test (collective)."""
        if not self.is_counting:  # a subclass would miss the calls of other objects for it, such as those of pkl5
            wrap_methods(ROOT_POSITIONS, self._add_counting)
            self.is_counting = True
        self.current = self.world.Dup()
        return self.current

    def state(self) -> str:
        """Return "open", "freed" if the test has freed its communicator, or "" if there is nothing to inspect."""
        if self.current is None or MPI.Is_finalized():
            return ""
        return "open" if self.current else "freed"

    def inspect(self, calls_by_rank: Sequence[Counter[str]]) -> tuple[list[str], bool]:
        """Describe what a test has left, and return whether some of it stays (collective, with equal `state`)."""
        # If the test has freed its communicator, MPICH gives its context to the next one.
        comm = self.current = self.current or self.world.Dup()
        # These messages pass between all pairs of ranks, behind those of the test. Alltoall may skip some pairs, and
        # alltoall would use MPI.pickle, which a suite may have replaced.
        self.control.Alltoallv(bytes(self.control.size), bytearray(self.control.size))
        findings = []
        for call in sorted({call for calls in calls_by_rank for call in calls}):
            counts = [calls[call] for calls in calls_by_rank]
            if min(counts) < max(counts):
                findings.append(f"the numbers of completed calls of {call} differ between the ranks: {counts}")
        has_remains = bool(findings)
        status = Status()
        with suppress(MPI.Exception):  # the test may have revoked it
            if comm.Iprobe(status=status):
                findings.append(
                    f"rank {comm.rank} has not received a message from rank {status.source} (tag {status.tag})"
                )
                has_remains |= not _drain(comm)
        return findings, has_remains

    def release(self, *, keep: bool) -> None:
        """Free the test's communicator, or keep its context from all later tests."""
        if self.current and keep:
            self.kept_count += 1
        elif self.current and not MPI.Is_finalized():
            self.current.Free()
        self.current = None
        self.calls.clear()

    def _add_counting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def counted_collective(comm: MPI.Comm, /, *arguments: Any, **keywords: Any) -> Any:
            __tracebackhide__ = True
            result = method(comm, *arguments, **keywords)
            if comm == self.current:
                self.calls[_describe_call(method.__name__, arguments, keywords)] += 1
            return result

        return counted_collective


def _describe_call(name: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> str:
    if (position := ROOT_POSITIONS[name]) is None:
        return name
    root = arguments[position] if len(arguments) > position else keywords.get("root", 0)
    return f"{name}(root={int(root)})"


def _drain(comm: MPI.Intracomm) -> bool:
    """Receive the short messages that have arrived. Return whether those were all."""
    status = Status()
    while comm.Iprobe(status=status):
        if status.count > SHORT_BYTES:
            return False
        comm.Recv(bytearray(status.count), status.source, status.tag)
    return True
