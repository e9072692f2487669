"""Errors in place of the MPI calls that would hang after spawn, or crash in its workers."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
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
OF_COMMUNICATORS = (
    r"(?i)i?(barrier|bcast|(all)?gather|scatter|alltoall|(all)?reduce|(ex)?scan|[sr]?send|recv|m?probe|dup|clone|split"
    r"|create(?!_keyval|_errhandler|_from)|neighbor_|sub|merge|spawn|accept|connect|disconnect)"
)
COMMUNICATING = dict.fromkeys(("Comm", "Intracomm", "Intercomm", "Topocomm", "Cartcomm"), OF_COMMUNICATORS) | {
    "File": r"Open|Close|free|Sync|Preallocate|Seek_shared|Set_(size|info|view|atomicity)|\w+_(all|ordered)",
    "Win": r"(Create|Create_dynamic|[Ff]ree)$|Allocate|Fence|Start|Wait|Set_info",
}
"""For each class of mpi4py, the start of the names of its methods that need other ranks."""
FIRST_CALLS = ("Get_rank", "Get_size", "Get_attr", "Get_group", "Create_keyval")
"""The local calls with which a program, or hpcdl, begins to use MPI."""


def refuse_communication(absent: Collection[int]) -> None:
    """Raise in calls that need one of these ranks of the job; in mpi4py's, while it is in `absent`."""
    from mpi4py import MPI

    from hpcdl.diagnostics.watch import watch

    for channel in [*watch().channels]:
        if any(peer.rank in absent for peer in channel.peers):
            channel.verdict = HpcdlError(AFTER_SPAWN)

    def check(owner: Any, *arguments: Any) -> None:
        # A method of the class, such as File.Open, has its communicator among the arguments.
        handles = [each for each in arguments if isinstance(each, MPI.Comm)] if isinstance(owner, type) else [owner]
        if absent and any(rank in absent for handle in handles for rank in _members(handle)):
            raise HpcdlError(AFTER_SPAWN)

    _check_before(communicating_methods(), check)


def refuse_before_start() -> None:
    """Raise in mpi4py's calls until MPI has started. MPI itself would end the process."""
    from mpi4py import MPI

    def check(*_: Any) -> None:
        if not MPI.Is_initialized():
            raise HpcdlError(BEFORE_START)
        undo()  # later calls cost nothing

    if not MPI.Is_initialized():
        methods = communicating_methods()
        methods[MPI.Comm] += FIRST_CALLS
        undo = _check_before(methods, check)


def communicating_methods() -> dict[type, list[str]]:
    """Return mpi4py's classes, with the names of their methods that need other ranks."""
    from mpi4py import MPI

    patterns = {getattr(MPI, name): re.compile(pattern) for name, pattern in COMMUNICATING.items()}
    return {owner: [*filter(pattern.match, vars(owner))] for owner, pattern in patterns.items()}


def _members(handle: MPI.Comm | MPI.File | MPI.Win) -> list[int]:
    """Return the ranks of the job that share a communicator, a file or a window."""
    from mpi4py import MPI

    if not handle:  # freed
        return []
    groups = [handle.Get_group()]
    if isinstance(handle, MPI.Intercomm):
        groups.append(handle.Get_remote_group())
    members = [rank for group in groups for rank in group.Translate_ranks()]
    for group in groups:
        group.Free()
    return members


def _check_before(methods: Mapping[type, Collection[str]], check: Callable[..., None]) -> Callable[[], None]:
    """Have these methods call `check` first, with their object or class and their arguments. Return what undoes it."""
    from hpcdl.comm.object_reductions import wrap_methods

    originals = {}

    def checked(method: Any) -> Any:
        is_of_class = isinstance(method, classmethod | ClassMethodDescriptorType)

        def call(owner: Any, *arguments: Any, **keywords: Any) -> Any:
            check(owner, *arguments, *keywords.values())
            bound = method.__get__(None, owner) if is_of_class else method.__get__(owner)
            return bound(*arguments, **keywords)

        wrapper: Any = classmethod(call) if is_of_class else call
        originals[wrapper] = method
        return wrapper

    def wrap_all(wrap: Callable[[Any], Any]) -> None:
        for owner, names in methods.items():
            wrap_methods(names, wrap, [owner])

    wrap_all(checked)
    return lambda: wrap_all(lambda method: originals.get(method, method))
