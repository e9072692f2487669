"""A rank's children by multiprocessing, such as the workers of spawn: their process groups follow --backend too."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from multiprocessing import parent_process, spawn
from typing import Any, NamedTuple

from hpcdl.comm.after_import import after_import

REPEATED = signal.SIGRTMIN + 6 if hasattr(signal, "SIGRTMIN") else signal.SIGXCPU
"""The signal by which a child has its rank end the job."""
REPEATED_GROUP = (
    "hpcdl run: each rank of this node starts processes that make a process group, which would repeat their work. "
    "Start one rank on each node, or pass --spawn each if each rank is to have its own"
)


class Origin(NamedTuple):
    """What a child knows of its rank."""

    backend: str
    rank: int
    surplus_pid: int
    """The rank's process ID if only the first rank of its node is to start workers, and it is another; else 0."""


_origin = Origin("", 0, 0)


def set_up(origin: Origin) -> None:
    """Pass the origin on to each child that is a new interpreter. Forks have it anyway."""
    global _origin
    _origin = origin
    original = spawn.get_preparation_data

    @wraps(original)
    def get_preparation_data(name: str) -> dict[str, Any]:
        return original(name) | {"hpcdl.run": _ChildSetup()}

    spawn.get_preparation_data = get_preparation_data


def allow_groups() -> None:
    """Let this child make any process group: its rank has chosen to start it."""
    global _origin
    _origin = _origin._replace(surplus_pid=0)


def check_group(rank: int, size: int) -> None:
    """End the job if this is a child whose group repeats one of the first rank's children, or would mix with it.

    A child may take its rank's place in a group, as under torchrun.
    """
    if parent_process() and _origin.surplus_pid and size != 1 and rank != _origin.rank:
        # An exception would end only this child, and its rank would wait for the others.
        with suppress(ProcessLookupError):
            while True:  # a signal that another thread of the rank takes does not wake its main thread
                os.kill(_origin.surplus_pid, REPEATED)
                time.sleep(0.5)
        os._exit(1)


def abort_at_repeated_group(abort: Callable[[str], None]) -> None:
    """On a rank that is not the first of its node, end the job when a child's `check_group` asks for that."""

    def handler(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        abort(REPEATED_GROUP)

    signal.signal(REPEATED, handler)


def enter(*origin: Any) -> None:
    """Set up a child that is a new interpreter."""
    set_up(Origin(*origin))
    after_import("torch", partial(_patch_backends, _origin.backend))


def _patch_backends(backend: str) -> None:
    from hpcdl.launch.torch_patches import patch_backends

    patch_backends(backend, [check_group])


class _ChildSetup:
    """Calls `enter` when a new interpreter unpickles it, before sys.path is set and the program is imported."""

    def __reduce__(self) -> Any:
        dist = sys.modules.get("torch.distributed")
        has_group = dist and dist.is_initialized()  # then the ranks work themselves, and the child is a helper
        origin = _origin._replace(surplus_pid=0) if has_group else _origin
        home = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
        code = "import sys; sys.path.append(home); from hpcdl.launch.children import enter; enter(*origin)"
        return exec, (code, {"home": home, "origin": tuple(origin)})
