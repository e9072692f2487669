"""The functions of torch that hpcdl run wraps, so that programs written for gloo use hpcdl without naming it."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import distributed as dist

from hpcdl.launch import children
from hpcdl.launch.node import Copy, Parent
from hpcdl.launch.patching import replace, wrap_with_arguments
from hpcdl.launch.spawn.processes import Spawner
from hpcdl.launch.spawn.worker import Worker, discard_group
from hpcdl_backend import register


class _BackendName(str):
    """A backend name that can be recognised by identity when a program passes it back."""


GLOO = _BackendName("gloo")
"""The name that our groups report: programs choose their device by it, and Ignite whether to synchronise."""


def patch_torch(backend: str, rank: int, node: Parent | Copy | None, obstacle: str = "") -> None:
    """Patch torch so that process groups for CPU tensors use this backend, and spawned workers run on `node`.

    `obstacle` says why the backend hpcdl cannot run. The groups are then gloo's, unless the program names hpcdl.
    """
    register()
    has_printed_note = rank > 0 or backend != "hpcdl"
    note = "collectives of torch.distributed run over hpcdl, in place of gloo"
    configured_backend = backend
    if obstacle:
        backend = "gloo"
        note = f"collectives of torch.distributed stay with gloo, since {obstacle}"

    def init_process_group(original: Any, arguments: dict[str, Any]) -> Any:
        """Call torch's function with our backend in place of one for CPU tensors. Children of a rank get gloo."""
        nonlocal has_printed_note
        if children.in_child():
            return children.init_process_group(original, arguments)
        discard_group()
        size = children.requested_rank_and_size(arguments)[1]
        worker = Worker.current
        after_spawn = isinstance(node, Parent) and node.has_spawned
        if size == 1 and (worker or after_spawn) and arguments.get("backend") != "mpi":
            return original(**children.without_mpi(arguments))  # a worker, or the parent after a spawn call, on its own
        if worker and size == int(worker.node.environment["WORLD_SIZE"]):
            worker.wait_for_peers()
        requested = str(arguments.get("backend") or "undefined").lower()
        by_device = (requested == "undefined" or "cpu:" in requested) and not torch.accelerator.is_available()
        if by_device or requested.removeprefix("cpu:") in ("gloo", "mpi", "ccl", "hpcdl"):
            chosen = configured_backend if requested.endswith("hpcdl") else backend
            arguments |= {"backend": chosen, "pg_options": arguments.get("pg_options") if requested == chosen else None}
            if requested == "mpi":  # which ignores these, so programs pass anything
                arguments |= {"rank": -1, "world_size": -1, "init_method": None, "store": None}
            if not has_printed_note and chosen == backend:
                print(f"hpcdl: {note}", file=sys.stderr)
                has_printed_note = True
        return original(**arguments)

    def new_group(original: Any, arguments: dict[str, Any]) -> Any:
        """Call torch's function with our backend in place of mpi, ccl or the name that `get_backend` reported."""
        is_ours = arguments.get("backend") is GLOO or arguments.get("backend") in ("mpi", "ccl")
        return original(**arguments | ({"backend": "gloo" if children.in_child() else backend} if is_ours else {}))

    get_backend = dist.get_backend
    for name, replacement in {
        "get_backend": lambda group=None: GLOO if get_backend(group) == "hpcdl" else get_backend(group),
        "is_mpi_available": lambda: True,
        "init_process_group": wrap_with_arguments(dist.init_process_group, init_process_group),
        "new_group": wrap_with_arguments(dist.new_group, new_group),
    }.items():
        replace("torch.distributed", name, replacement)
    if node:  # spawn calls start_processes, by whatever name it was imported
        start_processes = vars(torch.multiprocessing)["start_processes"]
        replace("torch.multiprocessing", "start_processes", wrap_with_arguments(start_processes, Spawner(node)))
