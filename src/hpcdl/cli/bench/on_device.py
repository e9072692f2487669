"""Time all-reduces of GPU arrays. A timed call ends when its result is complete on the GPU."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

import hpcdl
from hpcdl.arrays.host import HALVES, ITEMSIZES
from hpcdl.arrays.vector import family
from hpcdl.cli.bench.gpu import Gpu, describe, message_path, uses_ipc, uses_nccl
from hpcdl.cli.bench.host_cases import NATIVE, OUT_OF_PLACE, BenchOptions, Name, Row, our_call, rows, timed_algorithm
from hpcdl.cli.bench.measure import Competitor, Contents, timed
from hpcdl.cli.bench.nccl import Nccl, nccl
from hpcdl.cli.collective_errors import Refused
from hpcdl.comm.cuda import awareness
from hpcdl.comm.waits import watched
from hpcdl.tuning.model import Shape, serves

if TYPE_CHECKING:
    from mpi4py import MPI

PINNED_ARRAYS = 4
"""The host memory needed, in arrays: two pinned copies, each of which may be rounded up to a power of two."""

BASELINES = ("native", "nccl")
"""The algorithm names that the benchmark calls directly, and not through hpcdl."""


def usual_algorithms(size: int, dtype: str) -> list[str]:
    """Return the default algorithms to time on GPUs.

    Where recursive halving does not support `size` ranks, its variant "folded" replaces it. MPI's all-reduce ("native")
    has no 16-bit floats.
    """
    halving = "halving" if serves("halving", "allreduce", Shape((size,), memory=False), "device") else "folded"
    return ["ring", halving, "binary_blocks", "auto", *(["native"] if dtype not in HALVES else []), "nccl"]


def device_arrays(options: BenchOptions) -> float:
    """Return how many arrays of the measured size a GPU must hold: input, output, and each plan's scratch.

    Each of hpcdl's persistent plans is counted as half an array, and all scratch together as at least one. MPI's and
    NCCL's all-reduces (BASELINES) have no plan.
    """
    plans = len(set(options.algorithms) - set(BASELINES)) if options.form == "plan" else 0
    return 2 + max(1, plans / 2)


def begin_on_device(
    comm: MPI.Intracomm, gpu: Gpu, options: BenchOptions, stack: ExitStack, *, needs_nccl: bool
) -> tuple[Row, Nccl | None]:
    """Prepare a GPU benchmark: find out how data will be sent, and connect NCCL if it is to be timed.

    Return the entries for the report's header, and the NCCL communicator or None. `stack` destroys the communicator. If
    NCCL is unusable, raise Refused if `needs_nccl`, and otherwise note the reason in the header.
    """
    from hpcdl.runtime.gpu import report

    # "path" is the transport of hpcdl's own algorithms, such as ring: MPI, unless NCCL or CUDA IPC is found below.
    # "auto" is that of algorithm="auto", and "native" that of MPI_Allreduce.
    header = {"gpu": describe(comm, gpu), "path": message_path(comm, gpu)}
    peer = None
    uses_nccl(comm, gpu, options.dtype)  # the first plans check whether these work
    by_ipc = uses_ipc(comm, gpu, options.dtype)
    header["auto"] = report.describe(comm, gpu.device)
    if watched(comm).bcast(report.describe(comm, gpu.device, "ring")).startswith("by NCCL"):
        header["path"] = header["auto"]
    elif by_ipc:
        header["path"] = f"CUDA IPC inside a node; else {header['path']}"
    if "native" in options.algorithms:
        staged = "staged: copy to pinned host memory, MPI_Allreduce, copy back"
        header["native"] = "MPI_Allreduce on device pointers" if _all_aware(comm, gpu) else staged
    if "nccl" in options.algorithms:
        try:
            peer = stack.enter_context(nccl(comm, gpu, options.op, options.dtype, options.in_place))
            header["nccl"] = peer.description
        except Refused as reason:
            if needs_nccl:
                raise Refused(f"--algorithms nccl: {reason}") from reason
            header["nccl"] = f"not timed: {reason}"
    return header, peer


def routes_at(comm: MPI.Intracomm, options: BenchOptions, nbytes: int, gpu: Gpu) -> dict[str, str]:
    """Return how each algorithm sends GPU arrays of `nbytes`, such as "staged" or "NCCL" (a collective call).

    Where the ranks take different routes, all are named.
    """
    from hpcdl.runtime.gpu.route import NCCL, POINTERS, STAGED

    taken = {"nccl": NCCL, "native": POINTERS if _all_aware(comm, gpu) else STAGED}
    x = gpu.empty(nbytes // ITEMSIZES[options.dtype], options.dtype)
    for name in (name for name in options.algorithms if name not in BASELINES):
        with hpcdl.plan_allreduce(x, comm, op=options.op, algorithm=timed_algorithm(name)) as plan:
            assert plan.about is not None
            route = plan.about.route or "none"  # one rank sends nothing
        taken[name] = "+".join(dict.fromkeys(watched(comm).allgather(route)))
    return taken


def _all_aware(comm: MPI.Intracomm, gpu: Gpu) -> bool:
    """Return whether MPI accepts device pointers on all ranks (a collective call)."""
    return all(watched(comm).allgather(awareness(gpu.device.is_rocm).aware))


class Mirrored:
    """A GPU array with a copy in pinned host memory, which is used to fill it, check it and stage it for MPI."""

    def __init__(self, gpu: Gpu, contents: Contents) -> None:
        """Allocate a GPU array and a pinned host array, each with the length and type of the test data `contents`.

        `upload()` and `download()` start a copy from one to the other. `pointer` is the GPU memory as a buffer for a
        CUDA-aware MPI, and `address` as an integer for NCCL.
        """
        self.array = gpu.empty(contents.count, contents.type_name)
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
    """Time the requested algorithms on GPU arrays of `nbytes`, and return a row for each (a collective call).

    All of them use the same two arrays, each with a pinned host copy to fill and check it. "native" is MPI_Allreduce,
    timed both in place and out of place. `peer` adds NCCL's all-reduce.
    """
    from hpcdl.runtime.gpu import report

    # Suppress the warning about staging through host memory: the header already reports the route.
    report.stay_quiet()
    contents = Contents(comm, nbytes, options.dtype, options.op)
    x = Mirrored(gpu, contents)
    second = Mirrored(gpu, contents)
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
                call = mpi_allreduce(comm, gpu, options.op, x, target, aware=aware)
                competitors[name._replace(buffers="device" if aware else "staged")] = checked_competitor(target, call)
        if peer:
            competitors[Name("nccl", "device")] = checked_competitor(out, peer.bind(x.array, out.array))
        # Repeated in-place sums grow, so limit the calls in a row to those whose result can be checked exactly.
        most_calls = contents.exact_calls(rounds_partial_sums=peer is not None)
        times = timed(comm, competitors, options.seconds, most_calls, options.hopeless, options.iterations)
    return rows(contents, times)


def competitor(gpu: Gpu, contents: Contents, x: Mirrored, out: Mirrored, launch: Callable[[], object]) -> Competitor:
    """Wrap `launch`, an all-reduce of `x` into `out` on the GPU, as a Competitor with checked results.

    The input is written and the result is checked in the host copies. Every step synchronises the device, so that a
    call's time includes exactly its GPU work.
    """
    on_host = contents.competitor(launch, x.host, None if out is x else out.host)
    synchronize = gpu.device.synchronize

    def call() -> None:
        """Launch the all-reduce, and wait until the GPU has finished it."""
        launch()
        synchronize()

    def prepare() -> None:
        """Write the test data to the host copies, and upload it to the GPU."""
        on_host.prepare()
        for each in {x, out}:
            each.upload()
        synchronize()

    def count_errors(calls: int) -> int:
        """Download the result of `calls` all-reduces, and return the number of wrong elements."""
        out.download()
        synchronize()
        return on_host.count_errors(calls)

    return Competitor(call, prepare, count_errors)


def mpi_allreduce(
    comm: MPI.Intracomm, gpu: Gpu, op: str, x: Mirrored, out: Mirrored, *, aware: bool
) -> Callable[[], object]:
    """Return a function that runs MPI_Allreduce from `x` into `out`.

    If MPI is CUDA-aware (`aware`), it gets the device pointers. Otherwise the function copies to the host and back, as
    a program would have to.
    """
    from mpi4py import MPI

    reduce_op = getattr(MPI, op.upper())
    datatype = MPI.Datatype.fromcode(x.host.dtype.char)
    source, target = ([each.pointer if aware else each.host, x.host.size, datatype] for each in (x, out))
    reduce = partial(comm.Allreduce, MPI.IN_PLACE if out is x else source, target, reduce_op)

    def staged() -> None:
        """Copy the input to the host, all-reduce it there, and start copying the result back to the GPU."""
        x.download()
        gpu.device.synchronize()
        reduce()
        out.upload()

    return reduce if aware else staged
