"""Connect a communicator's GPUs by NCCL at first use, and test the connection, within a time limit."""

from __future__ import annotations

import threading
import time
import zlib
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from hpcdl import settings
from hpcdl.arrays.device import Device
from hpcdl.arrays.vector import Vector
from hpcdl.comm.agreement import max_over_ranks, texts_of_all
from hpcdl.comm.channel import Channel
from hpcdl.comm.libfabric import plugin_advice
from hpcdl.comm.pending import kept_on_error
from hpcdl.comm.progress import poll_until
from hpcdl.kernel.instructions import NUMBERED_TAGS
from hpcdl.runtime.gpu.nccl import library as nccl
from hpcdl.runtime.gpu.nccl.library import BYTE, ID_BYTES, Communicator
from hpcdl.runtime.gpu.nccl.speed import MUCH_SLOWER, PLUGIN, SLOW, speeds_if_slower
from hpcdl.runtime.gpu.nccl.transport import after_other_streams
from hpcdl.runtime.gpu.nccl.watch import WatchedCommunicator
from hpcdl.runtime.gpu.order import Once
from hpcdl.runtime.plan import Steps
from hpcdl.utils.logs import warn

SETUP_TAG = NUMBERED_TAGS - 4
PATTERN_BYTES = 256 << 10
"""The length of a test pattern: enough for NCCL to use its protocol for long messages."""
NAP_S = 2e-4
SILENT = "NCCL did not answer"
SHARED_GPU = "several ranks share a GPU"
HIDDEN_GPUS = "NCCL must see all GPUs of a node: use --gpus-per-node, or add --gpu-bind=none to --gpus-per-task"


class Outcome(NamedTuple):
    """The result of setting up NCCL: a communicator, or the reason why there is none. All ranks agree on it."""

    communicator: WatchedCommunicator | None
    problem: str = ""
    token: int = 0
    """Distinguishes this set-up from others of the same processes."""
    slowness: str = ""
    """The warning, if NCCL is much slower than MPI between the nodes."""
    mpi_is_faster: bool = False
    """Whether it is so slow that MPI also wins with the messages inside the nodes counted."""

    def why_unused(self, *, forced: bool) -> str:
        """Return why calls do not use NCCL, or "". A call that is `forced` uses it even if MPI is faster."""
        return self.problem or (SLOW if self.mpi_is_faster and not forced else "")


outcomes: dict[tuple[tuple[str, ...], int], Outcome] = {}
"""The outcomes by members and GPU, kept until the process ends. MPI communicators with the same members share one NCCL
communicator, which takes seconds and GPU memory to create."""
reported: set[str] = set()
"""The problems that this process has warned of."""


class Connection:
    """An MPI communicator's connection by NCCL, on the GPU of the first call that wanted one."""

    outcome: Outcome | None = None
    is_forced = is_required = False
    """Whether any rank has HPCDL_NCCL=1 or require, and whether any has require. Known with the outcome."""

    def __init__(self, channel: Channel, device: Device) -> None:
        self._channel = channel
        self.device = device
        self._once = Once(channel, SETUP_TAG, self._connect)

    def connected(self) -> Steps:
        """Yield until the set-up has ended. Concurrent calls share it."""
        return self._once.ended()

    def problem(self, *, is_forced: bool) -> str | None:
        """Return why calls do not use NCCL; "" if they do, and None before the set-up has ended."""
        return None if self.outcome is None else self.outcome.why_unused(forced=is_forced or self.is_forced)

    def _connect(self) -> Steps:
        """Set `outcome`. Reuse that of the same processes and GPU if all ranks hold it intact, with equal tokens.

        Otherwise connect, test and time NCCL.
        """
        channel = self._channel
        yield from after_other_streams(channel, None)
        key = (self._channel.members, self.device.index)
        outcome = outcomes.get(key)
        token = outcome.token if outcome and not (outcome.communicator and outcome.communicator.has_failed()) else 0
        values = [token, -token, bool(settings.NCCL), settings.NCCL_REQUIRED]
        max_token, negated_min_token, forced, required = yield from max_over_ranks(channel, SETUP_TAG, values)
        self.is_forced, self.is_required = bool(forced), bool(required)
        if outcome is None or not max_token or max_token != -negated_min_token:
            outcome = yield from self._set_up()
            try:
                outcome = outcomes[key] = yield from self._check_speed(outcome)
            except BaseException:
                if outcome.communicator is not None:
                    outcome.communicator.abort()  # or a timed exchange could block the communication stream for ever
                raise
            self._warn(outcome)
        self.outcome = outcome

    def _warn(self, outcome: Outcome) -> None:
        """Warn on rank 0 that NCCL fails or is slow, unless this process has already done so."""
        if outcome.slowness:
            consequence = (
                "GPU arrays travel by MPI instead" if outcome.why_unused(forced=self.is_forced) else "It is used anyway"
            )
            cause, text = SLOW, f"{outcome.slowness}. {consequence}"
        elif outcome.problem and not self.is_required and (settings.NCCL or outcome.problem != nccl.NOT_INSTALLED):
            cause = outcome.problem
            text = f"GPU arrays travel without NCCL, which can be many times slower: {cause}"
        else:
            return
        if self._channel.rank == 0 and cause not in reported:
            warn(text)
        reported.add(cause)

    def _set_up(self) -> Generator[Any, None, Outcome]:
        """Connect and test NCCL, and return the outcome.

        A blocking set-up whose peer has failed spins for ever, and a non-blocking communicator starts a thread for
        each group. So a non-blocking one, which can be aborted, is tried first, and a blocking one is kept.
        """
        channel = self._channel
        trial = None
        outcome = Outcome(None)
        problem = next((earlier.problem for earlier in outcomes.values() if earlier.problem.startswith(SILENT)), "")
        for blocking in (False, True):
            unique_id = bytes(ID_BYTES)
            try:
                api = load(self.device)
                if channel.rank == 0 and not problem:
                    unique_id = bytes(api.get_unique_id())
                is_old = api.get_version() < nccl.NON_BLOCKING
            except Exception as error:
                problem = str(error) if isinstance(error, nccl.NcclUnavailable) else nccl.explained(error)
                is_old = False
            failed, any_old, *id_bytes = yield from max_over_ranks(
                channel, SETUP_TAG, [bool(problem), is_old, *unique_id]
            )
            if failed:
                return Outcome(None, _summary((yield from texts_of_all(channel, SETUP_TAG, problem))))
            if blocking or not any_old:
                trial = _Trial(channel, self.device, bytes(id_bytes), trial, blocking=blocking)
                outcome = yield from self._agree_on_trial(trial, 1 + zlib.crc32(bytes(id_bytes)))
                if outcome.problem:
                    break
        if SHARED_GPU in outcome.problem:
            return outcome._replace(problem=outcome.problem + (yield from self._advice_on_idle_gpus()))
        return outcome

    def _advice_on_idle_gpus(self) -> Generator[Any, None, str]:
        """Return a sentence with the line that gives each rank a GPU, if some GPU idles while another is shared."""
        channel = self._channel
        indices = yield from texts_of_all(channel, SETUP_TAG, str(self.device.index))
        used = {indices[rank] for rank in channel.node}
        has_idle = len(used) < min(len(channel.node), self.device.count())
        advice = f". Other GPUs are idle: before making any array, call {self.device.how_to_choose}"
        return max((yield from texts_of_all(channel, SETUP_TAG, advice if has_idle else "")))

    def _agree_on_trial(self, trial: _Trial, token: int) -> Generator[Any, None, Outcome]:
        """Wait for a test connection of NCCL, and return its communicator, or the problem if any rank had one.

        Only a blocking communicator is kept; the test's thread frees any other. `token` identifies this set-up.
        """
        channel = self._channel
        try:
            yield from poll_until(trial.is_over, channel.check_errors)
            problem = trial.problem
            if (yield from max_over_ranks(channel, SETUP_TAG, [bool(problem)]))[0]:
                return Outcome(None, _summary((yield from texts_of_all(channel, SETUP_TAG, problem))), token)
            if isinstance(trial.communicator, WatchedCommunicator):
                trial.retained_communicator = trial.communicator
            return Outcome(trial.retained_communicator, "", token)
        finally:
            trial.has_verdict.set()

    def _check_speed(self, outcome: Outcome) -> Generator[Any, None, Outcome]:
        """Time NCCL against MPI between nodes, and return the outcome, with `slowness` set if NCCL is much slower."""
        channel = self._channel
        neighbours = _neighbours(channel)
        if outcome.communicator is None or len(channel.nodes) == 1:
            return outcome
        compare = partial(speeds_if_slower, channel, SETUP_TAG, self.device, outcome.communicator)
        speeds = yield from compare([peer for peer in neighbours if peer not in channel.node], MUCH_SLOWER)
        if speeds is None:
            return outcome
        # Without NCCL the messages inside a node lose NVLink. An all-reduce has about these proportions.
        mpi_is_faster = len(channel.nodes) == channel.size or bool((yield from compare(neighbours, 1)))
        cause = PLUGIN.format(advice=plugin_advice())
        return outcome._replace(slowness=f"{SLOW} ({speeds}). {cause}", mpi_is_faster=mpi_is_faster)


def load(device: Device | None) -> Any:
    """Return the NCCL binding. Raise NcclUnavailable if it does not load, or the device is an AMD GPU."""
    if device is not None and device.is_rocm:
        raise nccl.NcclUnavailable("nccl4py does not serve AMD's GPUs")
    return nccl.load()


def remedy(problem: str) -> str:
    """Return a reason for not using NCCL, with the remedy appended if the reason does not contain one."""
    if problem.endswith(nccl.NOT_INSTALLED):
        return f"{problem}: pip install 'hpcdl[nccl]'"
    if problem.endswith(SLOW):
        return f"{problem}: {plugin_advice()}"
    return f"{problem}: {nccl.how_to_install()}" if "does not load" in problem else problem


def _summary(problems: list[str]) -> str:
    """Return one line for the ranks' problems. A time-out is named only if no rank has an error, its likely cause."""
    first = min(filter(None, problems), key=lambda problem: problem.startswith(SILENT))
    return first if set(problems) == {first} else f"{first} (on rank {problems.index(first)})"


def _diagnosis(error: str) -> str:
    """Return the problem that an error of NCCL's stands for, with the remedy if it is a known one."""
    if "duplicate gpu" in error.lower() or "same gpu" in error.lower():
        return f"{SHARED_GPU}: {nccl.SHARED_GPU_REMEDY}"
    hint = f". {HIDDEN_GPUS}" if "invalid device ordinal" in error else ""
    return nccl.failure("", error) + hint


class _Trial:
    """Connects and exchanges test patterns on a separate thread and stream, which are abandoned if NCCL hangs."""

    communicator: Communicator | None = None
    retained_communicator: WatchedCommunicator | None = None

    def __init__(
        self, channel: Channel, device: Device, unique_id: bytes, previous: _Trial | None, *, blocking: bool
    ) -> None:
        """Start a thread that connects NCCL and exchanges test patterns, within a time limit.

        It first waits until the `previous` trial has freed its communicator.
        """
        self.problem = f"{SILENT} within {settings.NCCL_S:g} s (HPCDL_NCCL_SECONDS; NCCL_DEBUG=INFO shows why)"
        self._deadline = time.monotonic() + (settings.NCCL_S or float("inf"))
        self._finished = threading.Event()
        self.has_verdict = threading.Event()
        make = partial(WatchedCommunicator, device=device) if blocking else partial(Communicator, blocking=False)
        connect = partial(make, channel.size, channel.rank, unique_id)
        run = partial(self._run, connect, device, channel.rank, _neighbours(channel), previous)
        self._thread: threading.Thread = threading.Thread(target=run, name="hpcdl NCCL", daemon=True)
        self._thread.start()

    def is_over(self) -> bool:
        """Return whether the test connection of NCCL has ended or timed out, after a short sleep if it has not."""
        return self._finished.wait(NAP_S) or time.monotonic() > self._deadline

    def _run(
        self, connect: Callable[[], Communicator], device: Device, rank: int, peers: list[int], previous: _Trial | None
    ) -> None:
        """Connect NCCL, exchange test patterns, and set `problem` to what went wrong, or "".

        Then wait until the ranks have compared their results, and free the communicator unless it is kept.
        """
        try:
            if previous is not None:
                previous._thread.join()
            device.use()
            self.communicator = connect()
            with device.using_stream(device.stream("check")):
                self.problem = self._exchange(self.communicator, device, rank, peers)
        except Exception as error:
            self.problem = _diagnosis((self.communicator and self.communicator.error) or nccl.explained(error))
        self._finished.set()
        self.has_verdict.wait()
        if self.communicator is not None and self.retained_communicator is None:
            self.communicator.free()

    def _wait(self, communicator: Communicator, is_done: Callable[[], bool] = lambda: True) -> bool:
        """Poll until NCCL's last non-blocking call has ended and `is_done()` holds, and raise if NCCL has an error.

        Return False if the ranks abandon this connection test first.
        """
        while communicator.is_busy() or not is_done():
            communicator.check()
            if self.has_verdict.wait(NAP_S):
                return False
        communicator.check()
        return True

    def _exchange(self, communicator: Communicator, device: Device, rank: int, peers: list[int]) -> str:
        """Exchange a test pattern with each peer. Return what is wrong, or ""."""
        if not self._wait(communicator):
            return self.problem
        api = communicator.api
        nbytes = len(peers) * PATTERN_BYTES
        stream = device.current_stream()
        sent: Any = Vector(device.empty(nbytes), "uint8").device
        received: Any = Vector(device.empty(nbytes), "uint8").device
        self._keep_alive = sent, received, (patterns := _patterns([(rank, peer) for peer in peers]))
        sent.upload(0, nbytes, patterns)
        with communicator.launching:
            communicator.check()
            api.group_start()
            try:
                for number, peer in enumerate(peers):
                    for transfer, memory in ((api.recv, received), (api.send, sent)):
                        address = memory.address + number * PATTERN_BYTES
                        transfer(address, PATTERN_BYTES, BYTE, peer, communicator.handle, device.handle(stream))
            finally:
                api.group_end()
        if not (self._wait(communicator) and self._wait(communicator, device.record(stream).query)):
            return self.problem
        with kept_on_error(downloaded := np.empty(nbytes, np.uint8)):
            received.download(0, nbytes, downloaded)
            device.synchronize()
        is_intact = np.array_equal(downloaded, _patterns([(peer, rank) for peer in peers]))
        return "" if is_intact else "a test pattern arrived changed through NCCL"


def _neighbours(channel: Channel) -> list[int]:
    """Return the node's other ranks, and the ranks with this local rank on the previous and the next node."""
    node_index = channel.nodes.index(channel.node)
    local_rank = channel.node.index(channel.rank)
    adjacent_nodes = (channel.nodes[(node_index + step) % len(channel.nodes)] for step in (-1, 1))
    return sorted(
        {*channel.node, *(node[local_rank] for node in adjacent_nodes if local_rank < len(node))} - {channel.rank}
    )


def _patterns(pairs: list[tuple[int, int]]) -> npt.NDArray[np.uint8]:
    """Return the random test bytes for each pair of sender and receiver, concatenated."""
    return np.concatenate([np.random.default_rng(pair).integers(0, 255, PATTERN_BYTES, np.uint8) for pair in pairs])
