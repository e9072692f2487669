"""The private names of torch.distributed that the launcher needs; hpcdl/torch/private.py has the others.

They stand apart because the launcher runs inside `import torch`, which hpcdl.torch itself may have begun.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from hpcdl.launch.patching import wrap_with_arguments


def process_groups() -> list[Any]:
    """Return all process groups of this process."""
    return [*_c10d()._world.pg_map]


def set_group_count(count: int) -> None:
    """Set the number that the next process group gets, which prefixes its keys in the store."""
    _c10d()._world.group_count = count


def set_backend_name(group: Any, name: str) -> None:
    """Set what `get_backend` answers for a process group, which is also what its subgroups ask for by default."""
    groups = _c10d()._world.pg_map
    groups[group] = name, groups[group][1]


def discard_group(name: str) -> None:
    """Unregister a process group whose creation has failed, however far torch had got with registering it."""
    world = _c10d()._world
    for group in [group for group, group_name in world.pg_names.items() if group_name == name]:
        for table in (world.pg_names, world.pg_map, world.pg_backend_config, world.pg_to_tag):
            table.pop(group, None)
        for tagged in world.tags_to_pg.values():
            tagged[:] = [other for other in tagged if other is not group]
        group.shutdown()
    _c10d()._unregister_process_group(name)


def wrap_store_creation(wrapper: Callable[[Any, dict[str, Any]], Any]) -> None:
    """Have `wrapper(original, arguments)` create the stores of env:// and tcp://, if this torch has that function."""
    rendezvous: Any = sys.modules.get("torch.distributed.rendezvous")
    if hasattr(rendezvous, "_create_c10d_store"):
        rendezvous._create_c10d_store = wrap_with_arguments(rendezvous._create_c10d_store, wrapper)


def uses_agent_store() -> bool:
    """Return whether torchrun's agent serves the store, instead of rank 0."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def _c10d() -> Any:
    return sys.modules["torch.distributed.distributed_c10d"]
