"""The names under which a checkpoint keeps the objects that it is given."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.states import Stateful

OneOrMany = Stateful | Sequence[Stateful | None] | Mapping[str, Stateful | None] | None
"""One optimizer or scheduler, or several in a list or a dict."""


def named_parts(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return each object under a unique name, such as "optimizer[1]". A list's first keeps the plain name.

    Raise CheckpointError for an object that has no state.
    """
    parts = {}
    for name, value in objects.items():
        if hasattr(value, "state_dict") or name == "model" or not isinstance(value, list | tuple | Mapping):
            parts[name] = value
        elif isinstance(value, Mapping):
            parts |= {f"{name}[{key!r}]": part for key, part in value.items()}
        else:
            parts |= {f"{name}[{number}]" if number else name: part for number, part in enumerate(value)}
    for name, part in parts.items():
        if not (part is None or hasattr(part, "state_dict") or hasattr(part, "sharded_state_dict")):
            raise CheckpointError(
                f"{name} is a {type(part).__name__}, which has no state_dict(): pass the object itself, not its state"
            )
    return {name: part for name, part in parts.items() if part is not None}


def role_of(name: str) -> str:
    """Return the argument that a part came from, such as "optimizer"."""
    return name.partition("[")[0]
