"""torch's plugin: `import torch` calls `register`, so that `init_process_group("hpcdl")` takes no import of hpcdl.

It stands outside the package, whose import would give every program that imports torch NumPy and an excepthook.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import wraps
from typing import Any

NAME = "hpcdl"


def register() -> None:
    """Let torch.distributed know of the backend. Loads nothing, and never raises: that would break `import torch`."""
    with suppress(Exception):
        from torch import distributed

        if distributed.is_available() and NAME not in distributed.Backend.backend_list:
            distributed.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu", "cuda"])
            c10d: Any = distributed.distributed_c10d
            c10d.rendezvous = _with_mpi_defaults(c10d.rendezvous)
            c10d._set_pg_timeout = _with_our_groups(c10d._set_pg_timeout, c10d)


def _with_mpi_defaults(rendezvous: Any) -> Any:
    """Wrap what init_process_group calls before any backend; torch exempts only its own "mpi" from the variables."""

    @wraps(rendezvous)
    def wrapper(url: str, rank: int = -1, world_size: int = -1, **named: Any) -> Any:
        # The backend is no argument. Wrapping init_process_group instead would miss programs that have imported it.
        backends = str(sys._getframe(1).f_locals.get("backend")).split(",")
        if any(each.rpartition(":")[2] == NAME for each in backends):
            from hpcdl.torch.backend.defaults import complete

            rank, world_size = complete(url, rank, world_size, named["timeout"])
        return rendezvous(url, rank, world_size, **named)

    return wrapper


def _with_our_groups(set_pg_timeout: Any, c10d: Any) -> Any:
    """Wrap torch's _set_pg_timeout, which skips a group unless its class is gloo's or NCCL's."""

    @wraps(set_pg_timeout)
    def wrapper(timeout: Any, group: Any = None) -> None:
        chosen = c10d._get_default_group() if group is None else group
        named = sys.modules.get("hpcdl.torch.backend.named")
        if named and isinstance(chosen, named.NamedGroup):
            chosen.set_timeout(timeout)
        else:
            set_pg_timeout(timeout, group)

    return wrapper


def _create(wanted: Any, options: Any) -> Any:
    """A group, when the first is asked for: this starts MPI."""
    from hpcdl.torch.backend.start import create

    return create(wanted, options)
