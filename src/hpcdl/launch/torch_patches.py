"""The functions of torch that hpcdl run wraps, so that programs written for gloo use hpcdl without naming it."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import distributed as dist

from hpcdl.launch import children
from hpcdl.launch.node import Copy, Parent
from hpcdl.launch.patching import around, replace
from hpcdl.launch.spawn.processes import Spawner
from hpcdl.launch.spawn.worker import Worker, discard_group
from hpcdl_backend import register


class _Name(str):
    """A backend name that can be recognised by identity when a program passes it back."""


GLOO = _Name("gloo")
"""What our groups are called: programs choose their device by the name, and Ignite whether to synchronise at all."""


def take(backend: str, rank: int, node: Parent | Copy | None, obstacle: str = "") -> None:
    """Patch torch so that process groups for CPU tensors use this backend, and spawned workers run on `node`.

    `obstacle` says why the backend hpcdl cannot run. The groups are then gloo's, unless the program names hpcdl.
    """
    register()
    said = rank > 0 or backend != "hpcdl"
    note = "collectives of torch.distributed run over hpcdl, in place of gloo"
    named_backend = backend
    if obstacle:
        backend = "gloo"
        note = f"collectives of torch.distributed stay with gloo, since {obstacle}"

    def init_process_group(own: Any, given: dict[str, Any]) -> Any:
        nonlocal said
        if children.in_child():
            return children.init_process_group(own, given)
        discard_group()
        size, worker = children.asked_numbers(given)[1], Worker.current
        if size == 1 and (worker or (isinstance(node, Parent) and node.served)) and given.get("backend") != "mpi":
            return own(**children.without_mpi(given))  # a worker, or the parent after a spawn call, on its own
        if worker and size == int(worker.node.environment["WORLD_SIZE"]):
            worker.meet()
        named = str(given.get("backend") or "undefined").lower()
        by_device = (named == "undefined" or "cpu:" in named) and not torch.accelerator.is_available()
        if by_device or named.removeprefix("cpu:") in ("gloo", "mpi", "ccl", "hpcdl"):
            chosen = named_backend if named.endswith("hpcdl") else backend
            given |= {"backend": chosen, "pg_options": given.get("pg_options") if named == chosen else None}
            if named == "mpi":  # which ignores these, so programs pass anything
                given |= {"rank": -1, "world_size": -1, "init_method": None, "store": None}
            if not said and chosen == backend:
                print(f"hpcdl: {note}", file=sys.stderr)
                said = True
        return own(**given)

    def new_group(own: Any, given: dict[str, Any]) -> Any:
        ours = given.get("backend") is GLOO or given.get("backend") in ("mpi", "ccl")
        return own(**given | ({"backend": "gloo" if children.in_child() else backend} if ours else {}))

    get_backend = dist.get_backend
    for name, new in {
        "get_backend": lambda group=None: GLOO if get_backend(group) == "hpcdl" else get_backend(group),
        "is_mpi_available": lambda: True,
        "init_process_group": around(dist.init_process_group, init_process_group),
        "new_group": around(dist.new_group, new_group),
    }.items():
        replace("torch.distributed", name, new)
    if node:  # spawn calls start_processes, by whatever name it was imported
        start_processes = vars(torch.multiprocessing)["start_processes"]
        replace("torch.multiprocessing", "start_processes", around(start_processes, Spawner(node)))
