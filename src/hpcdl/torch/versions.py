"""The format version that checkpoints and the state dicts of hpcdl carry. See docs/pytorch/checkpoints.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

VERSION = 2
"""What is written. Version 1 is what the releases 8368694 and b8bc976 wrote; their state dicts have no number."""


def version_of(state: Mapping[str, Any], label: str, error: type[Exception] = ValueError, newest: int = VERSION) -> int:
    """Return the format version of a stored state. Raise `error`, naming `label`, if this hpcdl cannot read it."""
    version = state.get("version", 1)
    if type(version) is not int or not 1 <= version <= newest:
        raise error(
            f"{label} has format version {version!r}, but this hpcdl reads versions 1 to {newest}: "
            "load it with the newer hpcdl that wrote it"
        )
    return version
