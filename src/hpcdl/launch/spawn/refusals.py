"""Errors in place of the MPI calls that would hang after spawn, or crash in its workers."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from types import ClassMethodDescriptorType
from typing import TYPE_CHECKING, Any

from hpcdl.errors import HpcdlError

if TYPE_CHECKING:
    from mpi4py import MPI

AFTER_SPAWN = (
    "the program communicates between its ranks after torch.multiprocessing.spawn, but only the first rank of each "
    "node returns from that call. Start one rank on each node, or pass --spawn each to hpcdl run if each rank that "
    "calls spawn is to have its own workers"
)
BEFORE_START = (
    "a worker of torch.multiprocessing.spawn is a new process, in which MPI has not started. Call init_process_group "
    "before hpcdl, Horovod or mpi4py, with a group that runs over hpcdl; or let the ranks work, without spawn"
)
COMMUNICATING = re.compile(
    r"(?i)i?(barrier|bcast|(all)?gather|scatter|alltoall|(all)?reduce|(ex)?scan|[sr]?send|recv|m?probe|dup|clone|split"
    r"|create(?!_keyval|_errhandler|_from))"
)
"""Matches the start of the names of a communicator's methods that need other ranks."""
FIRST_CALLS = ("Get_rank", "Get_size", "Get_attr", "Get_group", "Create_keyval")
"""The local calls with which a program, or hpcdl, begins to use MPI."""


def refuse_communication(absent: Collection[int]) -> None:
    """Raise in calls on communicators that have one of these ranks of the job; in mpi4py's, while it is in `absent`."""

    from hpcdl.diagnostics.watch import watch

    for channel in [*watch().channels]:
        if any(peer.rank in absent for peer in channel.peers):
            channel.verdict = HpcdlError(AFTER_SPAWN)

    def check(comm: MPI.Comm) -> None:
        group = comm.Get_group()
        members = group.Translate_ranks()
        group.Free()
        if any(rank in absent for rank in members):
            raise HpcdlError(AFTER_SPAWN)

    _check_before(_communicating_methods(), check)


def refuse_before_start() -> None:
    """Raise in calls on communicators until MPI has started. MPI itself would end the process."""
    from mpi4py import MPI

    def check(comm: MPI.Comm) -> None:
        if not MPI.Is_initialized():
            raise HpcdlError(BEFORE_START)
        undo()  # later calls cost nothing

    if not MPI.Is_initialized():
        undo = _check_before([*_communicating_methods(), *FIRST_CALLS], check)


def _communicating_methods() -> list[str]:
    from mpi4py import MPI

    return [*filter(COMMUNICATING.match, dir(MPI.Intracomm))]


def _check_before(names: Collection[str], check: Callable[[MPI.Comm], None]) -> Callable[[], None]:
    """Have these methods of all communicators call `check` first. Return a function that undoes this."""
    from hpcdl.comm.object_reductions import wrap_methods

    originals = {}

    def checked(method: Any) -> Any:
        is_of_class = isinstance(method, classmethod | ClassMethodDescriptorType)

        def call(comm: Any, *arguments: Any, **keywords: Any) -> Any:
            check(comm)
            bound = method.__get__(None, comm) if is_of_class else method.__get__(comm)
            return bound(*arguments, **keywords)

        wrapper: Any = classmethod(call) if is_of_class else call
        originals[wrapper] = method
        return wrapper

    wrap_methods(names, checked)
    return lambda: wrap_methods(names, lambda method: originals.get(method, method))
