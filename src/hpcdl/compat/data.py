"""The image sets that `hpcdl.data` offered in release 8368694; `hpcdl.tasks.images` reads them."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.data import DataError
from hpcdl.tasks import images
from hpcdl.tasks.images import Part

if TYPE_CHECKING:
    from mpi4py import MPI


class ImageSet(NamedTuple):
    """Training and test images."""

    name: str
    train: Part
    test: Part

    @property
    def counts(self) -> str:
        """The sizes of both parts, as text."""
        return f"{len(self.train.labels)} training and {len(self.test.labels)} test images"


def load(source: str | None = None) -> ImageSet:
    """Read "mnist5k", "fashion" or a folder of IDX files; None is the first of the two that is installed."""
    # Past the cache: the caller may change the arrays, and the files may have changed.
    return ImageSet(*images.load.__wrapped__(source))


def load_together(source: str | None, comm: MPI.Comm) -> ImageSet:
    """Read the same data on every rank. All raise DataError if one rank cannot read it, or reads other data."""
    with raise_on_all_ranks(comm, DataError):
        found = load(source)
    checksum = 0
    for array in (*found.train, *found.test):
        checksum = zlib.crc32(np.ascontiguousarray(array).data, checksum)
    require_equal(comm, "data", f"{found.counts}, checksum {checksum:08x}", DataError)
    return found
