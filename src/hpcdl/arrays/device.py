"""One interface to a GPU for CuPy and torch: streams, events and pinned memory. The host has a trivial form of it."""

from __future__ import annotations

import ctypes
import os
import re
import sys
import threading
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcdl.errors import UnsupportedArrayError, in_step
from hpcdl.kernel import address

type Stream = Any
"""A torch.cuda.Stream or a cupy.cuda.Stream; None on the host."""

CUDA_SUCCESS, CUDA_NOT_READY = 0, 600
"""The two results of cudaEventQuery that are not errors. HIP has the same numbers."""
CAPTURE_MODE_RELAXED = 2


class _Thread(threading.local):
    restores_device = True
    has_context = False
    spares_captures = False


_thread = _Thread()
_latest_gpu: Device | None = None


def latest_gpu() -> Device | None:
    """Return the GPU on which this process has last started a collective, or None."""
    return _latest_gpu


def leave_device_unchosen() -> None:
    """Let this thread stay on whichever GPU it last worked on, until it chooses one by `Device.use`.

    For the progress thread. A new thread's device is GPU 0, and since CUDA 12 switching back to it creates a
    context there, on every rank of the node. torch avoids that by itself; CuPy does not.
    """
    _thread.restores_device = False


def spare_captures() -> None:
    """Keep this thread's CUDA calls from spoiling another thread's capture of a graph, as even a poll would."""
    if not _thread.spares_captures:
        _thread.spares_captures = True
        with suppress(OSError):  # AMD's GPUs
            _driver().cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(CAPTURE_MODE_RELAXED)))


def _has_context(index: int) -> bool:
    """Return whether this process has opened that CUDA device; True if the driver does not say. CuPy cannot ask."""
    flags = ctypes.c_uint()
    active = ctypes.c_int(1)
    with suppress(OSError, AttributeError):
        _driver().cuDevicePrimaryCtxGetState(index, ctypes.byref(flags), ctypes.byref(active))
    return bool(active.value)


@cache
def _driver() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


class Event:
    """A point on a stream. This base class, for the host, has always been reached."""

    def query(self) -> bool:
        """Return whether the stream has reached this point."""
        return True

    def synchronize(self) -> None:
        """Make the host wait until the stream has reached this point."""

    def wait(self, stream: Stream) -> None:
        """Make the later work of a stream wait for the event. The host does not wait."""


class Device:
    """A device that holds arrays and runs kernels. This base class is the host, where all work is synchronous."""

    type = "cpu"
    """As `torch.autocast` and `GradScaler` call it."""
    name = "cpu"
    """As `torch.device` and `Tensor.to` call it."""
    is_host = True
    is_rocm = False
    index = -1
    how_to_choose = ""
    """The line by which a program of this library gives each rank a GPU."""

    def __init__(self) -> None:
        self._streams: dict[str, Stream] = {}
        self.claims: list[Claim] = []
        """The calls that have yet to launch work on the communication stream, the oldest first."""

    def __repr__(self) -> str:
        return self.name

    def count(self) -> int:
        """Return how many GPUs this process sees."""
        return 0

    def use(self) -> None:
        """Make it this thread's current device from here on."""

    def bind_context(self) -> None:
        """Make its CUDA context current on one of hpcdl's threads, for a library that relies on that, such as UCX."""
        self.use()
        if not _thread.has_context:
            # A new thread's device is already GPU 0, and torch may skip setting it. Any other call binds the context.
            self.record(self.communication_stream())
            _thread.has_context = True
        leave_device_unchosen()

    def current_stream(self) -> Stream:
        """Return this thread's current stream of the device."""

    def for_any_thread(self, stream: Stream) -> Stream:
        """Return a stream whose work is ordered with that of this thread's `stream`, whichever thread uses it."""
        return stream

    def communication_stream(self) -> Stream:
        """Return the stream for copies and additions of collectives: one for each device, shared by all threads."""
        return self._streams["communication"] if "communication" in self._streams else self.stream("communication")

    def stream(self, purpose: str) -> Stream:
        """Return this GPU's dedicated CUDA stream for a purpose, such as "downloads", created at first use."""
        if purpose not in self._streams:
            with _lock:
                if purpose not in self._streams:
                    self._streams[purpose] = self._new_stream()
        return self._streams[purpose]

    def _new_stream(self) -> Stream:
        return None

    def handle(self, stream: Stream) -> int:
        """Return a stream's cudaStream_t."""
        return 0

    def ready(self, stream: Stream) -> Event:
        """Record an event after the caller's kernels on `stream`. Raise if that is being captured into a CUDA graph."""
        global _latest_gpu
        if not self.is_host:
            _latest_gpu = self  # every call on a GPU begins here, before it hands MPI any pointer
        if self._is_capturing(stream):
            message = (
                f"the current stream of {self} is being captured into a CUDA graph, and a collective cannot be: the "
                "host takes part in each. Capture the computation alone, and call collectives between the graphs"
            )
            # `in_step` marks the error as leaving the communicator usable: nothing has been sent yet.
            raise in_step(UnsupportedArrayError(message))
        return self.record(stream)

    def _is_capturing(self, stream: Stream) -> bool:
        return False

    def empty(self, nbytes: int) -> Any:
        """Return an array of bytes on the device, for the current stream."""
        return np.empty(nbytes, np.uint8)

    def scratch(self, nbytes: int) -> Any:
        """Return an array of bytes for use on the communication stream.

        CuPy and torch reuse freed memory in the order of the stream that allocated it, so that stream must be current.
        """
        with self.using_stream(self.communication_stream()):
            return self.empty(nbytes)

    @contextmanager
    def using_stream(self, stream: Stream) -> Iterator[None]:
        """Make the device and one of its streams the current ones for a while."""
        yield

    def record(self, stream: Stream) -> Event:
        """Return an event after all work that the stream has been given so far."""
        return Event()

    def order(self, first: Stream, second: Stream) -> None:
        """Make the later work of the second stream wait for the work that the first has been given so far."""
        if first is not second and first != second:
            self.record(first).wait(second)

    def synchronize(self) -> None:
        """Make the host wait for the current stream."""
        self.record(self.current_stream()).synchronize()

    def protect(self, array: Any, stream: Stream) -> None:
        """Keep the array's memory, once freed, from reuse until the stream has done the work that it has by then."""

    def pinned(self, nbytes: int) -> npt.NDArray[np.uint8]:
        """Return page-locked host memory, which the device copies to and from without making the host wait."""
        return np.empty(nbytes, np.uint8)

    def nvrtc_version(self) -> str:
        """Return the major version of the run-time compiler that the array library has loaded."""
        raise NotImplementedError

    def is_plain(self, x: Any) -> bool:
        """Return whether one of its arrays lies on a GPU in C order, as numbers that need no conversion."""
        return False

    def address_of(self, x: Any) -> int:
        """Return the address of a plain array."""
        return int(x.data.ptr)

    def viewed_like(self, host: npt.NDArray[np.uint8], x: Any) -> Any:
        """Return the first bytes of host memory as an array of the type and shape of x."""
        return host[: x.nbytes].view(x.dtype).reshape(x.shape)

    def download_now(self, x: Any, host: Any) -> None:
        """Copy x to pinned memory on the current stream, and wait. Raise RuntimeError if that is being captured."""

    def upload_now(self, host: Any, x: Any) -> None:
        """Copy pinned memory to x on the current stream, and wait."""

    def random_state(self) -> Any:
        """Return the state of torch's generator on this GPU as a CPU tensor; None for the host."""

    def set_random_state(self, state: Any) -> None:
        """Restore what `random_state` returned on any device. The host's None, or any state on the host, is ignored."""


class Claim:
    """A call's place in the queue for the communication stream.

    Making a stream wait holds up all later work on it, also that of earlier calls in flight. So a call does it only if
    no earlier one has work left to launch, and otherwise stays off the stream until its own data is ready.
    """

    _entered = False

    def __init__(self, device: Device, ready: list[Event]) -> None:
        """Create a collective's place in the queue for the one CUDA stream on which a GPU's collectives communicate.

        `ready` are the CUDA events after which its input is computed. Making the stream wait for them would also stall
        earlier collectives that still have work to launch, hence the queue. `enter` later appends this object to it.
        """
        self._claims = device.claims
        self._ready = ready

    def enter(self) -> None:
        """Join the queue for the communication stream, unless already in it. `leave` must follow."""
        if not self._entered:
            self._entered = True
            self._claims.append(self)

    def is_due(self) -> bool:
        """Return whether the call may use the stream: it is first in the queue, or its input is already computed.

        Making the shared communication stream wait for unfinished input would hold up the earlier collectives in the
        queue.
        """
        try:
            first = self._claims[0]
        except IndexError:  # another thread has finished the call
            return True
        return first is self or all(event.query() for event in self._ready)

    def leave(self) -> None:
        """Leave the queue for the GPU's communication stream, once the collective has launched all its work."""
        if self._entered:
            self._entered = False
            self._claims.remove(self)


HOST = Device()
_lock = threading.Lock()


class TorchDevice(Device):
    """A GPU as torch sees it."""

    type, is_host = "cuda", False
    how_to_choose = "torch.cuda.set_device(hpcdl.local_rank() % torch.cuda.device_count())"

    def __init__(self, index: int) -> None:
        import torch

        super().__init__()
        self._torch: Any = torch
        self.index = index
        self.name = f"cuda:{index}"
        self.is_rocm = torch.version.hip is not None

    def count(self) -> int:
        return int(self._torch.cuda.device_count())

    def use(self) -> None:
        self._torch.cuda.set_device(self.index)
        _thread.restores_device = True

    def current_stream(self) -> Stream:
        return self._torch.cuda.current_stream(self.index)

    def _new_stream(self) -> Stream:
        # torch reuses a small pool of streams. Programs rarely use those of high priority.
        return self._torch.cuda.Stream(self.index, priority=-1)

    def handle(self, stream: Stream) -> int:
        return stream.cuda_stream  # type: ignore[no-any-return]

    def _is_capturing(self, stream: Stream) -> bool:
        return self._torch.cuda.is_current_stream_capturing()  # type: ignore[no-any-return]

    def empty(self, nbytes: int) -> Any:
        return self._torch.empty(nbytes, dtype=self._torch.uint8, device=self.name)

    @contextmanager
    def using_stream(self, stream: Stream) -> Iterator[None]:
        # Not torch.cuda.stream: leaving it sets the earlier device, which in a new thread opens GPU 0.
        cuda = self._torch.cuda
        with cuda.device(self.index):
            before = cuda.current_stream(self.index)
            cuda.set_stream(stream)
            try:
                yield
            finally:
                cuda.set_stream(before)

    def record(self, stream: Stream) -> Event:
        event = self._torch.cuda.Event()
        event.record(stream)
        return event  # type: ignore[no-any-return]  # it has the three methods

    def protect(self, array: Any, stream: Stream) -> None:
        for dense in (array._indices(), array._values()) if array.is_sparse else (array,):
            dense.record_stream(stream)

    def pinned(self, nbytes: int) -> npt.NDArray[np.uint8]:
        torch = self._torch
        with torch.cuda.device(self.index):
            return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()  # type: ignore[no-any-return]

    def nvrtc_version(self) -> str:
        return str(self._torch.version.cuda).partition(".")[0]

    def is_plain(self, x: Any) -> bool:
        torch = self._torch
        is_dense = type(x) in (torch.Tensor, torch.nn.Parameter) and x.layout is torch.strided
        return is_dense and x.is_contiguous() and not (x.is_conj() or x.is_neg())

    def address_of(self, x: Any) -> int:
        return int(x.data_ptr())

    def viewed_like(self, host: npt.NDArray[np.uint8], x: Any) -> Any:
        with self._torch.inference_mode(False):
            return self._torch.from_numpy(host)[: x.nbytes].view(x.dtype).view(x.shape)

    def download_now(self, x: Any, host: Any) -> None:
        if self._is_capturing(None):
            raise RuntimeError("the stream is being captured")
        host.copy_(x.detach() if x.requires_grad else x)

    def upload_now(self, host: Any, x: Any) -> None:
        if x.is_inference():
            with self._torch.inference_mode():
                x.copy_(host)
        else:
            (x.detach() if x.requires_grad else x).copy_(host)

    def random_state(self) -> Any:
        return self._torch.cuda.get_rng_state(self.index)

    def set_random_state(self, state: Any) -> None:
        if state is not None:
            self._torch.cuda.set_rng_state(state.cpu(), self.index)


class CupyEvent(Event):
    """An event of CuPy's."""

    def __init__(self, event: Any) -> None:
        """Wrap a recorded `cupy.cuda.Event` in the interface that torch's events have."""
        self._event = event
        self._runtime = sys.modules["cupy"].cuda.runtime

    def query(self) -> bool:
        """Return whether the stream has reached this CUDA event, without blocking. Raise the GPU's error."""
        status: int = self._runtime.eventQuery(self._event.ptr)  # `Event.done` would take an error for "not yet"
        if status not in (CUDA_SUCCESS, CUDA_NOT_READY):
            raise self._runtime.CUDARuntimeError(status)
        return status == CUDA_SUCCESS

    def synchronize(self) -> None:
        self._event.synchronize()

    def wait(self, stream: Stream) -> None:
        """Make the later work of `stream` wait for this CUDA event. The host does not wait."""
        stream.wait_event(self._event)


class _OnDevice:
    """Makes a GPU CuPy's current device inside a block. It is a class, as a generator takes several times as long.

    Afterwards it switches back to the previous device, but only if the process has a context there: switching would
    create one. torch does the same. A thread that has called `leave_device_unchosen`, as the progress thread does, has
    no device of its own and stays on this GPU.
    """

    _way_back: int | None = None

    def __init__(self, runtime: Any, index: int, *, is_rocm: bool) -> None:
        self._runtime = runtime
        self._index = index
        self._is_rocm = is_rocm

    def __enter__(self) -> None:
        previous = self._runtime.getDevice()
        self._may_switch_back = _thread.restores_device
        if previous != self._index:
            if self._may_switch_back and (self._is_rocm or _has_context(previous)):
                self._way_back = previous
            self._runtime.setDevice(self._index)
        _thread.restores_device = True  # a nested block must return to this one

    def __exit__(self, *_: object) -> None:
        _thread.restores_device = self._may_switch_back
        if self._way_back is not None:
            self._runtime.setDevice(self._way_back)


class CupyDevice(Device):
    """A GPU as CuPy sees it. CuPy takes streams and events of the current device only."""

    type, is_host = "cuda", False
    how_to_choose = "cupy.cuda.Device(hpcdl.local_rank() % cupy.cuda.runtime.getDeviceCount()).use()"

    def __init__(self, index: int) -> None:
        import cupy

        super().__init__()
        self._cuda: Any = cupy.cuda
        self.index = index
        self.name = f"cuda:{index}"
        self.is_rocm = bool(cupy.cuda.runtime.is_hip)
        self._protected: set[tuple[int, int]] = set()
        self._freed: deque[tuple[Event, object]] = deque()
        """Protected memory whose array is gone, each until its event has passed."""

    def count(self) -> int:
        return int(self._cuda.runtime.getDeviceCount())

    def use(self) -> None:
        self._cuda.Device(self.index).use()
        _thread.restores_device = True

    def _current(self) -> _OnDevice:
        """Return a context manager that makes this GPU the thread's current CUDA device."""
        return _OnDevice(self._cuda.runtime, self.index, is_rocm=self.is_rocm)

    def current_stream(self) -> Stream:
        """Return the calling thread's current CuPy stream on this GPU."""
        self._release_freed()  # every collective passes here, so this is where freed memory is reclaimed
        return self._cuda.get_current_stream(self.index)

    def for_any_thread(self, stream: Stream) -> Stream:
        """Replace the per-thread default stream, whose handle means another stream in each thread.

        The legacy default stream synchronises with all of those.
        """
        runtime = self._cuda.runtime
        if stream.ptr != runtime.streamPerThread:
            return stream
        legacy = self._cuda.Stream(null=True)
        legacy.ptr = runtime.streamLegacy  # under CUPY_CUDA_PER_THREAD_DEFAULT_STREAM=1, CuPy takes 0 for per-thread
        return legacy

    def _new_stream(self) -> Stream:
        with self._current():
            return self._cuda.Stream(non_blocking=True)

    def handle(self, stream: Stream) -> int:
        return stream.ptr  # type: ignore[no-any-return]

    def _is_capturing(self, stream: Stream) -> bool:
        """Return whether the stream is being captured into a CUDA graph."""
        return bool(stream.ptr) and not self.is_rocm and stream.is_capturing()  # never the default stream

    def empty(self, nbytes: int) -> Any:
        with self._current():
            return sys.modules["cupy"].empty(nbytes, np.uint8)

    def scratch(self, nbytes: int) -> Any:
        if self._cuda.runtime.getDevice() != self.index:
            return super().scratch(nbytes)
        previous = self._cuda.get_current_stream(self.index)
        try:
            with self.communication_stream():  # `using_stream` would add a tenth to a short call's Python calls
                return sys.modules["cupy"].ndarray(nbytes, np.uint8)
        finally:
            self._restore_stream(previous)

    @contextmanager
    def using_stream(self, stream: Stream) -> Iterator[None]:
        """Make this GPU and `stream` the thread's current device and stream inside the block."""
        previous = self._cuda.get_current_stream(self.index)
        with self._current():
            if previous is stream:
                yield
                return
            try:
                with stream:  # not `use`: a `with` of another stream inside the block must return to this one
                    yield
            finally:
                self._restore_stream(previous)

    def _restore_stream(self, previous: Stream) -> None:
        """Call this after `with stream`: CuPy returns to the enclosing block's stream, and forgets a later `use`."""
        if self._cuda.get_current_stream(self.index) is not previous:
            previous.use()

    def record(self, stream: Stream) -> Event:
        """Record and return a CUDA event that follows all work queued on `stream` so far."""
        with self._current():
            return CupyEvent(stream.record(self._cuda.Event(disable_timing=True)))

    def order(self, first: Stream, second: Stream) -> None:
        with self._current():  # the default stream is that of the current device
            super().order(first, second)

    def protect(self, array: Any, stream: Stream) -> None:
        owner = array if array.base is None else array.base
        stream = self.for_any_thread(stream)  # any thread may free the array
        if (key := (id(owner), stream.ptr)) not in self._protected:
            self._protected.add(key)
            weakref.finalize(owner, self._hold, key, array.data, stream).atexit = False

    def _hold(self, key: tuple[int, int], memory: object, stream: Stream) -> None:
        """Keep a freed array's memory out of the pool until the stream has done its current work."""
        self._protected.discard(key)
        self._freed.append((self.record(stream), memory))

    def _release_freed(self) -> None:
        """Return the memory of freed arrays to CuPy's pool, if the GPU has finished using it.

        `_freed` holds the memory of arrays that another stream might still have been using when they were freed, each
        with an event on that stream. Dropping the reference releases the memory.
        """
        with suppress(IndexError):  # another thread is doing the same
            for _ in range(len(self._freed)):
                event, memory = self._freed.popleft()
                if not event.query():
                    self._freed.append((event, memory))

    def pinned(self, nbytes: int) -> npt.NDArray[np.uint8]:
        with self._current():
            return np.frombuffer(self._cuda.alloc_pinned_memory(nbytes), np.uint8, nbytes)

    def nvrtc_version(self) -> str:
        return str(self._cuda.nvrtc.getVersion()[0])

    def is_plain(self, x: Any) -> bool:
        return type(x) is sys.modules["cupy"].ndarray and x.flags.c_contiguous

    def download_now(self, x: Any, host: Any) -> None:
        stream = self._cuda.get_current_stream(self.index)
        with self._current():
            if self._is_capturing(stream):
                raise RuntimeError("the stream is being captured")
            x.data.copy_to_host_async(address(host), host.nbytes, stream)
            stream.synchronize()

    def upload_now(self, host: Any, x: Any) -> None:
        stream = self._cuda.get_current_stream(self.index)
        with self._current():
            x.data.copy_from_host_async(address(host), host.nbytes, stream)
            stream.synchronize()


_devices: dict[tuple[type, int], Device] = {}


@cache
def _device(kind: type[TorchDevice | CupyDevice], index: int) -> Device:
    """Return the one object for a library and a GPU, also if several threads ask at once."""
    return _devices.get((kind, index)) or _devices.setdefault((kind, index), kind(index))


def device_of(x: Any) -> Device:
    """Return the device of an array or of a `torch.device`; `HOST` for anything that is not on a GPU."""
    torch = sys.modules.get("torch")
    cupy = sys.modules.get("cupy")
    if torch is not None and isinstance(x, torch.Tensor | torch.device):
        torch_device = x.device if isinstance(x, torch.Tensor) else x
        if torch_device.type == "cuda":
            return _device(
                TorchDevice, torch.cuda.current_device() if torch_device.index is None else torch_device.index
            )
    elif cupy is not None and isinstance(x, cupy.ndarray):
        return _device(CupyDevice, x.device.id)
    return HOST


GPU_COUNT = "SLURM_GPUS_ON_NODE"
GPU_LISTS = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
NO_GPUS = ("", "-1", "NoDevFiles")
"""What these lists hold where a job has none."""


def granted_gpus(environ: Mapping[str, str] = os.environ) -> str | None:
    """Return a variable, with its value, which says that the job was given GPUs; None if there is none."""
    names = [name for name in GPU_LISTS if environ.get(name, "").strip() not in NO_GPUS]
    names += [GPU_COUNT] if environ.get(GPU_COUNT, "") not in ("", "0") else []
    return f"{names[0]}={environ[names[0]]}" if names else None


DEVICE_NAME = re.compile(r"cpu|auto|cuda(?::([0-9]{1,9}))?")


def choose_device(name: str, local_rank: int) -> Device:
    """Return the torch device that "cpu", "cuda", "cuda:N" or "auto" means on a rank, without making it current.

    A node's ranks take its visible GPUs in turn. Raises ValueError, perhaps on some ranks only, if there is none.
    """
    match = DEVICE_NAME.fullmatch(name)
    if match is None:
        raise ValueError(f"device must be cpu, cuda, cuda:N or auto, got {name!r}")
    if name == "cpu":
        return HOST
    import torch

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if not count:
        if name == "auto":
            return HOST
        raise ValueError(f"device {name} needs a GPU, and torch {torch.__version__} finds none; use cpu or auto")
    index = int(match[1]) if match[1] else local_rank % count
    if index >= count:
        raise ValueError(f"device must be one of cuda:0 to cuda:{count - 1}, got {name}")
    return _device(TorchDevice, index)
