"""The versions of torch that hpcdl is tested with. Importing this refuses an older one."""

from __future__ import annotations

import torch

from hpcdl.arrays.torch_version import minor_version, why_too_old
from hpcdl.comm.launch import classify
from hpcdl.utils.logs import warn

NEWEST_TESTED = (2, 16)

if problem := why_too_old(torch.__version__):
    raise ImportError(problem)


def warn_if_untested() -> None:
    """Warn, on the first rank only, if torch is of a later minor version. Starts no MPI."""
    if minor_version(torch.__version__) > NEWEST_TESTED and not classify().rank:
        major, minor = NEWEST_TESTED
        warn(
            f"torch {torch.__version__} is newer than {major}.{minor}, the newest that this hpcdl was tested with. "
            f"If something fails, upgrade hpcdl or pip install 'torch<{major}.{minor + 1}'"
        )
