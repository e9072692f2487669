"""The limit on open files, which rank 0 of a large job outgrows."""

from __future__ import annotations

import resource
from contextlib import suppress

RESERVED_DESCRIPTORS = 512
"""The minimum left for MPI, the data loader and the program."""


def raise_open_file_limit(ranks: int) -> None:
    """Raise the soft limit if it is too low for a connection from every rank, as torch's store needs."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < ranks + RESERVED_DESCRIPTORS:
        new_limit = soft + 2 * ranks
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit if hard < 0 else min(new_limit, hard), hard))
