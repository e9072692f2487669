"""Child processes of a rank that call init_process_group, such as workers started with multiprocessing.Process.

They are not MPI ranks, so their groups are gloo's. If every copy of the program starts a whole group of them, only the
parent's group runs (see node.py): the others would repeat its training, or join its rendezvous.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import process, spawn
from typing import Any, NamedTuple

from hpcdl.launch.node import Copy, Parent
from hpcdl.launch.patching import after_import, replace, wrap_with_arguments

SUPERFLUOUS = signal.SIGRTMIN + 6 if hasattr(signal, "SIGRTMIN") else signal.SIGXCPU
"""The signal by which a child tells its rank, a copy, that it duplicates the work of the parent's children."""


class Origin(NamedTuple):
    """A child's snapshot of its rank, taken when the child was started."""

    pid: int
    rank: int
    may_be_redundant: bool = False
    """Whether the rank is a copy that runs the parent's code."""
    has_siblings: bool = False


_origin = Origin(0, 0)
_helper_blocks: list[None] = []


@contextmanager
def starting_helpers() -> Iterator[None]:
    """Mark the children started in this block as this rank's helpers, which never duplicate the parent's."""
    _helper_blocks.append(None)
    try:
        yield
    finally:
        _helper_blocks.pop()


def in_child() -> bool:
    """Return whether this process descends from a rank."""
    return os.getpid() != _origin.pid


def track(rank: int, node: Parent | Copy | None) -> None:
    """Pass an `Origin` to every multiprocessing child of this rank. On a copy, also handle `SUPERFLUOUS`."""
    global _origin
    _origin = Origin(os.getpid(), rank)
    copy = node if isinstance(node, Copy) and node.connected else None

    def update_origin() -> None:
        """Before a copy starts a child, record whether that may duplicate one of the parent's, and has siblings."""
        global _origin
        if copy and not in_child():
            dist: Any = sys.modules.get("torch.distributed")
            independent = _helper_blocks or copy.resumed or (hasattr(dist, "is_initialized") and dist.is_initialized())
            live_children = [
                child for child in [*vars(process)["_children"]] if "Manager" not in child.name and child.is_alive()
            ]
            _origin = _origin._replace(
                may_be_redundant=not independent, has_siblings=any(not child.daemon for child in live_children)
            )

    def preparation_data(name: str) -> dict[str, Any]:
        update_origin()
        return original_preparation_data(name) | {"hpcdl.run": _ChildSetup()}

    os.register_at_fork(before=update_origin)
    if node:
        original_preparation_data = spawn.get_preparation_data
        spawn.get_preparation_data = preparation_data
    if copy:
        signal.signal(SUPERFLUOUS, lambda *_: _stand_by(copy))


class _ChildSetup:
    """Calls `enter` when a new interpreter unpickles it, before sys.path is set and the program is imported."""

    def __reduce__(self) -> Any:
        home = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
        code = "import sys; sys.path.append(home); from hpcdl.launch.children import enter; enter(*origin)"
        return exec, (code, {"home": home, "origin": tuple(_origin)})


def enter(*origin: Any) -> None:
    """Set up a child that is a new interpreter: store its `Origin`, and have init_process_group wrapped."""
    global _origin
    _origin = Origin(*origin)

    def patch() -> None:
        original = sys.modules["torch.distributed"].init_process_group
        replace("torch.distributed", "init_process_group", wrap_with_arguments(original, init_process_group))

    after_import("torch", patch)


def requested_rank_and_size(arguments: dict[str, Any]) -> tuple[int, int]:
    """Return the rank and world size that the arguments of init_process_group ask for; -1 where they do not say."""
    query = dict(pair.partition("=")[::2] for pair in str(arguments.get("init_method")).partition("?")[2].split("&"))
    numbers = []
    for name in ("rank", "world_size"):
        number = arguments.get(name, -1)
        if not isinstance(number, int) or number < 0:
            text = query.get(name) or os.environ.get(name.upper(), "")
            number = int(text) if text.isdecimal() else -1
        numbers.append(number)
    return numbers[0], numbers[1]


def without_mpi(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of init_process_group with gloo in place of a backend that needs the MPI ranks."""
    needs_mpi = str(arguments.get("backend")).lower().removeprefix("cpu:") in ("mpi", "ccl", "hpcdl")
    return arguments | {"backend": "gloo", "pg_options": None} if needs_mpi else arguments


def init_process_group(original: Any, arguments: dict[str, Any]) -> Any:
    """Create a child's process group over gloo. If it duplicates the parent's, signal the copy until killed."""
    rank, size = requested_rank_and_size(arguments)
    # A rank's only child may take the rank's place in a group, as under torchrun.
    if _origin.may_be_redundant and size != 1 and (rank != _origin.rank or _origin.has_siblings):
        with suppress(ProcessLookupError):
            while True:  # a signal that another thread of the copy takes does not wake its main thread
                os.kill(_origin.pid, SUPERFLUOUS)
                time.sleep(0.5)
        os._exit(0)
    return original(**without_mpi(arguments))


def _stand_by(copy: Copy) -> None:
    """Stop running the program on a superfluous copy, and wait for the parent. Abort if it needs this rank."""
    signal.signal(SUPERFLUOUS, signal.SIG_IGN)
    if copy.index == 1:
        sys.stderr.write(
            "hpcdl: the program starts its own workers, so only the first rank of each node continues, and the workers "
            "use gloo. With torch.multiprocessing.spawn they use hpcdl; with --spawn each, every rank continues.\n"
        )
    copy.wait(superfluous=True)
    copy.ending.abort(
        "hpcdl run: the program communicates between ranks after each of them has started a process group of child "
        "processes. Start those on one rank only, or pass --spawn each if every rank is meant to have its own."
    )
