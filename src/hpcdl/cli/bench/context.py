"""What the rows of hpcdl bench say about their measurement."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcdl.cli.bench.gpu import Gpu, any_is_emulated
from hpcdl.cli.bench.host_cases import BenchOptions, Row
from hpcdl.cli.bench.report import layout_of
from hpcdl.tuning.table import mpi

if TYPE_CHECKING:
    from mpi4py import MPI


def context_of(comm: MPI.Intracomm, options: BenchOptions, gpu: Gpu | None) -> Row:
    """Return the columns that all rows of these ranks and arrays have in common (a collective call)."""
    from hpcdl.comm.channel import channel

    sizes = channel(comm).shape.sizes
    host_library = "torch" if options.dtype == "bfloat16" else "numpy"
    is_emulated = gpu is not None and any_is_emulated(comm, gpu)
    return {
        "route": None if gpu else "host",
        "ranks": comm.size,
        "nodes": len(sizes),
        "layout": layout_of(sizes),
        "mpi": mpi(),
        "array": gpu.library if gpu else host_library,
        "emulated": is_emulated,
        "type": options.dtype,
        "redop": options.op,
        "form": options.form,
        "place": "in place" if options.in_place else "out of place",
    }
