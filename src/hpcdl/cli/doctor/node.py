"""What the doctor makes of a node: /dev/shm, torch, CuPy and GPUs."""

from __future__ import annotations

import os
import shlex
import shutil
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding, several

MIB = 1 << 20
SHM = Path("/dev/shm")
ROOM_BYTES = 256 * MIB
"""Docker's usual 64 MiB is gone with the first buckets of a network, and with a DataLoader's first batches."""
MORE_SHM = f"In a container: docker run --shm-size=8g, or --ipc=host; elsewhere: mount -o remount,size=50% {SHM}"
LEFT_BY_MPI = ("mpich_shm_*", "sm_segment.*", "vader_segment.*", "Intel_MPI_*")
SETTLED_S = 60
"""A younger file may belong to a job that is just starting, and not be mapped yet."""


def about_shm() -> Iterator[Finding]:
    """Is there room for shared memory, and what have killed jobs left in it?"""
    if not SHM.is_dir():
        yield Finding(WARNING, "shared memory", f"there is no {SHM}: ranks exchange messages instead")
        return
    yield about_room(*shutil.disk_usage(SHM)[::2])
    if files := stale(SHM):
        yield about_stale(files)


def about_room(total: int, free: int) -> Finding:
    """Of so many bytes so many are free."""
    room = f"{SHM} has {free / MIB:,.0f} MiB free of {total / MIB:,.0f}"
    if free >= ROOM_BYTES:
        return Finding(OK, "shared memory", room)
    seen = f"{room}: it holds the arrays and buckets that the ranks of a node share"
    return Finding(WARNING, "shared memory", seen, MORE_SHM)


def about_stale(files: Mapping[str, int]) -> Finding:
    """Files that nobody needs, and their bytes."""
    many = several(len(files), "file")
    nbytes = sum(files.values())
    seen = f"killed jobs have left {many} of MPI's in {SHM}, {nbytes / MIB:,.0f} MiB in all"
    command = f"cd {SHM} && rm -f -- {shlex.join(files)}"
    return Finding(WARNING, "left over", seen, "No process of this host maps them", command)


def stale(folder: Path) -> dict[str, int]:
    """MPI's files that no process maps, and their bytes; none if one of our processes does not let us look.

    Only our own files: those of other users we could neither judge nor remove.
    """
    user = os.geteuid()
    files = {}
    for pattern in LEFT_BY_MPI:
        for file in folder.glob(pattern):
            with suppress(OSError):
                stat = file.lstat()
                if stat.st_uid == user and time.time() - max(stat.st_mtime, stat.st_ctime) > SETTLED_S:
                    files[file.name] = stat.st_blocks * 512
    if not files:
        return {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just ended
            try:
                mapped = (process / "maps").read_text(errors="replace")
                files = {name: nbytes for name, nbytes in files.items() if f"{folder}/{name}\n" not in mapped}
            except PermissionError:
                # Number 1, init or what stands for it in a container, may be closed even to root.
                if process.name != "1" and process.stat().st_uid == user:
                    return {}
    return files


def about_kernel() -> Iterator[Finding]:
    """Which path copies and adds on this rank."""
    from hpcdl import kernel, settings

    seen = f"sums and copies run on {kernel.describe()}"
    if kernel.NATIVE or not settings.KERNEL:
        yield Finding(OK, "kernel", seen)
    else:
        do = "Install a C compiler and Python's headers (Debian: gcc python3-dev), then install hpcdl again"
        if "PYTHON_GIL" in seen:
            do = "This Python runs without the GIL: set PYTHON_GIL=1, or use a Python that has it"
        yield Finding(NOTE, "kernel", f"{seen}: the same results, but slower", do)


def about_memory(reason: str, detached: str) -> Iterator[Finding]:
    """Do the ranks of a node share memory? The reason is why not; detached says which ranks cannot see each other."""
    if detached:
        do = "They run in containers of their own: give them one /dev/shm and one pid namespace (--ipc=host --pid=host)"
        yield Finding(WARNING, "shared memory", detached, do)
    if reason:
        do = "Unset it" if reason.startswith("HPCDL_") else "See the finding on /dev/shm"
        seen = f"the ranks of a node share no memory, so all data goes through messages, which are slower ({reason})"
        yield Finding(WARNING, "shared memory", seen, do)
    elif not detached:
        yield Finding(OK, "shared memory", "the ranks of a node share it")


def about_devices(found: Mapping[str, Any], gpus: int, ranks: int) -> Iterator[Finding]:
    """Whether MPI, torch and CuPy see the GPUs that the driver has, by what the process that looked has found."""
    gpu_count = gpus
    for name in ("torch", "cupy"):
        about = found.get(name, {})
        devices = about.get("devices", [])
        gpu_count = max(gpu_count, len(devices))
        sees = f"{about.get('version')}, sees {', '.join(devices) or 'no GPU'}"
        if "missing" in about:
            yield Finding(OK, name, "it is not installed")
        elif "error" in about:
            yield Finding(WARNING, name, f"{name} cannot be used: {about['error']}")
        elif "broken" in about:
            do = "It needs a build for this GPU and driver; CuPy also CUDA's own libraries: 'cupy-cuda12x[ctk]'"
            yield Finding(WARNING, name, f"{sees}, but cannot add there: {about['broken']}", do)
        elif about and gpus and not devices:
            yield Finding(WARNING, name, sees, "The driver is there: this build is for CPUs, or for a newer driver")
        elif about:
            yield Finding(OK, name, sees)
    if "mpi" in found:
        yield about_aware_mpi(found["mpi"], gpu_count)
    if 0 < gpu_count < ranks:
        seen = f"{ranks} ranks for {several(gpu_count, 'GPU')}: some share one"
        yield Finding(NOTE, "GPUs", seen, "Use one rank per GPU: ask for as many ranks per node as it has GPUs")
    if found["ended"]:
        seen = f"the process that looked at MPI, torch and CuPy {found['ended']} while it was at {found['at']}"
        yield Finding(ERROR, "GPUs", seen, "The later checks did not run. Try it alone, as in python -c 'import torch'")


def about_aware_mpi(mpi: Mapping[str, Any], gpus: int) -> Finding:
    """Does MPI read device memory, as it says and as it was tried?"""
    if "error" in mpi:
        return Finding(ERROR, "CUDA-aware", f"MPI could not be asked: {mpi['error']}")
    if not gpus:
        return Finding(OK, "CUDA-aware", "no GPU here")
    why = f" ({mpi['reason']})" if "reason" in mpi else ""
    if not mpi["aware"]:
        seen = "MPI does not read device memory: "
        seen += f"without NCCL hpcdl stages arrays of GPUs through pinned host memory{why}"
        return Finding(
            NOTE, "CUDA-aware", seen, "With NCCL, leave it so. Otherwise an MPI built with CUDA spares the copies"
        )
    if mpi.get("tried", "right") != "right":
        do = "Set HPCDL_CUDA_AWARE=0 to stage through host memory, or set up the CUDA support of this MPI"
        return Finding(ERROR, "CUDA-aware", f"MPI says it reads device memory, but {mpi['tried']}", do)
    return Finding(OK, "CUDA-aware", f"MPI reads device memory{why}")
