"""hpcdl in gloo's seat: what hpcdl.run changes in torch, so that programs and frameworks need not know our name."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from inspect import signature
from typing import Any

import torch
from torch import distributed as dist

import hpcdl


class _Name(str):
    """A name that is known again when a program hands it back."""


GLOO = _Name("gloo")
"""What our groups are called: programs choose their device by the name, and Ignite whether to synchronise at all."""


def take(backend: str) -> None:
    """Have the groups that a program makes for CPU tensors be of this backend."""
    said, local_rank, local_size = hpcdl.rank() > 0 or backend != "hpcdl", hpcdl.local_rank(), hpcdl.local_size()

    def init_process_group(own: Any, given: dict[str, Any]) -> Any:
        nonlocal said
        named = str(given.get("backend") or "undefined").lower()
        by_device = (named == "undefined" or "cpu:" in named) and not torch.accelerator.is_available()
        if by_device or named.removeprefix("cpu:") in ("gloo", "mpi", "ccl", "hpcdl"):
            given |= {"backend": backend, "pg_options": given.get("pg_options") if named == backend else None}
            if named == "mpi":  # which ignores these, so programs pass anything
                given |= {"rank": -1, "world_size": -1, "init_method": None, "store": None}
            if not said:
                print("hpcdl: collectives of torch.distributed run over hpcdl, in place of gloo", file=sys.stderr)
            said = True
        return own(**given)

    def new_group(own: Any, given: dict[str, Any]) -> Any:
        ours = given.get("backend") is GLOO or given.get("backend") in ("mpi", "ccl")
        return own(**given | ({"backend": backend} if ours else {}))

    def spawn(_: Any, given: dict[str, Any]) -> None:
        if (wanted := given.get("nprocs", 1)) != local_size or not given.get("join", True):
            raise ValueError(
                f"the program spawns {wanted} processes, and this node's {local_size} ranks stand in for them: start "
                f"{wanted} ranks on each node, and leave join=True"
            )
        given["fn"](local_rank, *given.get("args", ()))

    get_backend = dist.get_backend
    _replace("get_backend", lambda group=None: GLOO if get_backend(group) == "hpcdl" else get_backend(group))
    _replace("is_mpi_available", lambda: True)
    _replace("init_process_group", _around(dist.init_process_group, init_process_group))
    _replace("new_group", _around(dist.new_group, new_group))
    if hpcdl.size() > 1:
        vars(torch.multiprocessing)["spawn"] = _around(vars(torch.multiprocessing)["spawn"], spawn)


def _around(own: Any, ours: Callable[[Any, dict[str, Any]], Any]) -> Any:
    """torch's function, whose calls go to ours with all arguments by name."""
    return wraps(own)(lambda *args, **named: ours(own, signature(own).bind(*args, **named).arguments))


def _replace(name: str, new: object) -> None:
    """In all modules of torch.distributed that have imported it already."""
    old = getattr(dist, name)
    for path, module in [*sys.modules.items()]:
        if path.startswith("torch.distributed") and vars(module).get(name) is old:
            setattr(module, name, new)
