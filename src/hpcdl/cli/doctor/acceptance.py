"""The acceptance run of hpcdl doctor --report: check and time every route for GPU arrays, and a training step."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import TYPE_CHECKING

from hpcdl.arrays.torch_version import why_too_old
from hpcdl.cli.bench.gpu import Gpu, describe, is_emulated, sharing
from hpcdl.cli.bench.host_cases import BenchOptions
from hpcdl.cli.bench.nccl import why_not_on_these_gpus
from hpcdl.cli.bench.routes import Group, gpus_of, plan_on, split_groups
from hpcdl.cli.doctor.ddp_step import by_hpcdl, by_torch
from hpcdl.cli.doctor.gpu_checks import FELL_BACK, INCORRECT, LEFT_OUT, ROUTES, Case, Result, algorithms, checks
from hpcdl.cli.doctor.progress import Progress
from hpcdl.cli.doctor.routes import NO_POINTERS, about_setup
from hpcdl.cli.doctor.verdict import Entry, Results
from hpcdl.cli.doctor.watch import IMPORT_S, PHASE_S
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched
from hpcdl.runtime.gpu.nccl.library import NcclUnavailable
from hpcdl.runtime.gpu.route import IPC, NCCL, POINTERS, STAGED
from hpcdl.tuning.units import show_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

SIZES = 64 << 10, 25 << 20, 256 << 20
"""In bytes of float32: a short message, a bucket of gradients, and a whole model."""
LIMIT_S = 420.0
"""After this time only the first size is still checked, so that the whole doctor fits a job of ten minutes."""
ARRAYS = 3
"""How many arrays of a size must fit into a rank's share of its GPU: the data, and a plan's scratch."""
SLOWEST_BYTES_PER_S = 4 << 20
"""A check counts as hung after the doctor's usual limit, plus the time that its array takes at this speed."""

REMEDIES = {
    STAGED: "This route needs only MPI and copies to the host. Try hpcdl selftest, and another MPI",
    NCCL: "Set HPCDL_NCCL=0 to go without NCCL; NCCL_DEBUG=INFO shows what it does",
    POINTERS: NO_POINTERS,
    IPC: "Set HPCDL_CUDA_IPC=0 to go without CUDA IPC",
}
"""What to do if a route crashes or hangs."""


class Acceptance:
    """One run on all ranks of a communicator. `progress` hears of each step before it begins, and of its result."""

    def __init__(self, comm: MPI.Intracomm, results: Results, progress: Progress) -> None:
        self._comm = comm
        self._results = results
        self._progress = progress
        self._deadline = time.monotonic() + LIMIT_S

    def run(self) -> None:
        """Run all checks, and enter what they find into the results, equally on all ranks."""
        comm = self._comm
        results = self._results
        self._progress.begin("starting the libraries on the GPUs", "Try python -c 'import cupy, torch'", IMPORT_S)
        gpus, problems = gpus_of(comm, BenchOptions([], buffers="device"))
        for problem in problems:
            results.note(LEFT_OUT, "the arrays of one library", problem)
        if not gpus:
            return
        results.hardware = [describe(comm, gpu) for gpu in gpus]
        results.is_emulated = any(watched(comm).allgather(any(is_emulated(gpu.model) for gpu in gpus)))
        if "halving" not in algorithms(comm.size):
            results.note(LEFT_OUT, "halving", f"it needs 2**k ranks, not {comm.size}; its variant folded ran instead")
        groups = split_groups(comm)[::-1]  # all ranks come first
        results.all_ranks = groups[0].title
        for route, gpu, group in product(ROUTES, gpus, groups):
            self._check_route(route, gpu, group)
        self._check_training(next((gpu for gpu in gpus if gpu.library == "torch"), None))
        self._progress.begin("describing the GPUs' default route", REMEDIES[NCCL], _setup_s())
        results.findings += about_setup(comm, gpus[0])

    def _check_route(self, route: str, gpu: Gpu, group: Group) -> None:
        """Connect a group of ranks by a route, and run that route's checks at each size of array."""
        results = self._results
        title = group.title
        size = len(group.ranks)
        is_pair = size < self._comm.size
        if route == IPC and is_pair and title == "2 nodes":
            return  # it serves the ranks of a node
        self._progress.begin(f"connecting by {route}: {gpu.library}, {title}", REMEDIES[route], _setup_s())
        connection = group.run(self._comm, partial(_connect, group.comm, gpu, route))
        if connection.reason:
            results.note(connection.outcome, route, connection.reason)
            return
        ranks_per_gpu = max(sharing(self._comm, gpu).values())
        for nbytes, check in product(SIZES, checks(size)):
            if route not in check.routes or (is_pair and not check.on_pairs):
                continue
            if any(watched(self._comm).allgather(ARRAYS * nbytes * ranks_per_gpu > gpu.free_bytes)):
                results.note(LEFT_OUT, show_bytes(nbytes), "a GPU has too little free memory")
            elif nbytes > SIZES[0] and any(watched(self._comm).allgather(time.monotonic() > self._deadline)):
                results.note(LEFT_OUT, f"checks of {show_bytes(nbytes)} by {route}", "the time was up")
            else:
                entry = Entry(check.name, route, gpu.library, nbytes, title)
                self._progress.begin(str(entry), REMEDIES[route], nbytes / SLOWEST_BYTES_PER_S)
                case = Case(group.comm, gpu, route, nbytes, not results.is_emulated)
                result = group.run(self._comm, partial(check.run, case))
                results.sums[entry] = result
                self._progress.end(result)

    def _check_training(self, gpu: Gpu | None) -> None:
        """Check a step of hpcdl's DistributedDataParallel and one of torch's, over NCCL if torch can use that."""
        comm = self._comm
        results = self._results
        if gpu is None:
            results.note(LEFT_OUT, "the DDP step", "it needs a torch that can use the GPUs")
            return
        import torch
        from torch import distributed

        if problem := any_problem(comm, why_too_old(torch.__version__) or None):
            results.note(LEFT_OUT, "the DDP step", problem)
            return
        problem = any_problem(comm, None if distributed.is_nccl_available() else "this torch was built without NCCL")
        if problem := why_not_on_these_gpus(comm, gpu) or problem:
            results.note(LEFT_OUT, "torch's DDP over its backend nccl", problem)
        backend = "hpcdl" if problem else "nccl"
        steps: dict[str, Callable[[Case], Result]] = {
            "a step of hpcdl's DDP": by_hpcdl,
            f"a step of torch's DDP over the backend {backend}": partial(by_torch, backend),
        }
        for name, step in steps.items():
            self._progress.begin(name, "NCCL_DEBUG=INFO shows what NCCL does", PHASE_S + _setup_s())
            results.steps[name] = step(Case(comm, gpu, "the default route", 0, not results.is_emulated))
            self._progress.end(results.steps[name])
            if step is by_hpcdl and backend == "hpcdl" and results.steps[name].outcome == INCORRECT:
                # torch's wrapper would take the same route, and raise an error of its own that ends the run.
                results.note(LEFT_OUT, "torch's DDP over the backend hpcdl", "the step of hpcdl's DDP was wrong")
                return


def _setup_s() -> float:
    """Return the time that hpcdl gives NCCL to connect, before it falls back: it makes two communicators."""
    from hpcdl import settings

    return 2 * settings.NCCL_S


def _why_absent(comm: MPI.Intracomm, gpu: Gpu, route: str) -> str | None:
    """Return why this machine, as this rank sees it, does not have a route; None if it should work."""
    from hpcdl import settings
    from hpcdl.comm.channel import channel
    from hpcdl.comm.cuda import awareness
    from hpcdl.runtime.gpu.nccl import setup as nccl_setup

    if route == NCCL:
        shared = why_not_on_these_gpus(comm, gpu)
        try:
            nccl_setup.load(gpu.device)
        except NcclUnavailable as error:
            return nccl_setup.remedy(str(error))
        return "HPCDL_NCCL=0" if settings.NCCL is False else shared
    if route == POINTERS:
        is_aware, reason = awareness(gpu.device.is_rocm)
        return None if is_aware else f"MPI does not read GPU memory ({reason})"
    if route == IPC and settings.CUDA_IPC is False:
        return "HPCDL_CUDA_IPC=0"
    return "no node has two ranks" if route == IPC and len(channel(comm).nodes) == comm.size else None


def _connect(comm: MPI.Intracomm, gpu: Gpu, route: str) -> Result:
    """Set up a route. The result has a reason if the machine lacks the route, or if hpcdl has fallen back from it."""
    if reason := any_problem(comm, _why_absent(comm, gpu, route)):
        return Result(LEFT_OUT, reason)
    with warnings.catch_warnings(action="ignore"):  # the result has the reason
        plan = plan_on(comm, gpu, route, gpu.empty(1024, "float32"))
    if isinstance(plan, str):
        return Result(FELL_BACK, plan)
    plan.close()
    return Result("connected")
