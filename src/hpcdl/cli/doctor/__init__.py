"""hpcdl doctor: diagnose problems with the launch, the nodes and the settings, and suggest fixes."""

from __future__ import annotations

import argparse
import os
import platform
import time
import warnings
from collections.abc import Callable, Iterable
from itertools import chain
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcdl.cli.collective_errors import extra_patience, in_a_line, refuse_if, rest, unwritable, versions
from hpcdl.cli.doctor import devices, fabric, launch, node, probe, routes, settings, start
from hpcdl.cli.doctor.report import ERROR, Finding, as_json, as_text, merged, pluralise, status
from hpcdl.cli.doctor.watch import EXTRA_S, IMPORT_S, STARTED, Child, End
from hpcdl.cli.doctor.watch import watched as in_child
from hpcdl.comm.cores import allowed_cores
from hpcdl.comm.launch import TORCHRUN, classify, rank_variable_warning
from hpcdl.comm.nodes import group_by, parse_nodes
from hpcdl.comm.waits import watched

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.collectives import Nodes

EPILOG = """\
Run alone, it checks this machine. Under a launcher (mpiexec -n 4 hpcdl doctor), it checks all ranks and nodes.
Exit status: 0 if no error was found; 1 if one was, or if a check could not run; 2 if the command could not start.
--json prints one object: "format" is "hpcdl doctor 2", "status" the exit status, "ranks" the number of ranks, "hosts"
the host names, and "seconds" the duration. "findings" is a list of objects with "level" (ok, note, warning, error),
"topic", "seen" (the observation), "do" (the advice), "command" and "host". Each is a string, which may be empty.
With --report, "verdict" is a list of the last lines: the verdict on the GPUs, and the settings to use.
"""


class Rank(NamedTuple):
    """The facts that are gathered from each rank."""

    host: str
    node: str
    cores: list[int]
    must_match: dict[str, str]
    """The versions and HPCDL_ variables, which should be equal on all ranks."""
    contradiction: str | None
    """How RANK and WORLD_SIZE, which torch.distributed reads, disagree with MPI; None if they do not."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of hpcdl doctor to the parser."""
    parser.description = "Diagnose problems and suggest fixes. Run it alone, or as: mpiexec -n 4 hpcdl doctor"
    parser.epilog = EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    option = parser.add_argument
    option("--json", action="store_true", help="print one JSON object instead of the report")
    extent = parser.add_mutually_exclusive_group().add_argument
    extent("--quick", action="store_true", help="skip torch, CuPy, the GPUs, and the timing of links between nodes")
    extent(
        "--report",
        metavar="FILE",
        help="the acceptance run for GPUs: also check and time every route beside NCCL and MPI, and a training step, "
        "in up to about ten minutes; write a report without host or user names",
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the checks in a forked child, so that the parent can report it if MPI crashes or hangs.

    Both processes return from the fork here. The child runs the checks. The parent waits, gets an `End` that says how
    and in which phase the child ended, and reports a crash or hang. Each returns its exit status.
    """
    child = in_child()
    if isinstance(child, End):
        return start.report(child, arguments.json)
    return examine(arguments, child)


def examine(arguments: argparse.Namespace, child: Child) -> int:
    """Start MPI, run all checks, and print the findings on rank 0. Return the exit status, equal on all ranks.

    Each phase is announced through `child`, so that the parent process can say where a crash or hang occurred.
    """
    start_time = time.monotonic()
    findings = list(settings.refused(os.environ))
    child.report_phase("starting MPI")
    try:
        start.start_mpi(child)
    except Exception as error:
        child.report_phase("starting MPI", unusable=f"{type(error).__name__}: {error}")
        return 1
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    vendor, number = MPI.get_vendor()
    child.report_phase("agreeing on the arguments", **{STARTED: True})
    refuse_if(comm, None)  # matches the call in hpcdl.cli.main of a rank with an invalid argument
    quick, as_json_object, file = watched(comm).bcast((arguments.quick, arguments.json, arguments.report))
    if file is not None:
        refuse_if(comm, None if comm.rank else unwritable(file) if file else "--report needs the name of a file")
    launcher = classify()
    size = comm.size
    mpi = f"{vendor} {'.'.join(map(str, number))}"
    # Set if the launcher describes several processes, but each is alone in its COMM_WORLD.
    isolated = launch.check_world_size(launcher, size, vendor)
    if isolated and launcher.rank:
        file = None  # only the launcher's rank 0 reports
    if file:
        from hpcdl.cli.doctor import bug_report  # only now: it reads the settings, which `refused` has made valid

        bug_report.begin(comm, Path(file))

    def run_check(check: Callable[..., Iterable[Finding]], *inputs: Any) -> None:
        """Call `check(*inputs)` and collect its findings.

        If it raises, record an error instead, so that this rank continues and the others do not wait for it.
        """
        child.report_phase(f"{check.__name__.replace('_', ' ')}")
        try:
            findings.extend(check(*inputs))
        except Exception as error:
            findings.append(Finding(ERROR, "doctor", f"this check failed: {in_a_line(error)}"))

    child.report_phase("gathering what each rank sees")
    ranks: list[Rank] = watched(comm).allgather(about_rank(comm, mpi))
    hosts = list(dict.fromkeys(rank.host for rank in ranks))
    # A node is a group of ranks that can share memory. `rest` is a barrier that sleeps instead of spinning.
    nodes = group_by([rank.node for rank in ranks])
    node_ranks = next(each for each in nodes if comm.rank in each)
    child.report_phase("computing")
    rest(comm)
    speeds: list[float] = watched(comm).allgather(probe.compute())
    child.report_phase("sharing memory")
    memory = shares_memory(comm, nodes, findings)
    child.report_phase("sending messages between nodes")
    links = {} if quick else probe.links(comm, nodes)
    speed = watched(comm).bcast(median(links.values()) if links else None)
    device_facts: dict[str, Any] = {}
    run_check(node.about_kernel)
    # The first rank of each node checks that node.
    if comm.rank == node_ranks[0]:
        run_check(launch.about_mpi, mpi)
        run_check(
            launch.about_cores,
            launcher,
            vendor,
            [ranks[rank].cores for rank in node_ranks],
            os.cpu_count() or 1,
            os.environ,
        )
        run_check(node.about_shm)
        run_check(fabric.about_fabric, len(nodes), speed)
        if not quick:
            child.report_phase("waiting for torch and CuPy", **{EXTRA_S: IMPORT_S})
            device_facts = devices.probe_in_subprocess()
            run_check(node.about_devices, device_facts, len(list(Path("/dev").glob("nvidia[0-9]*"))), len(node_ranks))
            run_check(routes.about_wheels)
            if size == 1:
                run_check(routes.about_nccl, device_facts.get("nccl", {}))
    findings = [finding._replace(host=platform.node()) for finding in findings]
    child.report_phase("agreeing on a library for the GPUs", **{EXTRA_S: 0 if quick else IMPORT_S})
    with extra_patience(IMPORT_S):  # for the ranks that probe torch and CuPy
        rest(comm)
    # The libraries that can compute on a GPU on every node. `max` below prefers torch.
    usable = {"torch", "cupy"}.intersection(
        *map(routes.usable_libraries, filter(None, watched(comm).allgather(device_facts)))
    )
    has_gpus = bool(size > 1 and memory and usable)
    if has_gpus and not quick and not file:  # the acceptance run checks more
        run_check(routes.about_routes, comm, max(usable), child)
    child.report_phase("comparing what torch computes")
    rest(comm)
    # Each node's hash of a fixed CPU computation, to find nodes that round differently.
    bits = watched(comm).gather(device_facts.get("torch", {}).get("bits")) or []
    # Rank 0 checks the job as a whole.
    if comm.rank == 0:
        run_check(launch.about_launcher, launcher, size, vendor, launch.mpiexec_on_path() if size == 1 else ("", ""))
        run_check(launch.about_slurm, launcher, len(hosts), os.environ)
        run_check(launch.about_threads, MPI.Query_thread() == MPI.THREAD_MULTIPLE)
        run_check(settings.compare_ranks, [rank.must_match for rank in ranks])
        run_check(settings.about_torch, [rank.contradiction for rank in ranks if launcher.by != TORCHRUN])
        run_check(settings.about_tuning)
        run_check(probe.about_speed, speeds, [rank.host for rank in ranks])
        run_check(probe.about_bits, bits, [rank.host for rank in ranks])
        run_check(probe.about_links, links, [rank.host for rank in ranks])
        if memory and size > 1:
            run_check(node.about_memory, *memory)
    child.report_phase("gathering what was found")
    rest(comm)
    all_findings = merged(chain.from_iterable(watched(comm).gather(findings) or []), len(hosts))
    results = list[str]()
    verdict = list[str]()
    if file:
        added, results, verdict = bug_report.write(
            comm, Path(file), all_findings, device_facts, child, has_gpus=has_gpus
        )
        all_findings += added
    outcome = status(all_findings)
    seconds = time.monotonic() - start_time
    if isolated and launcher.rank:
        outcome = 0  # the processes are not connected, so only the launcher's rank 0 reports and fails
    elif comm.rank == 0 and as_json_object:
        facts = {"ranks": size, "hosts": hosts, "seconds": seconds} | ({"verdict": verdict} if verdict else {})
        print(as_json(all_findings, facts), flush=True)
    elif comm.rank == 0:
        where = f"{pluralise(size, 'rank')} on {pluralise(len(hosts), 'host')}"
        print(
            as_text(all_findings, f"hpcdl doctor: {where}, {seconds:.1f} s"), *results, *verdict, sep="\n", flush=True
        )
    child.report_phase("ending")
    return int(watched(comm).bcast(outcome))


def about_rank(comm: MPI.Intracomm, mpi: str) -> Rank:
    """Return this rank's host, cores, versions and HPCDL_ variables (without secrets). `mpi` names the library.

    Also return a label that is equal on ranks that can share memory, and a warning or None on whether RANK and
    WORLD_SIZE contradict MPI.
    """
    from hpcdl.comm.memory import label

    cores = sorted(allowed_cores())
    must_match = {"MPI": mpi, **versions()} | {
        name: value for name, value in os.environ.items() if name.startswith("HPCDL_") and "SECRET" not in name
    }
    return Rank(platform.node(), label(), cores, must_match, rank_variable_warning(comm.rank, comm.size))


def shares_memory(comm: MPI.Intracomm, nodes: Nodes, findings: list[Finding]) -> tuple[str, str] | None:
    """Test whether the ranks of each node can share memory (a collective call).

    Return two messages, each "" if there is no problem: why shared memory failed, and which hosts have ranks that
    cannot see each other's memory. If HPCDL_NODES is invalid, add an error to `findings` and return None.
    """
    from hpcdl.comm.alone import allow_alone
    from hpcdl.comm.channel import channel
    from hpcdl.settings import NODES

    is_invalid = False
    try:
        if NODES:
            parse_nodes(NODES, comm.size)
    except ValueError as error:
        findings.append(Finding(ERROR, "settings", " ".join(str(error).split()), command="unset HPCDL_NODES"))
        is_invalid = True
    if any(watched(comm).allgather(is_invalid)):
        return None
    # If one host has several shared-memory groups, its ranks run in separate containers.
    node_ranks = next(node for node in nodes if comm.rank in node)
    hosts = [host for host, _ in set(watched(comm).allgather((platform.node(), node_ranks)))]
    split_hosts = sorted({host for host in hosts if hosts.count(host) > 1})
    node_comm = watched(comm).Split(node_ranks[0], comm.rank)
    allow_alone(node_comm)  # a wrong launcher has its own finding
    with warnings.catch_warnings(action="ignore"):
        # Open a channel for this node's ranks, and read why they have no shared memory, if so.
        reason = channel(node_comm).no_memory
    node_comm.Free()
    detached = f"ranks on {', '.join(split_hosts)} do not see each other's memory" if split_hosts else ""
    return next(filter(None, watched(comm).allgather(reason)), ""), detached
