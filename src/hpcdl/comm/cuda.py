"""Detect whether MPI can read GPU memory. A wrong yes is a segmentation fault; a wrong no only costs copies."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from hpcdl import settings
from hpcdl.comm.rdma import message_layer

GPU_SUPPORT_CUDA, GPU_SUPPORT_HIP = 0, 2
"""MPICH's MPIX_GPU_SUPPORT_ constants."""


class Awareness(NamedTuple):
    """Whether MPI can take device pointers, and why."""

    aware: bool
    reason: str


is_nccl_used = False
"""Whether NCCL has carried a call of this process."""


def mpi_reads_devices(rocm: bool = False) -> bool:
    """Return whether MPI gets CUDA or `rocm` pointers. Ranks may differ, as they send the same bytes either way.

    By default it gets none once NCCL is used: the two can deadlock when both move device memory.
    """
    if settings.CUDA_AWARE is not None:
        return settings.CUDA_AWARE
    return not is_nccl_used and _detected(rocm).aware


def awareness(rocm: bool = False) -> Awareness:
    """Return what HPCDL_CUDA_AWARE says, or else what is detected."""
    if settings.CUDA_AWARE is not None:
        return Awareness(settings.CUDA_AWARE, f"HPCDL_CUDA_AWARE={settings.CUDA_AWARE:d}")
    return _detected(rocm)


@cache
def _detected(rocm: bool) -> Awareness:
    from mpi4py import MPI  # which starts MPI: it must not be asked earlier

    files = loaded_files()
    mpi = MPI.get_vendor(), MPI.Get_library_version(), _mpi_libraries(files)
    return detect(*mpi, os.environ, files, layer=message_layer(), rocm=rocm)


def detect(
    vendor: tuple[str, tuple[int, ...]],
    description: str,
    libraries: Sequence[Any],
    environ: Mapping[str, str],
    files: Sequence[str] = (),
    *,
    layer: str = "",
    rocm: bool = False,
) -> Awareness:
    """Decide from mpi4py's `get_vendor` and `Get_library_version`, the loaded libraries and the environment.

    `files` are the paths of all that the process has loaded, and `layer` is what carries the messages, such as "ucx".
    """
    (name, version), description = vendor, description.lower()
    if "cray mpich" in description:  # with the switch on and its GPU transport not linked, MPI_Init aborts
        return _from_variable("Cray MPICH", "MPICH_GPU_SUPPORT_ENABLED", environ)
    if name == "Open MPI" and version < (5,):
        return Awareness(False, "Open MPI before version 5 reports how it was built, not whether GPU support is on")
    answer = _query_libraries(libraries, rocm)
    gpus = "rocm" if rocm else "cuda"
    depends_on_ucx = answer.aware and layer == "ucx"  # which MPI's query does not ask
    if depends_on_ucx and not _ucx_selects(gpus, environ.get("UCX_TLS", "")):
        return Awareness(False, f"MPI supports this GPU, but UCX_TLS={environ['UCX_TLS']} leaves out {gpus}_copy")
    if depends_on_ucx and name == "Open MPI" and not any(f"/libuct_{gpus}" in file for file in files):
        return Awareness(False, "Open MPI supports this GPU, but its UCX has not loaded a module for it")
    if "mvapich" in f"{name.lower()} {description}":
        variable = "MV2_USE_ROCM" if rocm else "MV2_USE_CUDA"
        # A build without GPU support ignores the switch. Its description has the options it was configured with.
        is_built_for_gpus = answer.aware or any(
            word in description for word in ("-gdr", "-enable-rocm" if rocm else "-enable-cuda")
        )
        if is_built_for_gpus and ("mvapich2" in f"{name.lower()} {description}" or variable in environ):
            return _from_variable("MVAPICH", variable, environ)
    return answer


def _ucx_selects(gpus: str, transports: str) -> bool:
    """Return whether a value of UCX_TLS keeps the transport without which UCX takes GPU memory for the host's."""
    names = {name.strip().lstrip("\\") for name in transports.removeprefix("^").split(",")}
    is_named = not names.isdisjoint({gpus, f"{gpus}_copy"})
    if transports.startswith("^"):
        return not is_named
    return is_named or not names.isdisjoint({"all", ""})


def _from_variable(mpi: str, variable: str, environ: Mapping[str, str]) -> Awareness:
    is_on = environ.get(variable, "").strip() == "1"
    return Awareness(is_on, f"{mpi} has {variable}=1" if is_on else f"{mpi} needs {variable}=1")


def _query_libraries(libraries: Sequence[Any], rocm: bool) -> Awareness:
    """Ask the library. MPICH's general query comes first: in version 3.4 the one for CUDA can abort."""
    for library in libraries:
        if hasattr(library, "MPIX_GPU_query_support"):
            supported = ctypes.c_int(0)
            failed = library.MPIX_GPU_query_support(
                GPU_SUPPORT_HIP if rocm else GPU_SUPPORT_CUDA, ctypes.pointer(supported)
            )
            return _from_query("MPIX_GPU_query_support", not failed and supported.value == 1)
    for function in ("MPIX_Query_rocm_support", "MPIX_Query_hip_support") if rocm else ("MPIX_Query_cuda_support",):
        for library in libraries:
            if hasattr(library, function):
                return _from_query(function, getattr(library, function)() == 1)
    return Awareness(False, "this MPI has no query for GPU support")


def _from_query(function: str, aware: bool) -> Awareness:
    return Awareness(aware, f"{function} says {'yes' if aware else 'no'}")


def loaded_files() -> list[str]:
    """Return the paths of the files that this process has mapped; none where the system does not list them."""
    maps = Path("/proc/self/maps")
    lines = maps.read_text(errors="replace").splitlines() if maps.exists() else []
    return sorted({line[line.index("/") :] for line in lines if "/" in line})


def _mpi_libraries(files: Sequence[str]) -> list[ctypes.CDLL]:
    """Return the process itself and its loaded libmpi* libraries, whose symbols it need not expose."""
    libraries = [ctypes.CDLL(None)]
    for path in files:
        if "/libmpi" in path:
            with suppress(OSError):  # replaced since it was loaded
                libraries.append(ctypes.CDLL(path))
    return libraries
