"""Opening a file of `torch.save` without reading its tensors."""

from __future__ import annotations

import mmap
import os
import resource
from pathlib import Path
from typing import Any

import torch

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
