"""Run an unchanged PyTorch program on MPI's ranks: mpiexec -n 4 python -m hpcdl.run SCRIPT ARGUMENTS

The program finds in its environment what torch.distributed looks for there, and which torchrun would set: RANK,
WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, MASTER_ADDR and MASTER_PORT. A rank that raises, or exits with a status other
than 0, ends the whole job. `-m MODULE` in place of SCRIPT runs a module.

Collectives on CPU tensors are hpcdl's, whatever backend the program names; `--backend gloo` ahead of SCRIPT makes them
gloo's. `import horovod.torch` gives hpcdl.horovod where Horovod is not installed.
"""

from __future__ import annotations

import os
import runpy
import signal
import socket
import sys
import time
import warnings
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from io import TextIOWrapper
from typing import TYPE_CHECKING, Any

import hpcdl
from hpcdl.preemption import keep_for_later
from hpcdl.ranks.launch import SRUN, classify, contradiction, cores_per_rank, wrong_size
from hpcdl.watching.ends import wait_until_read

if TYPE_CHECKING:
    from mpi4py import MPI

CONNECT_S = 2.0
MOST_IN_TURN = 10
STOPPED = 75

_reserved: list[socket.socket] = []


def main(arguments: Sequence[str] | None = None) -> None:
    """The command line."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    backend = "hpcdl"
    if given and given[0].startswith("--backend"):
        backend = given.pop(0).partition("=")[2] or (given.pop(0) if given else "")
    if backend not in ("hpcdl", "gloo"):
        sys.exit(1 if world.rank else f"hpcdl.run: --backend is hpcdl or gloo, not {backend!r}")
    module = given[:1] == ["-m"]
    program = given[1:] if module else given
    if not program or program[0] in ("-h", "--help"):
        if world.rank == 0:
            print(__doc__.strip(), file=sys.stdout if program else sys.stderr)
        sys.exit(0 if program else 2)
    if "HPCDL_STOPPED" in os.environ:  # the job's warning is not to kill a program that does not listen for it
        signal.signal(signal.SIGUSR1, keep_for_later)
    if isinstance(sys.stdout, TextIOWrapper):  # logs are up to date, and ranks do not mix in a line
        sys.stdout.reconfigure(line_buffering=True, write_through=False)
    _prepare(world)
    leaving = world.Dup()
    if find_spec("torch"):
        from hpcdl.torch.seat import take

        take(backend)
        sys.path.append(os.path.join(os.path.dirname(__file__), "horovod", "path"))
    sys.argv = program
    try:
        if module:
            sys.path[0] = os.getcwd()
            runpy.run_module(program[0], run_name="__main__", alter_sys=True)
        elif not os.path.exists(program[0]):
            sys.exit(f"hpcdl.run: {os.uname().nodename} has no file {os.path.abspath(program[0])}")
        else:
            # As python itself does: beside the script, not where we were started.
            sys.path[0] = os.path.dirname(os.path.abspath(program[0]))
            runpy.run_path(program[0], run_name="__main__")
    except SystemExit as end:
        if end.code not in (None, 0) and not _all_exit(leaving, end.code):
            _end_job(world, end.code)
        raise


def _prepare(world: MPI.Intracomm) -> None:
    """Set the environment, the same way on all ranks."""
    from mpi4py import MPI

    from hpcdl.ranks.channel import channel

    for warning in (contradiction(world.rank, world.size), wrong_size(world.size, vendor=MPI.get_vendor()[0])):
        if warning:
            warnings.warn(warning, RuntimeWarning, stacklevel=3)
    # Else each rank's torch takes all cores of the node. What the user has set stays.
    os.environ.setdefault("OMP_NUM_THREADS", str(cores_per_rank(world)))
    address, port = master(world)
    os.environ.update(
        RANK=str(world.rank),
        WORLD_SIZE=str(world.size),
        LOCAL_RANK=str(hpcdl.local_rank()),
        LOCAL_WORLD_SIZE=str(hpcdl.local_size()),
        MASTER_ADDR=address,
        MASTER_PORT=port,
    )
    own = channel(world)
    if "SLURM_JOB_ID" in os.environ and classify().by != SRUN:
        # Lightning and Ignite trust these, which under mpiexec tell of its daemons.
        true = {"PROCID": world.rank, "NTASKS": world.size, "LOCALID": hpcdl.local_rank(), "NNODES": len(own.nodes)}
        true |= {"NTASKS_PER_NODE": hpcdl.local_size(), "NODEID": own.nodes.index(own.node)}
        os.environ.update({f"SLURM_{name}": str(value) for name, value in true.items()})


def master(world: MPI.Intracomm) -> tuple[str, str]:
    """Where rank 0 will listen: as the user has it on rank 0, else at a free port of an address that all can reach."""
    own = [os.environ.get(name, "") for name in ("MASTER_ADDR", "MASTER_PORT")]
    address, port = world.bcast(own)
    if world.rank == 0 and not port:
        # Bound, so that nobody else is given it, but not listening, so that torch's store may, once or several times.
        _reserved.append(_bound())
        port = str(_reserved[0].getsockname()[1])
    return address or _reachable(world), world.bcast(port)


def _bound() -> socket.socket:
    bound = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("", 0))
    return bound


def _reachable(world: MPI.Intracomm) -> str:
    """An address of rank 0's host that all other hosts reach."""
    from hpcdl.watching.watch import addresses

    if hpcdl.local_size() == world.size:
        return "127.0.0.1"
    with _bound() as server:
        server.listen(1024)
        known: list[str] = world.bcast(addresses())
        port = world.bcast(server.getsockname()[1])
        reached = set(known)
        if hpcdl.local_rank() == 0:  # one of each host does
            reached = {address for address in known if _answers(address, port)}
        everybody = world.allgather(reached)
    good = [address for address in known if all(address in each for each in everybody)]
    if not good:
        tried = ", ".join(known)
        raise OSError(
            f"not all hosts reach rank 0's host {world.bcast(socket.gethostname())} at one of its addresses ({tried}): "
            "set MASTER_ADDR to one that they reach"
        )
    return good[0]


def _answers(address: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((address, port), CONNECT_S):
        return True
    return False


def _all_exit(comm: MPI.Intracomm, code: Any) -> bool:
    """Do the others exit with a status too, and soon? Then none is aborted, whose files may be open."""
    if not isinstance(code, int):
        return False
    request, until = comm.Ibarrier(), time.monotonic() + (30 if code == STOPPED else 1)
    while not request.Test():
        if time.monotonic() > until:
            return False
        time.sleep(0.01)
    if code == STOPPED and (file := os.environ.get("HPCDL_STOPPED")):
        with suppress(OSError):
            open(file, "w").close()
    return True


def _end_job(world: MPI.Intracomm, code: Any) -> None:
    """One rank has given up, and the others would wait for it."""
    if world.size == 1:
        return
    sys.stdout.flush()
    time.sleep(0.1 * min(world.rank, MOST_IN_TURN))  # often all do: then one of them says it
    status = code if isinstance(code, int) else 1
    reason = "" if isinstance(code, int) else f"{code}\n"
    sys.stderr.write(f"{reason}rank {world.rank} of {world.size} exited with status {status}, and ends the job\n")
    wait_until_read()
    world.Abort(status)


if __name__ == "__main__":
    main()
