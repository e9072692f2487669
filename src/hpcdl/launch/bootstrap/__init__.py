"""Start MPI in processes that no MPI launcher has started, such as torchrun's, through torch's rendezvous store.

Each rank tries MPI in another process (`probe.py`), and reports to rank 0 through the store (`exchange.py`). If all can
start MPI and none has, rank 0 starts a stand-in for the launcher and sends each rank an invitation to it (`mpich.py`,
`open_mpi.py`), with which that rank initialises MPI (`process.py`). Importing this starts no MPI.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from multiprocessing import parent_process
from typing import Any

from hpcdl.comm.launch import LAUNCHERS, TORCHRUN, Launch, classify
from hpcdl.errors import HpcdlError
from hpcdl.launch.bootstrap import interface, mpich, open_mpi, process
from hpcdl.launch.bootstrap.exchange import Message, report_to_rank_0
from hpcdl.launch.bootstrap.probe import Probe, try_mpi
from hpcdl.launch.bootstrap.process import running_mpi, world_name

__all__ = ["RefusedError", "has_launcher", "start_mpi", "world_name"]


class RefusedError(HpcdlError):
    """These processes cannot be MPI's world. All of them raise it."""


def has_launcher() -> bool:
    """Return whether MPI's world is, or will be, the one that an MPI launcher has started this process in."""
    MPI = running_mpi()
    if world_name():
        return False
    if MPI and MPI.COMM_WORLD.size > 1:
        return True
    launch = _detect_launcher(ignoring="HPCDL_DETECT")
    if launch.by not in LAUNCHERS or parent_process():
        return False
    return launch.size != 1 or bool(MPI)  # srun's only task may start workers, as Lightning does


def start_mpi(store: Any, rank: int, size: int, timeout_s: float, tried: str = "") -> None:
    """Make these processes MPI's world with these ranks, unless they are already. A collective call.

    Raise RefusedError if they cannot be, and TimeoutError if some do not call it in time. `tried` names the
    library if this call only agrees on the outcome of starting it.
    """
    is_worker = parent_process() or _detect_launcher(ignoring="HPCDL_DETECT").by == TORCHRUN
    probe = Probe()
    cause = None
    try:
        if has_launcher() or (size == 1 and not is_worker):
            import_module("mpi4py.MPI")
        elif not running_mpi():
            probe = try_mpi()
    except (ImportError, RuntimeError) as error:
        cause = error
        problem = f"mpi4py cannot load MPI ({' '.join(str(error).split())}): hpcdl doctor gives the remedy"
    else:
        problem = _local_problem(rank, size, tried) or ("" if running_mpi() else interface.adopt())
    report = {"problem": problem, "running": bool(running_mpi()), "world": world_name(), "pid": os.getpid()}
    report |= {"node": _node_identity(), "size": size, "no_ucx": interface.is_hidden_from_ucx()}
    report |= {"library": probe.library, "failure": probe.failure, "host": socket.gethostname()}
    try:
        answer = report_to_rank_0(store, rank, size, report, _decide_actions, timeout_s)
    except TimeoutError:
        if problem:
            raise RefusedError(problem) from None
        raise
    match answer["do"]:
        case "refuse":
            raise RefusedError(problem or answer["why"]) from cause
        case "mpich":
            mpich.join(answer, rank, size)
        case "open_mpi":
            open_mpi.join(answer)
        case "try":
            import_module("mpi4py.MPI")
    if not running_mpi():
        raise RefusedError("MPI is not initialised: leave mpi4py.rc.initialize on, or call MPI.Init_thread first")
    if answer["do"] == "try" or running_mpi().COMM_WORLD.size != size:  # a site's MPICH may lack PMI-1
        start_mpi(store, rank, size, timeout_s, answer["library"])


def _decide_actions(reports: Sequence[Message]) -> list[Message]:
    """On rank 0, return how each rank is to start MPI, given all reports. Start a stand-in launcher if needed."""
    size = len(reports)
    if reason := _world_problem(reports):
        return [{"do": "refuse", "why": reason}] * size
    if reports[0]["running"]:
        return [{"do": "nothing"}] * size
    library = reports[0]["library"]
    nodes = [report["node"] for report in reports]
    outer_launch = _detect_launcher(ignoring="HPCDL_DETECT TORCHELASTIC_RUN_ID")
    is_mpich = library.startswith("MPICH Version")
    inherits_pmix = not is_mpich and outer_launch.pmi == "pmix" and outer_launch.size == size  # through torchrun
    for rank, report in enumerate(reports):
        if report["failure"] and not inherits_pmix:
            reason = f"MPI_Init fails on rank {rank} ({report['host']}): {report['failure']}"
            return [{"do": "refuse", "why": reason}] * size
    try:
        if is_mpich:
            no_ucx = any(report["no_ucx"] for report in reports)
            return [{"do": "mpich", "library": library, "no_ucx": no_ucx} | mpich.invite(nodes)] * size
        # Other libraries may have a launcher that is unknown here.
        if size == 1 or inherits_pmix or not library.startswith("Open MPI"):
            return [{"do": "try", "library": library or "this MPI"}] * size
        invitations = open_mpi.invite(library, nodes, [report["pid"] for report in reports])
        return [{"do": "open_mpi", "library": library} | invitation for invitation in invitations]
    except (OSError, ValueError, HpcdlError) as error:
        reason = f"MPI cannot be started from torch's store: {error}. {_hpcdl_run_advice(size)}"
        return [{"do": "refuse", "why": reason}] * size


def _world_problem(reports: Sequence[Message]) -> str:
    """Return why the reporting processes cannot form one MPI world, or an empty string."""
    for rank, report in enumerate(reports):
        if report["problem"]:
            return f"on rank {rank}, {report['problem']}"
        if report["size"] != len(reports):
            return f"the world size is {len(reports)} on rank 0 and {report['size']} on rank {rank}: make them equal"
    for rank, report in enumerate(reports):
        if (report["running"], report["world"]) != (reports[0]["running"], reports[0]["world"]):
            return (
                f"ranks 0 and {rank} were not in the same earlier process group, and MPI starts only once in a "
                "process. Start new processes for this group, or use gloo for it"
            )
    return ""


def _local_problem(rank: int, size: int, tried: str) -> str:
    """Return why this process cannot be `rank` of `size` in MPI's world, or an empty string."""
    if process.has_finalized():
        return "MPI has been finalised, and starts only once in a process"
    if not (MPI := running_mpi()):
        return ""
    world = MPI.COMM_WORLD
    if world.size > 1 and not tried and process.is_inherited():
        return "this process was forked from an MPI rank, and cannot start MPI again: use the start method spawn"
    if (world.rank, world.size) == (rank, size):
        return ""
    text = f"torch was told that this is rank {rank} of {size}, and MPI knows it as rank {world.rank} of {world.size}"
    if world.size > 1:
        return (
            f"{text}: MPI starts only once in a process, so its world cannot change. Use new_group for a part of the "
            "ranks, and new processes or gloo for another world"
        )
    if tried:
        return f"{text}: {tried} cannot be started from torch's store, as pip's MPICH can. {_hpcdl_run_advice(size)}"
    return (
        f"{text}: this process, or the one that it was forked from, has already started MPI alone, and MPI starts only "
        f"once. Import mpi4py.MPI and call hpcdl only after init_process_group. {_hpcdl_run_advice(size, 'Or start')}"
    )


def _hpcdl_run_advice(size: int, verb: str = "Start") -> str:
    if parent_process():
        return f"{verb} the workers as ranks, without spawn: mpiexec -n {size} python -m hpcdl.run SCRIPT"
    return f"{verb} the processes by hpcdl run in place of torchrun, or by mpiexec -n {size} python -m hpcdl.run SCRIPT"


def _detect_launcher(ignoring: str) -> Launch:
    """Classify this process's launcher without the space-separated variables `ignoring`, which MPI does not read."""
    return classify({name: value for name, value in os.environ.items() if name not in ignoring.split()})


def _node_identity() -> str:
    """Return a string that is equal on processes that share a host, its loopback, /dev/shm and process IDs."""
    parts: list[object] = [socket.gethostname()]
    with suppress(OSError), open("/proc/sys/kernel/random/boot_id") as boot:
        parts += [
            boot.read(),
            os.stat("/dev/shm").st_dev,
            *map(os.readlink, ("/proc/self/ns/net", "/proc/self/ns/pid")),
        ]
    return repr(parts)
