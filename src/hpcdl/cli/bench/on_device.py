"""The competitors on device buffers. A timed call ends when its result is complete on the GPU."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import hpcdl
from hpcdl.arrays.vector import family
from hpcdl.cli.agreed import Refused
from hpcdl.cli.bench.compete import NATIVE, OUT_OF_PLACE, BenchOptions, Name, Row, our_call, rows
from hpcdl.cli.bench.gpu import Gpu, describe, message_path, uses_ipc
from hpcdl.cli.bench.measure import Competitor, Contents, timed
from hpcdl.cli.bench.nccl import Nccl, nccl
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.comm.waits import watched
from hpcdl.tuning.model import Shape, serves

if TYPE_CHECKING:
    from mpi4py import MPI

PINNED_ARRAYS = 4
"""The host memory to allow for: two mirrors, which the libraries round up to a power of two."""

BASELINES = ("native", "nccl")

MOST_RANKS_IN_FLOAT16 = 16
"""NCCL rounds every partial sum to float16. On more ranks, only the first call's sums are exact."""


def usual_algorithms(size: int, dtype: str) -> list[str]:
    """Return what competes by default. folded is halving and doubling for any number of ranks."""
    halving = "halving" if serves("halving", "allreduce", Shape((size,), memory=False), "device") else "folded"
    return ["ring", halving, "binary_blocks", "auto", *(["native"] if dtype != "float16" else []), "nccl"]


def device_arrays(options: BenchOptions) -> float:
    """Return how many arrays of the measured size a GPU must hold: input, output, and each plan's scratch."""
    plans = len(set(options.algorithms) - set(BASELINES)) if options.form == "plan" else 0
    return 2 + max(1, plans / 2)


def begin_on_device(
    comm: MPI.Intracomm, gpu: Gpu, options: BenchOptions, stack: ExitStack, *, needs_nccl: bool
) -> tuple[Row, Nccl | None]:
    """Connect NCCL if it is asked for and can be had. Return the lines for the header, and NCCL."""
    from hpcdl.runtime.device import routes

    header = {"gpu": describe(comm, gpu), "path": message_path(comm, gpu)}
    peer = None
    hpcdl.allreduce(gpu.empty(1, options.dtype), comm)  # which tries NCCL
    header["auto"] = routes.describe(comm, gpu.device)
    if watched(comm).bcast(routes.describe(comm, gpu.device, "ring")).startswith("by NCCL"):
        header["path"] = header["auto"]
    elif uses_ipc(comm, gpu, options.dtype):
        header["path"] = f"CUDA IPC inside a node; else {header['path']}"
    if "native" in options.algorithms:
        staged = "staged: copy to pinned host memory, MPI_Allreduce, copy back"
        header["native"] = "MPI_Allreduce on device pointers" if _all_aware(comm, gpu) else staged
    if "nccl" in options.algorithms:
        try:
            peer = stack.enter_context(nccl(comm, gpu, options.op, options.dtype, options.in_place))
            header["nccl"] = peer.about
        except Refused as reason:
            if needs_nccl:
                raise Refused(f"--algorithms nccl: {reason}") from reason
            header["nccl"] = f"not timed: {reason}"
    return header, peer


def _all_aware(comm: MPI.Intracomm, gpu: Gpu) -> bool:
    return all(watched(comm).allgather(mpi_reads_devices(gpu.device.is_rocm)))


class Mirrored:
    """A device array, and pinned host memory through which it is written, checked and staged."""

    def __init__(self, gpu: Gpu, contents: Contents) -> None:
        self.array = gpu.empty(contents.count, contents.dtype.name)
        nbytes = contents.count * contents.dtype.itemsize
        memory = family(self.array)[0].device(self.array)
        pinned = gpu.device.pinned(nbytes)
        self.host = pinned.view(contents.dtype)
        self.pointer = memory.bytes(0, nbytes)
        self.address = memory.address
        self.upload = partial(memory.upload, 0, nbytes, pinned)
        self.download = partial(memory.download, 0, nbytes, pinned)


def compete_on_device(
    comm: MPI.Intracomm, options: BenchOptions, nbytes: int, gpu: Gpu, peer: Nccl | None = None
) -> list[Row]:
    """Time all competitors at one size, in turns, on the same device arrays."""
    from hpcdl.runtime.device import routes

    routes.stay_quiet()
    contents = Contents(comm, nbytes, options.dtype, options.op)
    x, second = Mirrored(gpu, contents), Mirrored(gpu, contents)
    out = x if options.in_place else second
    checked_competitor = partial(competitor, gpu, contents, x)
    competitors: dict[Name, Competitor] = {}
    with ExitStack() as plans:
        for algorithm in options.algorithms:
            if algorithm not in BASELINES:
                call = our_call(comm, options, algorithm, x.array, None if out is x else out.array, plans)
                competitors[Name(algorithm, "device")] = checked_competitor(out, call)
        if "native" in options.algorithms:
            aware = _all_aware(comm, gpu)
            for name, target in ((NATIVE, x), (OUT_OF_PLACE, second)):
                call = _native(comm, gpu, options.op, x, target, aware=aware)
                competitors[name._replace(buffers="device" if aware else "staged")] = checked_competitor(target, call)
        most_calls = contents.exact_calls()
        if peer:
            competitors[Name("nccl", "device")] = checked_competitor(out, peer.bind(x.array, out.array))
            if options.dtype == "float16" and comm.size > MOST_RANKS_IN_FLOAT16:
                most_calls = 1
        times = timed(comm, competitors, options.seconds, most_calls, options.hopeless, options.iterations)
    return rows(contents, times)


def competitor(gpu: Gpu, contents: Contents, x: Mirrored, out: Mirrored, launch: Callable[[], object]) -> Competitor:
    """Return a call whose arrays are written and checked as on the host. The GPU is idle when the clock is read."""
    on_host = contents.competitor(launch, x.host, None if out is x else out.host)
    synchronize = gpu.device.synchronize

    def call() -> None:
        launch()
        synchronize()

    def prepare() -> None:
        on_host.prepare()
        for each in {x, out}:
            each.upload()
        synchronize()

    def wrong(calls: int) -> int:
        out.download()
        synchronize()
        return on_host.wrong(calls)

    return Competitor(call, prepare, wrong)


def _native(comm: MPI.Intracomm, gpu: Gpu, op: str, x: Mirrored, out: Mirrored, *, aware: bool) -> Callable[[], object]:
    """Return MPI's own all-reduce: on device pointers, or else with the copies that a program would have to make."""
    from mpi4py import MPI

    reduce_op = getattr(MPI, op.upper())
    datatype = MPI.Datatype.fromcode(x.host.dtype.char)
    source, target = ([each.pointer if aware else each.host, x.host.size, datatype] for each in (x, out))
    reduce = partial(comm.Allreduce, MPI.IN_PLACE if out is x else source, target, reduce_op)

    def staged() -> None:
        x.download()
        gpu.device.synchronize()
        reduce()
        out.upload()

    return reduce if aware else staged
