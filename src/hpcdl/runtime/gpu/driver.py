"""CUDA's driver and run-time compiler, by ctypes. They work on addresses, so they serve CuPy and torch alike.

The libraries are those that CuPy or torch has loaded. HIP's have the same functions under other names.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from ctypes import byref, c_char_p, c_int, c_size_t, c_void_p
from functools import cache, cached_property
from typing import Any

from hpcdl.arrays.device import Device
from hpcdl.comm.cuda import loaded_files

HANDLE_BYTES = 64
INTERPROCESS_EVENT, ENABLE_PEER_ACCESS = 0x6, 0x1
"""CU_EVENT_INTERPROCESS with CU_EVENT_DISABLE_TIMING, which it requires, and CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS."""
MAJOR, MINOR = 75, 76
"""The attributes of a device that hold its compute capability."""

HIP_NAMES = {
    "cuGetErrorString": "hipDrvGetErrorString",
    "cuMemAlloc_v2": "hipMalloc",
    "cuMemFree_v2": "hipFree",
    "cuIpcOpenMemHandle_v2": "hipIpcOpenMemHandle",
    "cuEventCreate": "hipEventCreateWithFlags",
    "cuLaunchKernel": "hipModuleLaunchKernel",
    "nvrtcGetCUBINSize": "hiprtcGetCodeSize",
    "nvrtcGetCUBIN": "hiprtcGetCode",
}
"""The others differ only in their prefix."""


class _IpcHandle(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_ubyte * HANDLE_BYTES),)


class _Library:
    """A shared library whose functions return 0, or raise RuntimeError with what `explain` says of the status."""

    def __init__(self, file: str, explain: Callable[[int], str], *, is_rocm: bool) -> None:
        self._library = ctypes.CDLL(file)
        self._explain = explain
        self._is_rocm = is_rocm

    def unchecked(self, name: str) -> Any:
        """Return the function that CUDA calls `name`."""
        if self._is_rocm:
            name = HIP_NAMES.get(name) or f"hip{name[2:]}"
        return self._library[name]

    def __getattr__(self, name: str) -> Callable[..., None]:
        function = self.unchecked(name)

        def checked(*arguments: object) -> None:
            if status := function(*arguments):
                raise RuntimeError(f"{function.__name__} has failed: {self._explain(status)}")

        setattr(self, name, checked)
        return checked


def _loaded(name: str) -> str:
    """Return the path of a library that this process has loaded, whatever its version; else its plain name."""
    return next((file for file in loaded_files() if f"/{name}" in file), name)


class Compiler:
    """NVRTC or hipRTC."""

    def __init__(self, file: str, *, is_rocm: bool) -> None:
        self._api = _Library(file, self._explain, is_rocm=is_rocm)
        self._is_rocm = is_rocm

    def _explain(self, status: int) -> str:
        explain = self._api.unchecked("nvrtcGetErrorString")
        explain.restype = c_char_p
        return str(explain(status).decode())

    def target_for(self, capability: int) -> str:
        """Return the option that compiles for an NVIDIA GPU, which may be newer than this compiler."""
        self._api.nvrtcGetNumSupportedArchs(byref(count := c_int()))
        self._api.nvrtcGetSupportedArchs(known := (c_int * count.value)())
        nearest = max((each for each in known if each <= capability), default=capability)
        # Machine code serves only its own major version. The driver translates PTX for any later one.
        return f"-arch={'sm' if nearest // 10 == capability // 10 else 'compute'}_{nearest}"

    def compile(self, source: str, options: Sequence[str]) -> bytes:
        """Return the source as a module that the driver can load. Raise RuntimeError with the compiler's log."""
        api = self._api
        # A fused multiply-add would round once where the host rounds twice.
        options = [*options, "-std=c++17", "-ffp-contract=off" if self._is_rocm else "--fmad=false"]
        api.nvrtcCreateProgram(byref(program := c_void_p()), source.encode(), b"kernel.cu", 0, None, None)
        try:
            api.nvrtcCompileProgram(program, len(options), (c_char_p * len(options))(*map(str.encode, options)))
            is_ptx = any(option.startswith("-arch=compute") for option in options)
            return self._output(program, "PTX" if is_ptx else "CUBIN")
        except RuntimeError as error:
            log = self._output(program, "ProgramLog").rstrip(b"\0").decode(errors="replace")
            raise RuntimeError(f"{error}: {log}") from None
        finally:
            api.nvrtcDestroyProgram(byref(program))

    def _output(self, program: c_void_p, kind: str) -> bytes:
        getattr(self._api, f"nvrtcGet{kind}Size")(program, byref(nbytes := c_size_t()))
        getattr(self._api, f"nvrtcGet{kind}")(program, output := ctypes.create_string_buffer(nbytes.value))
        return output.raw


class Driver:
    """The driver's calls for one GPU and its communication stream. Make them inside `with Current(driver)`."""

    def __init__(self, device: Device) -> None:
        self.device = device
        file = _loaded("libamdhip64.so") if device.is_rocm else "libcuda.so.1"
        self.api = api = _Library(file, self._explain, is_rocm=device.is_rocm)
        self._stream = c_void_p(device.handle(device.communication_stream()))
        self._ordinal = c_int()
        self.context = c_void_p()
        api.cuDeviceGet(byref(self._ordinal), device.index)
        api.cuDevicePrimaryCtxRetain(byref(self.context), self._ordinal)  # the one that CuPy and torch use

    def _explain(self, status: int) -> str:
        self.api.unchecked("cuGetErrorString")(status, byref(text := c_char_p()))
        return (text.value or b"error %d" % status).decode()

    @cached_property
    def _compiler(self) -> tuple[Compiler, list[str]]:
        """The compiler, and the options that name this GPU. hipRTC takes the current one by itself."""
        if self.device.is_rocm:
            return Compiler(_loaded("libhiprtc.so"), is_rocm=True), []
        compiler = Compiler(f"libnvrtc.so.{self.device.nvrtc_version()}", is_rocm=False)
        self.api.cuDeviceGetAttribute(byref(major := c_int()), MAJOR, self._ordinal)
        self.api.cuDeviceGetAttribute(byref(minor := c_int()), MINOR, self._ordinal)
        return compiler, [compiler.target_for(10 * major.value + minor.value)]

    def load_kernel(self, source: str, name: str, options: Sequence[str]) -> c_void_p:
        """Compile a source, load it for good, and return its kernel of this name."""
        compiler, target = self._compiler
        self.api.cuModuleLoadData(byref(module := c_void_p()), compiler.compile(source, [*options, *target]))
        self.api.cuModuleGetFunction(byref(kernel := c_void_p()), module, name.encode())
        return kernel

    def launch(self, kernel: c_void_p, blocks: int, threads: int, argument: bytes) -> None:
        """Launch a kernel that has one parameter."""
        self.api.cuLaunchKernel(kernel, blocks, 1, 1, threads, 1, 1, 0, self._stream, byref(c_char_p(argument)), None)

    def allocate(self, nbytes: int) -> int:
        """Return the address of new GPU memory. Unlike that of a pool, it can be exported."""
        self.api.cuMemAlloc_v2(byref(address := c_void_p()), c_size_t(nbytes))
        return address.value or 0

    def free(self, address: int) -> None:
        """Free what `allocate` has returned. No other process may have opened it."""
        self.api.cuMemFree_v2(c_void_p(address))

    def export_memory(self, address: int) -> bytes:
        """Return the handle by which another process opens what `allocate` has returned."""
        self.api.cuIpcGetMemHandle(byref(handle := _IpcHandle()), c_void_p(address))
        return bytes(handle)

    def open_memory(self, handle: bytes) -> int:
        """Map another process's memory, and return its address here."""
        address = c_void_p()
        self.api.cuIpcOpenMemHandle_v2(byref(address), _IpcHandle.from_buffer_copy(handle), ENABLE_PEER_ACCESS)
        return address.value or 0

    def export_event(self) -> tuple[c_void_p, bytes]:
        """Return a new event, and the handle by which other processes open it."""
        self.api.cuEventCreate(byref(event := c_void_p()), INTERPROCESS_EVENT)
        self.api.cuIpcGetEventHandle(byref(handle := _IpcHandle()), event)
        return event, bytes(handle)

    def open_event(self, handle: bytes) -> c_void_p:
        """Return another process's event."""
        self.api.cuIpcOpenEventHandle(byref(event := c_void_p()), _IpcHandle.from_buffer_copy(handle))
        return event

    def record(self, event: c_void_p) -> None:
        """Record an event after the stream's work so far."""
        self.api.cuEventRecord(event, self._stream)

    def wait_for(self, event: c_void_p) -> None:
        """Make the stream's later work wait for the event's latest record. The host does not wait."""
        self.api.cuStreamWaitEvent(self._stream, event, 0)


@cache
def driver_of(device: Device) -> Driver:
    """Return the driver's calls for a GPU."""
    return Driver(device)


class Current:
    """Makes a GPU's context this thread's current one inside a block. A new thread has none."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._previous = c_void_p()

    def __enter__(self) -> None:
        driver = self._driver
        driver.api.cuCtxGetCurrent(byref(self._previous))
        if self._previous.value != driver.context.value:
            driver.api.cuCtxSetCurrent(driver.context)

    def __exit__(self, *_: object) -> None:
        driver = self._driver
        if self._previous.value != driver.context.value:
            driver.api.cuCtxSetCurrent(self._previous)
