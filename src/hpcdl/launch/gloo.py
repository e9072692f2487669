"""HPCDL_REPLACE_GLOO: hpcdl's process groups in place of gloo's, or gloo's on all ranks if any rank cannot have ours.

It imports nothing of `hpcdl.torch`, so the ranks can still agree when that fails with a new torch.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import distributed as dist

from hpcdl.errors import HpcdlError, VariableError
from hpcdl.launch import bootstrap
from hpcdl.launch.bootstrap.exchange import Message, consult
from hpcdl.launch.private import discard_group, process_groups, set_backend_name
from hpcdl.switches import switch

NAME, REPLACE_GLOO = "hpcdl", "HPCDL_REPLACE_GLOO"


def replaces(backend: object) -> bool:
    """Return whether HPCDL_REPLACE_GLOO asks for hpcdl in place of this backend."""
    named = str(backend).lower()
    by_device = (named == "undefined" or "cpu:gloo" in named.split(",")) and not torch.accelerator.is_available()
    is_gloo = by_device or {each.rpartition(":")[2] for each in named.split(",")} == {"gloo"}
    return bool(switch(os.environ, REPLACE_GLOO)) and is_gloo


def is_default_ours() -> bool:
    """Return whether there is a default group, and it is hpcdl's."""
    return dist.group.WORLD is not None and dist.group.WORLD.name() == NAME


def start_mpi(store: Any, rank: int, size: int, timeout_s: float) -> None:
    """Start MPI from torch's store. Raise RefusedError on all ranks if it cannot be, DistBackendError at a timeout."""
    inner = store
    while hasattr(inner, "underlying_store"):
        inner = inner.underlying_store
    try:
        # No other process can come to a store in this one's memory.
        bootstrap.start_mpi(store, rank, size, 0 if type(inner).__name__ == "HashStore" else timeout_s)
    except TimeoutError as error:
        raise dist.DistBackendError(str(error)) from None


class Replacement:
    """One call of torch's function that makes a process group, with its arguments by name."""

    def __init__(self, make_group: Callable[..., Any], given: dict[str, Any]) -> None:
        """Read the arguments, without communicating."""
        self._make_group, self._given = make_group, given
        self._made: Any = None
        self._named, self._applies = given["backend"], replaces(given["backend"])
        self._rank, self._size = given["group_rank"], given["group_size"]
        self._is_subgroup = bool(given["global_ranks_in_group"])
        self._is_default = not dist.is_initialized() and given.get("group_desc") is not None
        if self._is_default and self._applies:
            self._store = dist.PrefixStore(given["group_name"], given["store"])  # type: ignore[attr-defined]
            self._timeout_s = given["timeout"].total_seconds()

    def make(self, check: Callable[[], None]) -> Any:
        """Return what torch's function returns for hpcdl, or None if the group is to be made as it was asked for.

        `check` raises if the backend does not work in this process. Rank 0 says which backend the default group has.
        """
        if not self._is_default:  # a group with a store of its own may reach beyond MPI's world
            return self._make() if self._applies and self._is_subgroup and is_default_ours() else None
        if not self._applies:
            note = f"{REPLACE_GLOO} does not apply, since the default group ({self._named}) is not gloo's alone"
        elif why := self._start() or self._on_all_ranks(process_groups, check) or self._on_all_ranks(self._make):
            note = f"this process group stays with gloo in spite of {REPLACE_GLOO}: {' '.join(why.split())}"
            self._made = None
            with suppress(AttributeError):  # then the ranks have not got as far as making a group
                discard_group(self._given["group_name"])
        else:
            note = f"collectives of torch.distributed run over hpcdl, in place of gloo ({REPLACE_GLOO})"
        if self._rank == 0 and switch(os.environ, REPLACE_GLOO):
            _say_once(note)
        return self._made

    def _make(self) -> Any:
        ours = self._given | {"backend": dist.Backend(NAME), "backend_options": None}
        group, store = self._made = self._make_group(**ours)
        if store is not None:  # a member
            set_backend_name(group, self._named)  # frameworks choose their device by it, Ignite whether to synchronise
        return self._made

    def _start(self) -> str:
        """Start MPI. Return why it cannot start, which holds for all ranks, or an empty string."""
        try:
            start_mpi(self._store, self._rank, self._size, self._timeout_s)
        except VariableError:
            raise
        except HpcdlError as error:
            return str(error)
        return ""

    def _on_all_ranks(self, *actions: Callable[[], object]) -> str:
        """Run the actions, and return the first rank's failure on all ranks, or an empty string."""
        failure = ""
        try:
            for action in actions:
                action()
        except (VariableError, dist.DistBackendError):
            raise
        except Exception as error:
            failure = f"{error.__cause__ or error!r} on rank {self._rank}, with torch {torch.__version__}"
        try:
            return str(consult(self._store, self._rank, self._size, {"why": failure}, _first, self._timeout_s)["why"])
        except TimeoutError as error:
            raise dist.DistBackendError(str(error)) from None


def _first(reports: Sequence[Message]) -> list[Message]:
    return [next((report for report in reports if report["why"]), reports[0])] * len(reports)


@cache
def _say_once(text: str) -> None:
    print(f"hpcdl: {text}", file=sys.stderr, flush=True)
