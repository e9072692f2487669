"""init_process_group("hpcdl") under plain mpiexec or srun: MPI supplies what torchrun's variables would."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from urllib.parse import parse_qs, urlparse

from torch.distributed import DistBackendError

import hpcdl
from hpcdl.comm.launch import singleton_error
from hpcdl.diagnostics.addresses import is_one_node
from hpcdl.errors import HpcdlError
from hpcdl.launch.bootstrap import has_launcher
from hpcdl.launch.environment import master, rank_variables
from hpcdl.launch.store import confine

NAP_S = 1e-3


def complete(url: str, rank: int, size: int, timeout: timedelta) -> tuple[int, int]:
    """Return the rank and world size for torch's rendezvous, and set the variables that env:// lacks.

    A collective call if MASTER_ADDR or MASTER_PORT is needed and unset.
    """
    parts = urlparse(url)
    query = parse_qs(parts.query)
    from_env = parts.scheme == "env"

    def stated(name: str, argument: int) -> int | None:
        text = query.get(name, [""])[0] or (os.environ.get(name.upper(), "") if from_env else "")
        return argument if argument != -1 else int(text) if text else None

    numbers = stated("rank", rank), stated("world_size", size)
    no_master = from_env and not (os.environ.get("MASTER_ADDR") and os.environ.get("MASTER_PORT"))
    is_complete = parts.scheme not in ("env", "tcp", "file") or (None not in numbers and not no_master)
    if is_complete and not has_launcher():  # MPI will start from the store
        return rank, size
    from mpi4py import MPI

    from hpcdl.torch.backend.start import check_numbers

    world = MPI.COMM_WORLD
    if world.rank == 0 and is_one_node(world.size):
        confine("", None, one_node=True)
    if is_complete:
        return rank, size
    if problem := singleton_error(world.size, vendor=MPI.get_vendor()[0]):
        raise HpcdlError(problem)
    true_rank = world.rank if numbers[0] is None else numbers[0]
    true_size = world.size if numbers[1] is None else numbers[1]
    check_numbers(true_rank, range(true_size), True)
    if no_master:
        _wait_for_all_ranks(timeout.total_seconds())
        address, port = master(world)
        os.environ.update(MASTER_ADDR=address, MASTER_PORT=port)
        os.environ.update({name: value for name, value in rank_variables(world).items() if not os.environ.get(name)})
    return (rank, size) if {"rank", "world_size"} & {*query} else (true_rank, true_size)


def _wait_for_all_ranks(timeout_s: float) -> None:
    """Wait for all ranks within the group's timeout; MPI's blocking calls, which follow, have none."""
    work = hpcdl.ibarrier()
    deadline = time.monotonic() + timeout_s
    while not work.is_completed():
        if time.monotonic() > deadline:
            raise DistBackendError(
                f"rank {hpcdl.rank()} ({os.uname().nodename}) has waited {timeout_s:g} s for the other ranks to "
                "agree on MASTER_ADDR and MASTER_PORT: all ranks must call init_process_group, and have both "
                "variables set or not set"
            )
        time.sleep(NAP_S)
    work.wait()
