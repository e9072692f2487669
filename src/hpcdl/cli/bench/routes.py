"""hpcdl bench --routes: check and time each route by which GPU arrays can be sent, and NCCL's all-reduce."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import groupby, product
from typing import TYPE_CHECKING, NamedTuple, cast

import hpcdl
from hpcdl import settings
from hpcdl.arrays.host import ITEMSIZES, Array
from hpcdl.cli.bench.gpu import Gpu, find_gpu, libraries
from hpcdl.cli.bench.host_cases import BenchOptions, Name, Row, rows, timed_algorithm
from hpcdl.cli.bench.measure import Contents, timed
from hpcdl.cli.bench.on_device import Mirrored, competitor
from hpcdl.cli.bench.peer import why_inexact
from hpcdl.cli.bench.report import context_of, described, format_cell
from hpcdl.cli.bench.serving import serving
from hpcdl.cli.collective_errors import Refused, in_a_line, rest
from hpcdl.comm import cuda
from hpcdl.comm.cuda import awareness
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched
from hpcdl.runtime.gpu.nccl.library import OPS, TYPES
from hpcdl.runtime.gpu.route import IPC, NCCL, POINTERS, STAGED
from hpcdl.tuning.units import show_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.runtime.plan import Plan

ROUTES = STAGED, POINTERS, IPC, NCCL
BY_NAME, DIRECTLY = 'algorithm="nccl"', "NCCL alone"
"""The column titles of NCCL's all-reduce: called through hpcdl, and called directly."""


def gpus_of(comm: MPI.Intracomm, options: BenchOptions) -> tuple[list[Gpu], list[str]]:
    """Return this rank's GPU once for each array library that works on all ranks, and the errors of the others."""
    gpus, problems = [], []
    for library in libraries(options.buffers):
        try:
            gpus.append(find_gpu(comm, (library,), options.dtype))
        except Refused as reason:
            # Keep the cause in parentheses, and drop the advice that follows it.
            problems.append(str(reason).partition("): ")[0] + ")")
    return gpus, problems


@contextmanager
def forced(comm: MPI.Intracomm, route: str) -> Iterator[None]:
    """Within the block, make new plans for GPU arrays use `route` if possible, by disabling those preferred to it.

    The routes are NCCL, CUDA IPC, device pointers given to a CUDA-aware MPI, and staging through host memory. The
    warning about staging is silenced, also after the block.
    """
    from hpcdl.runtime.gpu import report
    from hpcdl.runtime.gpu.offer import switched

    report.stay_quiet()
    previous = settings.CUDA_AWARE
    settings.CUDA_AWARE = False if route == STAGED else previous
    was_nccl_used = cuda.is_nccl_used
    cuda.is_nccl_used = False  # the routes are timed one at a time
    try:
        with switched(comm, nccl=route == NCCL, ipc=route == IPC):
            yield
    finally:
        settings.CUDA_AWARE = previous
        cuda.is_nccl_used |= was_nccl_used


def plan_on(comm: MPI.Intracomm, gpu: Gpu, route: str, x: Array, **options: object) -> Plan | str:
    """Return an all-reduce plan for `x` that uses `route` on all ranks, or else a string that says why it cannot.

    The routes are NCCL, CUDA IPC, device pointers given to MPI, and staging on the host. This is a collective call.
    `options` are passed to `hpcdl.plan_allreduce`.
    """
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.gpu.nccl.setup import remedy
    from hpcdl.runtime.gpu.report import expected_route

    with forced(comm, route):
        try:
            plan: Plan = hpcdl.plan_allreduce(x, comm, **options)  # type: ignore[arg-type]
        except ValueError as refusal:  # on all ranks, as under HPCDL_NCCL=require
            return in_a_line(refusal)
        expected = expected_route(channel(comm), gpu.device)
    reasons = {
        NCCL: remedy(expected.why_no_nccl),
        IPC: expected.why_no_ipc or "it serves only the ranks of one node",
        POINTERS: awareness(gpu.device.is_rocm).reason,
    }
    if problem := any_problem(comm, None if plan.route == route else reasons.get(route) or "the ranks differ"):
        plan.close()
        return problem
    return plan


def nccl_allreduce(
    comm: MPI.Intracomm, gpu: Gpu, contents: Contents, x: Mirrored, out: Mirrored, stack: ExitStack
) -> Callable[[], object]:
    """Return a function that launches ncclAllReduce directly, on the NCCL communicator that hpcdl has made for `comm`.

    Nothing polls these calls for NCCL's errors, so a background thread watches them until `stack` closes.
    """
    from mpi4py import MPI

    from hpcdl.comm.channel import channel

    communicator = channel(comm).nccl.outcome.communicator
    stream = gpu.device.handle(gpu.device.current_stream())
    where = f"on rank {MPI.COMM_WORLD.rank} in a timed all-reduce"
    stack.enter_context(communicator.unattended(where, gpu.device, channel(comm)))
    arguments = x.address, out.address, contents.count, TYPES[contents.type_name], OPS[contents.op]
    return partial(communicator.api.all_reduce, *arguments, communicator.handle, stream)


def compete_on_routes(comm: MPI.Intracomm, options: BenchOptions, nbytes: int, gpu: Gpu) -> list[Row]:
    """Time each algorithm over each available GPU transport at one size, and return the rows (a collective call).

    The transports, or routes, are staging through the host, CUDA-aware MPI, CUDA IPC and NCCL. NCCL's own all-reduce
    is timed too if it is available, under two more labels: BY_NAME for a call through hpcdl, and DIRECTLY. Each row
    has its route or label under the key "buffers".
    """
    contents = Contents(comm, nbytes, options.dtype, options.op)  # the test input and the expected results
    x = Mirrored(gpu, contents)  # a GPU array, with a host copy for filling and checking it
    out = x if options.in_place else Mirrored(gpu, contents)
    keywords = {"op": options.op, "out": None if out is x else out.array}
    launches: dict[Name, Callable[[], object]] = {}
    with ExitStack() as plans:
        for algorithm in options.algorithms:
            for route in ROUTES:
                plan = plan_on(comm, gpu, route, x.array, algorithm=timed_algorithm(algorithm), **keywords)
                if not isinstance(plan, str):
                    launches[Name(algorithm, route)] = plans.enter_context(plan)
        if not launches:
            return []
        can_check_nccl = options.dtype in TYPES and not why_inexact("NCCL", comm.size, options.op, options.dtype)
        if any(name.buffers == "NCCL" for name in launches) and can_check_nccl:
            planned = hpcdl.plan_allreduce(x.array, comm, algorithm="nccl", **keywords)  # type: ignore[arg-type]
            launches[Name("nccl", BY_NAME)] = plans.enter_context(planned)
            launches[Name("nccl", DIRECTLY)] = nccl_allreduce(comm, gpu, contents, x, out, plans)
        competitors = {name: competitor(gpu, contents, x, out, launch) for name, launch in launches.items()}
        # Repeated in-place sums grow, so the input is reset after `most_calls`, before rounding would fail the check.
        most_calls = contents.exact_calls(rounds_partial_sums=True)
        return rows(
            contents, timed(comm, competitors, options.seconds, most_calls, options.hopeless, options.iterations)
        )


class Group(NamedTuple):
    """Some of the job's ranks, which are measured while the others sleep."""

    title: str
    ranks: Sequence[int]
    comm: MPI.Intracomm
    """On a member, the members; on another rank, the others."""

    def run[Result](self, world: MPI.Intracomm, work: Callable[[], Result]) -> Result:
        """Call `work` on the members, and return the first one's result on all ranks (a collective call)."""
        result = work() if world.rank in self.ranks else None
        rest(world)
        return cast("Result", watched(world).bcast(result, self.ranks[0]))


def groups_of(comm: MPI.Intracomm) -> dict[str, Sequence[int]]:
    """Return the groups of ranks to measure, by title: two ranks of one node, two on different nodes, and all.

    A group is left out if the job has no such ranks, and the last one if there are only two ranks.
    """
    from hpcdl.comm.channel import channel

    nodes = channel(comm).nodes
    pair = next((node[:2] for node in nodes if len(node) > 1), None)
    groups: dict[str, Sequence[int]] = {}
    if pair:
        groups["2 of a node"] = pair
    if len(nodes) > 1:
        groups["2 nodes"] = nodes[0][0], nodes[1][0]
    if comm.size > 2:
        groups[f"all {comm.size}"] = range(comm.size)
    return groups


def split_groups(comm: MPI.Intracomm) -> list[Group]:
    """Return the groups to measure, each with a new communicator (a collective call)."""
    return [
        Group(title, ranks, cast("MPI.Intracomm", watched(comm).Split(comm.rank not in ranks)))
        for title, ranks in groups_of(comm).items()
    ]


@contextmanager
def open_groups(comm: MPI.Intracomm) -> Iterator[list[Group]]:
    """Yield the groups to measure, and free their communicators at the end (a collective call)."""
    groups = split_groups(comm)
    yield groups
    for group in groups:
        group.comm.Free()


class Survey(NamedTuple):
    """What can be timed on a group."""

    options: BenchOptions
    """With only the algorithms that serve it."""
    left_out: dict[str, str]
    """The reason for each other algorithm."""
    routes: dict[str, str | None]
    """For each route, why it is unavailable, or None if it is available."""


def survey(comm: MPI.Intracomm, options: BenchOptions, gpus: Sequence[Gpu], sizes: Sequence[int]) -> Survey:
    """Find the algorithms and routes that these ranks can take, by plans of the first size (a collective call)."""
    options, left_out = serving(comm, options, sizes)
    reasons: dict[str, str | None] = {}
    for gpu, name, route in product(gpus, options.algorithms, ROUTES):
        x = gpu.empty(sizes[0] // ITEMSIZES[options.dtype], options.dtype)
        plan = plan_on(comm, gpu, route, x, op=options.op, algorithm=timed_algorithm(name))
        if isinstance(plan, str):
            reasons.setdefault(route, plan)
        else:
            reasons[route] = None
            plan.close()
    return Survey(options, left_out, reasons)


def unavailable(surveys: Sequence[Survey]) -> dict[str, str]:
    """Return the reason for each route that no group can take."""
    available = {route for each in surveys for route, reason in each.routes.items() if reason is None}
    reasons = (item for each in surveys for item in each.routes.items())
    return {route: reason for route, reason in reasons if reason and route not in available}


def rows_on_routes(comm: MPI.Intracomm, title: str, options: BenchOptions, gpu: Gpu, nbytes: int) -> list[Row]:
    """Time all routes on the group called `title` at one size, and return the report's rows (a collective call)."""
    context = context_of(comm, options, gpu)
    # These timings have their route under "buffers": move it, and put the library there.
    return [
        described({"ranks": title, "route": row["buffers"]} | row | {"buffers": gpu.library}, context)
        for row in compete_on_routes(comm, options, nbytes, gpu)
    ]


def table(results: Sequence[Row], titles: bool, *, algorithms: Sequence[str]) -> Iterator[str]:
    """Format rows of `rows_on_routes` as a table of bus bandwidths, with a column for each route.

    A cell shows WRONG if its result was incorrect, and "-" if the route was not timed.
    """
    names = ("ranks", "arrays", "size", "algorithm", *ROUTES, BY_NAME, DIRECTLY)
    widths = [11, 6, 12, max(map(len, ("algorithm", *algorithms))), *(max(7, len(name)) for name in names[4:])]

    def line(first: str, *figures: str) -> str:
        return "  ".join([first.ljust(widths[0]), *map(str.rjust, figures, widths[1:])])

    if titles:
        yield from ("# bus bandwidth in GB/s", line(*names))
    for (ranks, library, size), same_case in groupby(results, lambda row: (row["ranks"], row["buffers"], row["size"])):
        figures = {
            (row["algorithm"], row["route"]): "WRONG" if row["wrong"] else format_cell(row["busbw_gb_s"])
            for row in same_case
        }
        nccl_cells = [figures.get(("nccl", route), "-") for route in (BY_NAME, DIRECTLY)]
        for algorithm in dict.fromkeys(algorithm for algorithm, _ in figures if algorithm != "nccl"):
            route_cells = (figures.get((algorithm, route), "-") for route in ROUTES)
            yield line(ranks, library, show_bytes(size), algorithm, *route_cells, *nccl_cells)
