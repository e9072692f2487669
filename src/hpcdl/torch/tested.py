"""The newest torch that hpcdl is tested with, and the warning above it."""

from __future__ import annotations

import re

import torch

from hpcdl.comm.launch import classify
from hpcdl.logs import warn

NEWEST_TESTED = (2, 16)


def warn_if_untested() -> None:
    """Warn, on the first rank only, if torch is of a later minor version. Starts no MPI."""
    version = tuple(map(int, re.findall(r"\d+", torch.__version__)[:2]))
    if version > NEWEST_TESTED and not classify().rank:
        major, minor = NEWEST_TESTED
        warn(
            f"torch {torch.__version__} is newer than {major}.{minor}, the newest that this hpcdl was tested with. "
            f"If something fails, upgrade hpcdl or pip install 'torch<{major}.{minor + 1}'"
        )
