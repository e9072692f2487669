"""How a measuring program hands its results to the driver."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from mpi4py import MPI

import hpcdl
from hpcdl.cli.bench import surroundings


def save(comm: MPI.Intracomm, rows: list[dict[str, Any]], file: str | None) -> None:
    """Write the rows as JSON on rank 0, with the software and where the ranks imported hpcdl from."""
    if file:
        found = {"header": surroundings(comm), "results": rows, "sources": comm.gather(hpcdl.__file__)}
        if comm.rank == 0:
            Path(file).write_text(json.dumps(found))
