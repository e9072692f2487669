"""Opening a file of `torch.save` without reading its tensors."""

from __future__ import annotations

import mmap
import os
import resource
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST


def load_mapped(path: Path) -> Any:
    """Return the file's content, with tensors that are mapped. The caller must not write to them."""
    # A private mapping counts against `ulimit -d` with its whole length. torch opens a shared one for writing.
    is_limited = resource.getrlimit(resource.RLIMIT_DATA)[0] != resource.RLIM_INFINITY
    flags = mmap.MAP_SHARED if is_limited and os.access(path, os.W_OK) else mmap.MAP_PRIVATE
    with torch.serialization.set_default_mmap_options(flags), open(path, "rb") as file:
        # torch passes the name to C++ as UTF-8, which is not what every file system or locale has.
        is_utf8 = os.fsencode(path) == str(path).encode(errors="replace")
        return torch.load(
            path if is_utf8 else f"/dev/fd/{file.fileno()}", map_location=HOST.name, weights_only=True, mmap=True
        )


def check_loadable(path: Path, content: dict[Any, Any]) -> None:
    """Raise an error unless `load_mapped` accepts the file, to which `content` was just written.

    torch takes twice as long to rebuild a small tensor as to save it. So a model's file is only scanned for what
    torch would refuse, if all its tensors are ordinary. Rank 0's own file is always loaded.
    """
    if "model" not in content or not _is_ordinary(content):
        load_mapped(path)
        return
    with open(path, "rb") as file:
        refused = torch.serialization.get_unsafe_globals_in_checkpoint(file)
    if refused:
        raise ValueError(f"it refers to {', '.join(sorted(refused))}")


def _is_ordinary(value: Any) -> bool:
    """Return whether all tensors in a state are dense, and of no special class or kind."""
    if isinstance(value, dict):
        return all(map(_is_ordinary, value.values()))
    if isinstance(value, list | tuple | set):
        return all(map(_is_ordinary, value))
    if not isinstance(value, Tensor):
        return True
    is_dense = value.layout == torch.strided and not (value.is_nested or value.is_quantized)
    return type(value) is Tensor and is_dense and not vars(value)
