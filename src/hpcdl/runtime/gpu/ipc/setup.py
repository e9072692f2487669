"""Map the slots and events of a node's ranks by CUDA IPC, and test them, at a communicator's first use.

The caller's arrays are never exported: a pool may free them while a peer has them mapped, and memory from
cudaMallocAsync has no handle. Freeing what a peer has open is undefined, and nobody knows when it has closed. So a
process keeps its slots until it ends, and all its communicators share them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from ctypes import c_void_p
from itertools import batched
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.agreement import on_any_rank, texts_of_all
from hpcdl.comm.channel import Channel
from hpcdl.comm.pending import kept_on_error
from hpcdl.comm.start_and_wait import Message
from hpcdl.kernel.instructions import NUMBERED_TAGS, Operand
from hpcdl.runtime.compile import slots
from hpcdl.runtime.compile.launches import GpuMove
from hpcdl.runtime.compile.script import NOT_WIDENED, X
from hpcdl.runtime.gpu.driver import HANDLE_BYTES, Current, Driver, driver_of
from hpcdl.runtime.gpu.kernels import KernelLaunch, kernel_for
from hpcdl.runtime.gpu.order import Once
from hpcdl.runtime.plan import Steps
from hpcdl.utils.logs import warn

SETUP_TAG = NUMBERED_TAGS - 1
EVENTS = 8
"""A rank records these in turn. One more follows the last kernel of each call."""
ENDED = EVENTS
PATTERN = 1024
"""The float32 numbers that the test writes to each end of a slot."""
ADVICE = "Each rank must see all GPUs of its node, as with SLURM's --gpus-per-node. HPCDL_CUDA_IPC=0 skips this test"


class _Shared:
    """What a process has exported and opened on one GPU. Only the call that is next in the launch order touches it."""

    last_driver: Driver | None = None
    """CuPy and torch each have a communication stream. This one's has used the slots last."""

    def __init__(self) -> None:
        self.events: list[tuple[c_void_p, bytes]] = []
        self.inboxes: dict[str, tuple[int, bytes]] = {}
        """By the peer's process: the address of this rank's slot for it, and its handle."""
        self.opened: dict[bytes, Any] = {}
        """The peers' addresses and events, by their handles."""


_shared = defaultdict[int, _Shared](_Shared)
reported: set[str] = set()
"""The problems that this process has warned of."""


class GpuSlots:
    """A communicator's slots on one GPU."""

    problem: str | None = None
    """Why CUDA IPC does not work; "" if it does, and None before the test has ended. All ranks agree on it."""

    def __init__(self, channel: Channel, device: Device) -> None:
        self._channel = channel
        self.device = device
        self.peers = [rank for rank in channel.node if rank != channel.rank]
        self._shared = _shared[device.index]
        self.addresses: list[int] = []
        """For each of the peers, its `inbox` and then its `outbox`."""
        self.events: list[c_void_p] = []
        self.events_of: dict[int, list[c_void_p]] = {}
        self._once = Once(channel, SETUP_TAG, self._connect)
        self._new_inboxes: dict[str, int] = {}

    def connected(self) -> Steps:
        """Yield until the set-up has ended. Concurrent calls share it."""
        return self._once.ended()

    def problem_on(self, device: Device) -> str | None:
        """Return the `problem`, or why an array on this device cannot use these slots."""
        if device.index == self.device.index:
            return self.problem
        return f"this communicator uses CUDA IPC on {self.device}, and the array lies on {device}"

    def begin_call(self, driver: Driver, receivers: Iterable[int]) -> list[c_void_p]:
        """Return the events after which a call may write to these peers' slots, whose earlier calls must have read."""
        shared = self._shared
        if self.peers and shared.last_driver is not driver:  # this call's end must also stand for the last one's
            with Current(driver):
                driver.wait_for(self.events[ENDED])
            shared.last_driver = driver
        return [self.events_of[peer][ENDED] for peer in receivers]

    def end_call(self, driver: Driver) -> None:
        """Record that this rank's slots are free after the kernels so far."""
        if self.peers:
            with Current(driver):
                driver.record(self.events[ENDED])

    def drain(self) -> None:
        """Wait for the kernels that use the slots. If the process ended before them, its peers would wait for ever."""
        if self.problem == "" and (driver := self._shared.last_driver):
            driver.device.record(driver.device.communication_stream()).synchronize()

    def _connect(self) -> Steps:
        """Allocate, open and test the slots, and set `problem`. A rank that fails still sends all its messages."""
        problem = yield from self._on_all_ranks(self._allocate)
        if problem:  # no peer has seen the new slots, and the program may need that memory
            _attempt(self._free_new_inboxes)
        problem = problem or (yield from self._on_all_ranks(self._export))
        if not problem:
            handles = yield from self._exchange_handles()
            problem = yield from self._on_all_ranks(lambda: self._open(handles))
        problem = problem or (yield from self._on_all_ranks(self._write_patterns))
        problem = problem or (yield from self._on_all_ranks(self._check_patterns))
        self.problem = problem and f"CUDA IPC does not work ({problem})"
        if problem and self._channel.rank == 0 and problem not in reported:
            warn(f"{self.problem}, so GPU arrays travel by MPI, which is slower. {ADVICE}")
        reported.add(problem)

    def _on_all_ranks(self, stage: Callable[[], object]) -> Generator[Any, None, str]:
        """Run a stage of the set-up, if this node has other ranks. Return the first rank's error, or ""."""
        channel = self._channel

        def run() -> None:
            with self.device.using_stream(self.device.communication_stream()), Current(driver_of(self.device)):
                stage()

        problem = _attempt(run) if self.peers else ""
        if not (yield from on_any_rank(channel, SETUP_TAG, bool(problem))):
            return ""
        problems = yield from texts_of_all(channel, SETUP_TAG, problem)
        return next(f"on rank {rank}: {text}" for rank, text in enumerate(problems) if text)

    def _allocate(self) -> None:
        """Allocate a slot for each peer that has none yet."""
        for peer in self.peers:
            if (process := self._channel.members[peer]) not in self._shared.inboxes:
                self._new_inboxes[process] = driver_of(self.device).allocate(slots.SLOT_BYTES)

    def _free_new_inboxes(self) -> None:
        while self._new_inboxes:
            with Current(driver := driver_of(self.device)):
                driver.free(self._new_inboxes.popitem()[1])

    def _export(self) -> None:
        """Get the handles of the new slots, and of this GPU's events at first use."""
        driver = driver_of(self.device)
        shared = self._shared
        try:
            shared.events = shared.events or [driver.export_event() for _ in range(EVENTS + 1)]
            for process, address in [*self._new_inboxes.items()]:
                shared.inboxes[process] = address, driver.export_memory(address)
                del self._new_inboxes[process]
        finally:
            self._free_new_inboxes()
        self.events = [event for event, _ in shared.events]

    def _exchange_handles(self) -> Generator[Any, None, dict[int, list[bytes]]]:
        """Send each peer the handles of its slot and of the events, and return those that the peers have sent."""
        channel = self._channel
        events = b"".join(handle for _, handle in self._shared.events)
        received = {peer: bytearray(HANDLE_BYTES + len(events)) for peer in self.peers}
        requests = [channel.wire.Irecv(received[peer], peer, SETUP_TAG) for peer in self.peers]
        for peer in self.peers:
            _, inbox = self._shared.inboxes[channel.members[peer]]
            requests.append(channel.wire.Isend(inbox + events, peer, SETUP_TAG))
        with kept_on_error(requests):
            yield from [Message(request, channel.check_errors) for request in requests]
        return {peer: [*map(bytes, batched(joined, HANDLE_BYTES))] for peer, joined in received.items()}  # noqa: B911

    def _open(self, handles: dict[int, list[bytes]]) -> None:
        """Open what no other communicator has opened yet."""
        driver = driver_of(self.device)
        opened = self._shared.opened
        for peer, (outbox, *events) in handles.items():
            if outbox not in opened:
                opened[outbox] = driver.open_memory(outbox)
            for event in events:
                if event not in opened:
                    opened[event] = driver.open_event(event)
            inbox, _ = self._shared.inboxes[self._channel.members[peer]]
            self.addresses += inbox, opened[outbox]
            self.events_of[peer] = [opened[event] for event in events]

    def _write_patterns(self) -> None:
        """Write a pattern to both ends of each peer's slot, and wait for that: the peers do, too."""
        driver = driver_of(self.device)
        patterns = np.stack([_patterns(self._channel.rank, peer) for peer in self.peers]).view(np.uint8).ravel()
        memory = self._test_memory()
        memory.upload(0, len(patterns), patterns)
        for event in self.begin_call(driver, self.peers):
            driver.wait_for(event)
        for index in range(len(self.peers)):
            first, last = _ends(slots.outbox(index))
            copies = [GpuMove((first,), (_test_place(2 * index),), PATTERN)]
            copies.append(GpuMove((last,), (_test_place(2 * index + 1),), PATTERN))
            self._launch(copies, memory)
        driver.record(self.events[0])
        self.device.synchronize()

    def _check_patterns(self) -> None:
        """Add the two patterns of each peer where they lie, and raise RuntimeError unless the sums are right."""
        memory = self._test_memory()
        for index, peer in enumerate(self.peers):
            driver_of(self.device).wait_for(self.events_of[peer][0])
            self._launch([GpuMove((_test_place(index),), _ends(slots.inbox(index)), PATTERN)], memory)
        with kept_on_error(sums := np.empty((len(self.peers), PATTERN), np.float32)):
            memory.download(0, sums.nbytes, sums.view(np.uint8).ravel())
            self.device.synchronize()
        for peer, found in zip(self.peers, sums, strict=True):
            if not np.array_equal(found, _patterns(peer, self._channel.rank).sum(0)):
                raise RuntimeError(f"a test pattern from rank {peer} arrived changed")

    def _test_memory(self) -> Any:
        """Return GPU memory for two patterns of each peer."""
        return Vector(self.device.empty(len(self.peers) * 2 * 4 * PATTERN), "uint8").device

    def _launch(self, moves: list[GpuMove], memory: Any) -> None:
        """Launch the collectives' own kernel on the test's memory and the slots."""
        addresses = [memory.address, 0, 0, *self.addresses]
        kernel_for(self.device, "float32", "sum").launch(KernelLaunch(moves, 4), addresses)


def _attempt(action: Callable[[], object]) -> str:
    """Call a function, and return the first line of its error, or ""."""
    try:
        action()
    except Exception as error:
        return str(error).strip().partition("\n")[0] or type(error).__name__
    return ""


def _patterns(sender: int, receiver: int) -> npt.NDArray[np.float32]:
    """Return the two rows of random test numbers from `sender` to `receiver`. Their sums are exact."""
    return np.random.default_rng([sender, receiver]).integers(1, 1 << 20, (2, PATTERN)).astype(np.float32)


def _ends(slot: int) -> tuple[Operand, Operand]:
    """Return where the two patterns lie in a slot."""
    return (slot, 0, NOT_WIDENED), (slot, slots.SLOT_BYTES - 4 * PATTERN, NOT_WIDENED)


def _test_place(number: int) -> Operand:
    """Return where a pattern lies in the test's own memory."""
    return X, number * 4 * PATTERN, NOT_WIDENED
