"""The doctor's checks of NCCL and of the routes that carry GPU arrays between ranks."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding
from hpcdl.cli.doctor.watch import EXTRA_S, IMPORT_S, Child
from hpcdl.comm import libfabric
from hpcdl.comm.waits import watched
from hpcdl.runtime.gpu.nccl import library as nccl

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.cli.bench.gpu import Gpu

LENGTH = 1 << 18
"""The number of float32 elements in a test. MPI sends shorter messages by a different protocol."""
SLOW = "Without NCCL, long GPU arrays take an estimated 25 to 50 times as long inside a node if they are staged"
NO_POINTERS = "Set HPCDL_CUDA_AWARE=0 to stage through host memory, or set up the CUDA support of this MPI and its UCX"


def usable_libraries(probe_results: Mapping[str, Any]) -> set[str]:
    """Return which of torch and CuPy can compute on a GPU, according to the result of `devices.probe_in_subprocess`."""
    return {
        name
        for name in ("torch", "cupy")
        if probe_results.get(name, {}).get("devices") and "broken" not in probe_results[name]
    }


def about_nccl(nccl_result: Mapping[str, str]) -> Iterator[Finding]:
    """Report whether NCCL loads, according to the probe. A single rank cannot test more than that."""
    if "error" in nccl_result:
        yield Finding(WARNING, "NCCL", nccl_result["error"], SLOW)
    elif nccl_result:
        yield Finding(OK, "NCCL", f"{nccl_result['version']} loads; run the doctor on several ranks to try it")


def about_wheels() -> Iterator[Finding]:
    """Report the versions of nccl4py and of NCCL's wheels, and whether one has overwritten torch's."""
    wheels = [f"{name}=={version}" for name in nccl.WHEELS if (version := nccl.installed(name))]
    pinned = nccl.required_by_torch()
    binding = nccl.installed("nccl4py")
    seen = f"{' and '.join(wheels) or 'no wheel of NCCL'}, nccl4py {binding or 'is not installed'}"
    if pinned:
        seen += f"; torch {nccl.installed('torch')} requires {pinned}"
    if wheels[1:]:
        do = "Both wheels own the same libnccl.so.2, and the later one has overwritten it. Remove both, and install one"
        install = f" && {nccl.how_to_install()}" if pinned else ""
        yield Finding(WARNING, "NCCL", seen, do, f"pip uninstall -y {' '.join(nccl.WHEELS)}{install}")
    elif pinned and wheels != [pinned]:
        yield Finding(WARNING, "NCCL", seen, "With another NCCL, torch may fail to import", nccl.how_to_install())
    elif wheels or binding:
        yield Finding(OK, "NCCL", seen)


def about_plugin() -> Iterator[Finding]:
    """Say if NCCL's network plugin would get a wheel's libfabric. The timing misses that where MPI is slow too."""
    if libfabric.wheel_library():
        yield Finding(NOTE, "NCCL", f"between nodes it may fail, or use TCP sockets: {libfabric.plugin_advice()}")


def about_routes(comm: MPI.Intracomm, library: str, child: Child) -> Iterator[Finding]:
    """Run a test all-reduce of GPU arrays by NCCL and, if MPI is CUDA-aware, by device pointers (a collective call).

    Device pointers are passed to MPI directly. Only rank 0 yields findings, which also warn of a slow NCCL and say how
    GPU arrays travel by default. Each step is announced to the parent process through `child`, with the advice to print
    if it crashes or hangs.
    """
    from hpcdl import settings
    from hpcdl.cli.bench.gpu import find_gpu
    from hpcdl.cli.bench.routes import plan_on
    from hpcdl.cli.selftest.cases import put, read
    from hpcdl.runtime.gpu.route import NCCL, POINTERS

    child.report_phase(f"starting {library} on a GPU", **{EXTRA_S: IMPORT_S})
    gpu = find_gpu(comm, (library,), "float32")
    findings = []
    x = gpu.empty(LENGTH, "float32")
    values = np.arange(LENGTH, dtype="float32") % 251
    for route, algorithm, remedy in ((NCCL, "auto", "Set HPCDL_NCCL=0"), (POINTERS, "ring", NO_POINTERS)):
        child.report_phase(f"sending GPU memory between the ranks by {route}", do=remedy)
        put(x, values)
        with warnings.catch_warnings(action="ignore"):
            plan = plan_on(comm, gpu, route, x, algorithm=algorithm)
        # A string is the reason why this transport is unavailable. Only NCCL's absence is reported.
        if isinstance(plan, str):
            level = ERROR if settings.NCCL_REQUIRED else WARNING
            if route == NCCL:
                findings.append(Finding(level, "NCCL", plan, SLOW))
            continue
        with plan:
            is_correct = all(watched(comm).allgather(np.array_equal(read(plan()), values * comm.size)))
        observation = f"a sum of {library} arrays on all ranks by {route} is {'right' if is_correct else 'wrong'}"
        findings.append(
            Finding(OK, "GPU route", observation) if is_correct else Finding(ERROR, "GPU route", observation, remedy)
        )
    child.report_phase("describing the GPUs' route", do="")
    findings += about_setup(comm, gpu)
    if comm.rank == 0:
        yield from findings


def about_setup(comm: MPI.Intracomm, gpu: Gpu) -> Iterator[Finding]:
    """Warn if NCCL is slow or may deadlock with MPI, and say how GPU arrays travel by default (a collective call)."""
    from hpcdl.cli.bench.gpu import uses_nccl
    from hpcdl.comm.channel import channel
    from hpcdl.comm.cuda import mpi_reads_devices
    from hpcdl.runtime.gpu import report

    with warnings.catch_warnings(action="ignore"), suppress(ValueError):  # on all ranks, under HPCDL_NCCL=require
        uses_nccl(comm, gpu, "float32")
    # The result of setting up NCCL for this communicator, if that was tried.
    outcome = channel(comm).nccl and channel(comm).nccl.outcome
    if outcome and outcome.slowness:
        yield Finding(WARNING, "NCCL", outcome.slowness)
    elif outcome and len(channel(comm).nodes) > 1:
        yield from about_plugin()
    if outcome and outcome.communicator and mpi_reads_devices():
        observation = (
            "MPI reads device memory beside NCCL. If both move data at once, as in a pipeline, they can deadlock"
        )
        yield Finding(NOTE, "NCCL", observation, "Set HPCDL_CUDA_AWARE=0, and on a Cray MPICH_GPU_SUPPORT_ENABLED=0")
    yield Finding(OK, "GPU route", f"with auto, GPU arrays travel {report.describe(comm, gpu.device)}")
