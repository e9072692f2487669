"""NCCL through NVIDIA's nccl4py, on addresses and stream handles, so that it serves CuPy and torch alike."""

from __future__ import annotations

import re
import threading
from functools import cache
from importlib import import_module, metadata
from typing import Any

from hpcdl.errors import HpcdlError

BINDING = "nccl.bindings.nccl"
OLDEST = 21000
"""NCCL 2.10 brought bfloat16 and the average."""
NON_BLOCKING = 21400
"""NCCL 2.14 brought communicators that can be aborted while they connect."""
OLDEST_BINDING = 0, 5
"""Before nccl4py 0.5 the functions took other arguments."""
ID_BYTES = 128
IN_PROGRESS = 7
"""ncclInProgress of nccl.h."""

TYPES = {"int8": 0, "uint8": 1, "int32": 2, "uint32": 3, "int64": 4, "uint64": 5}
TYPES |= {"float16": 6, "float32": 7, "float64": 8, "bfloat16": 9}
OPS = {"sum": 0, "prod": 1, "max": 2, "min": 3, "mean": 4}
"""ncclDataType_t and ncclRedOp_t of nccl.h."""
BYTE = TYPES["uint8"]
COMPLEX_PARTS = {"complex64": "float32", "complex128": "float64"}
"""NCCL has no complex numbers, so it adds their parts."""

NOT_INSTALLED = "nccl4py is not installed"
SHARED_GPU_REMEDY = "give each rank a GPU of its own, or with NCCL 2.30 or newer set NCCL_MULTI_RANK_GPU_ENABLE=1"
"""hpcdl does not set it: NCCL calls it experimental, and may hang with more than two ranks on a GPU."""
AFTER_FAILURE = "continue with a new communicator, as from comm.Dup(), or avoid NCCL with HPCDL_NCCL=0"
WHEELS = "nvidia-nccl-cu12", "nvidia-nccl-cu13"
"""Both install the same file, nvidia/nccl/lib/libnccl.so.2, so either overwrites the other."""


class NcclUnavailable(HpcdlError):
    """NCCL cannot be loaded in this process."""


def load() -> Any:
    """Return the binding, with the library loaded. Raise NcclUnavailable with the reason."""
    try:
        # Not nccl.core: it inspects every buffer anew, which costs more than the call itself.
        api = import_module(BINDING)
        code = api.get_version()
    except Exception as error:
        missing = isinstance(error, ModuleNotFoundError) and BINDING.startswith(str(error.name))
        raise NcclUnavailable(NOT_INSTALLED if missing else f"NCCL does not load: {first_line(error)}") from error
    if _binding_version() < OLDEST_BINDING:
        raise NcclUnavailable(f"nccl4py {installed('nccl4py')} is too old: pip install 'hpcdl[nccl]'")
    if code < OLDEST:
        raise NcclUnavailable(f"NCCL 2.10 or newer is required, found the version code {code}")
    return api


def version() -> str:
    """Return the version of the library, such as 2.27.3."""
    major, rest = divmod(load().get_version(), 10000)
    return f"{major}.{rest // 100}.{rest % 100}"


def installed(package: str) -> str:
    """Return the version of an installed package, or "" if pip does not know it."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


@cache
def _binding_version() -> tuple[int, ...]:
    """Return the major and minor version of nccl4py. One without metadata counts as new."""
    return tuple(map(int, re.findall(r"\d+", installed("nccl4py") or "0.7")[:2]))


def required_by_torch() -> str:
    """Return the wheel of NCCL that the installed torch pins, such as "nvidia-nccl-cu13==2.29.7", or ""."""
    requirements = metadata.requires("torch") if installed("torch") else None
    found = re.search(r"nvidia-nccl-cu\d+==[\d.]+", " ".join(requirements or ()))
    return found[0] if found else ""


def how_to_install() -> str:
    """Return the command that installs the library without replacing torch's copy by another."""
    if pinned := required_by_torch():
        return f"pip install --force-reinstall --no-deps {pinned}"
    return f"pip install {WHEELS[0]} for CUDA 12, or {WHEELS[1]} for CUDA 13"


def explained(error: Exception) -> str:
    """Return an error in one line, with what NCCL has logged about it."""
    api = load()
    logged = api.get_last_error(api.Comm()) if isinstance(error, api.NCCLError) else ""
    return " ".join(f"{first_line(error)}{': ' * bool(logged)}{logged}".split())


def first_line(error: Exception) -> str:
    """Return the first line of an error's text, or the name of its class if there is none."""
    return str(error).strip().partition("\n")[0] or type(error).__name__


class Communicator:
    """An ncclComm_t on the current device. Making a blocking one waits until all ranks do."""

    aborted = False
    error = ""
    """NCCL's asynchronous error, once it has been polled."""
    _is_freed = False

    def __init__(self, size: int, rank: int, unique_id: bytes, *, blocking: bool = True) -> None:
        self.api = api = load()
        self.launching = threading.Lock()
        """Hold it from `check` to the end of a launch: it keeps the handle from being freed."""
        self._polling = threading.Lock()
        if blocking:
            self.handle = api.comm_init_rank(size, bytearray(unique_id), rank)
        else:
            config = api.Config()
            config.blocking = 0
            given = config if _binding_version() >= (0, 6) else config.ptr
            self.handle = api.comm_init_rank_config(size, bytearray(unique_id), rank, given)

    def is_busy(self) -> bool:
        """Poll NCCL, and note its error. Return whether a non-blocking communicator's last call is still running."""
        with self._polling:
            status = 0 if self._is_freed or self.error else self.api.comm_get_async_error(self.handle)
            if status not in (0, IN_PROGRESS):
                self.error = explained(self.api.NCCLError(status))
        return status == IN_PROGRESS

    def has_failed(self) -> bool:
        """Return whether it was aborted, or has an asynchronous error."""
        self.is_busy()
        return self.aborted or bool(self.error)

    def check(self, where: str = "") -> None:
        """Raise HpcdlError if it has failed: its kernels would then never end. `where` names the rank and the call."""
        if self.has_failed():
            raise HpcdlError(f"{self.failure(where)}; {AFTER_FAILURE}")

    def failure(self, where: str) -> str:
        """Return the sentence that reports its error or abort."""
        return failure(where, self.error or "it was aborted after an error or interruption")

    def abort(self) -> None:
        """End its kernels and free it, on a thread, since that can block."""
        if not self.aborted:
            self.aborted = True
            threading.Thread(target=self.free, name="hpcdl NCCL", daemon=True).start()

    def free(self) -> None:
        """End its kernels and free it, once no other thread is using the handle."""
        self.aborted = True
        with self.launching, self._polling:
            was_freed, self._is_freed = self._is_freed, True
        if not was_freed:
            self.api.comm_abort(self.handle)


def failure(where: str, reason: str) -> str:
    """Return the sentence that reports an error of NCCL's. `where` is like "on rank 1 in barrier", or empty."""
    return f"NCCL has failed{' ' * bool(where)}{where}: {reason}"
