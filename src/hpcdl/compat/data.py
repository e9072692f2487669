"""The image sets that `hpcdl.data` offered in release 8368694; `hpcdl.tasks.images` reads them."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdl import data
from hpcdl.comm.errors import alike, together
from hpcdl.data import DataError

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.tasks.images import Part

IN_IMAGES = ("CLASSES", "FASHION", "Part", "hold_out", "read_csv", "read_folder")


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
    from hpcdl.tasks import images  # which imports hpcdl.data

    # Past the cache: the caller may change the arrays, and the files may have changed.
    return ImageSet(*images.load.__wrapped__(source))


def load_together(source: str | None, comm: MPI.Comm) -> ImageSet:
    """Read the same data on every rank. All raise DataError if one rank cannot read it, or reads other data."""
    with together(comm, DataError):
        images = load(source)
    checksum = 0
    for array in (*images.train, *images.test):
        checksum = zlib.crc32(np.ascontiguousarray(array).data, checksum)
    alike(comm, "data", f"{images.counts}, checksum {checksum:08x}", DataError)
    return images


def _from_images(name: str) -> Any:
    if name not in IN_IMAGES:
        raise AttributeError(f"module {data.__name__!r} has no attribute {name!r}")
    from hpcdl.tasks import images

    return getattr(images, name)


vars(data).update(ImageSet=ImageSet, load=load, load_together=load_together, __getattr__=_from_images)
