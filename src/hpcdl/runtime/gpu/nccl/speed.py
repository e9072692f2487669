"""Time NCCL against MPI between nodes. Without the site's network plugin, NCCL silently uses TCP sockets."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple

from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.agreement import max_over_ranks
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import poll_until
from hpcdl.diagnostics.record import now
from hpcdl.kernel.lines import Irecv, Isend
from hpcdl.runtime.compile.messages import MESSAGE_BYTES
from hpcdl.runtime.compile.script import NOT_WIDENED, OUT, Script, X
from hpcdl.runtime.gpu.mpi import MpiTransport
from hpcdl.runtime.gpu.nccl.library import Communicator
from hpcdl.runtime.gpu.nccl.transport import Launches, NcclProgram
from hpcdl.runtime.gpu.turn import on_communication_stream
from hpcdl.runtime.plan import Steps

TIMED_BYTES = 8 << 20
"""For each peer: 0.3 ms at 200 Gbit/s, which is longer than the host's work for the exchange."""
MUCH_SLOWER = 2.0
"""On a working network NCCL is faster than staged messages. CSCS measures a factor of 23 for its missing plugin."""
LEAST_SAMPLES, SAMPLING_NS = 3, 1_000_000_000
"""The best samples count, and NCCL gets further ones for this long, so that a busy moment does not condemn it."""

SLOW = "NCCL is much slower than MPI between these nodes"
PLUGIN = 'It probably uses TCP sockets: {advice}. NCCL_DEBUG=INFO shows the network after "Using network"'


class Speeds(NamedTuple):
    """The bytes a second between a pair of GPUs on each route. Equal on all ranks."""

    nccl: float
    mpi: float

    def __str__(self) -> str:
        return f"{self.nccl / 1e9:.3g} against {self.mpi / 1e9:.3g} GB/s"


def speeds_if_slower(
    channel: Channel, tag: int, device: Device, communicator: Communicator, peers: list[int], factor: float
) -> Generator[Any, None, Speeds | None]:
    """Time an exchange with these peers by NCCL and MPI. Return the speeds if NCCL is over `factor` times slower.

    All ranks must call it. MPI's messages pass through host memory: an MPI that wrongly claims to read GPU memory would
    crash on device pointers.
    """
    stream = device.communication_stream()
    routes = None
    try:
        with device.using_stream(stream):
            routes = _exchanges(channel, tag, device, communicator, peers)
    except MemoryError, RuntimeError:  # CuPy's and torch's lack of memory
        pass
    if (yield from max_over_ranks(channel, tag, [routes is None]))[0] or routes is None:
        return None

    def check_errors() -> None:
        """Raise if the watchdog or NCCL has found an error."""
        channel.check_errors()
        communicator.check()

    def time_exchange(exchange: Callable[[], Steps]) -> Generator[Any, None, int]:
        """Run one exchange to its end on the GPU, and return the slowest rank's time."""
        start_ns = now()
        yield from on_communication_stream(exchange(), device)
        yield from poll_until(device.record(stream).query, check_errors)
        return (yield from max_over_ranks(channel, tag, [now() - start_ns]))[
            0
        ]  # which also starts the next one together

    times: tuple[list[int], list[int]] = [], []
    while True:
        for samples, exchange in zip(times, routes, strict=True):
            samples.append((yield from time_exchange(exchange)))
        nccl_ns, mpi_ns = map(min, times)
        if len(times[0]) >= LEAST_SAMPLES:
            if nccl_ns <= factor * mpi_ns:
                return None
            if sum(times[0][1:] + times[1][1:]) > SAMPLING_NS:  # the first ones may include connecting
                return Speeds(1e9 * TIMED_BYTES / nccl_ns, 1e9 * TIMED_BYTES / mpi_ns)


def _exchanges(
    channel: Channel, tag: int, device: Device, communicator: Communicator, peers: list[int]
) -> tuple[Callable[[], Steps], Callable[[], Steps]]:
    """Return the functions that exchange TIMED_BYTES with each peer, by NCCL and by MPI."""
    x, out = (Vector(device.empty(count * TIMED_BYTES), "uint8") for count in (1, max(1, len(peers))))
    script = Script("uint8", None)
    script.begin_round()
    received = [(peer, ((OUT, number * TIMED_BYTES, NOT_WIDENED), TIMED_BYTES)) for number, peer in enumerate(peers)]
    script.post_all(Irecv, received, MESSAGE_BYTES)
    script.post_all(Isend, [(peer, ((X, 0, NOT_WIDENED), TIMED_BYTES)) for peer in peers], MESSAGE_BYTES)
    script.wait(range(script.messages))
    script.sent_bytes = 0  # they are not the user's
    launches = Launches(NcclProgram(script, [], addresses=(0, 0)), device, x, out)
    staged = MpiTransport(channel, script, device, x, out, by_pointers=False)

    def by_nccl() -> Steps:
        """Launch the exchange by NCCL, as steps that wait for nothing."""
        launches.launch(communicator)
        yield from ()

    return by_nccl, lambda: staged.run(tag)
