"""Time hpcdl's collectives against MPI's own: mpiexec -n 2 python benchmarks/speed/collectives/map.py

A cell shows hpcdl's time over the baseline's, then hpcdl's microseconds. "fresh" is a new array object at each call.
MPI has no 16-bit sums, so float32 of as many bytes stands in. A row named a/b compares two calls of hpcdl.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import torch
from mpi4py import MPI

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.cases import available, comm, contenders
from benchmarks.speed.collectives.output import save
from benchmarks.speed.collectives.rows import GROUPS, MAP, ROWS, SIZES
from benchmarks.speed.collectives.timing import race
from hpcdl.cli.arguments import parse_bytes
from hpcdl.tuning.units import show_bytes  # where the release that is compared has it too


def saved_bytes() -> int:
    """Return what the lossless code has saved so far, on all ranks. The release that is compared has no such code."""
    traffic = getattr(sys.modules.get("hpcdl.diagnostics.record"), "traffic", None)
    return int(comm.allreduce(getattr(traffic, "saved_bytes", 0)))


def measure(row: str, nbytes: int, budget_s: float) -> dict[str, Any]:
    """Return one cell. Raise WrongResultError on all ranks if a result is wrong on any."""
    saved_before = saved_bytes()
    with ExitStack() as stack:
        found = race(
            comm, *contenders(row, nbytes, stack), budget_s, f"{row}, {show_bytes(nbytes)}", nbytes <= 16 << 10
        )
    return {"row": row, "size": nbytes, **found, "coded": saved_bytes() > saved_before}


def rows(text: str) -> list[str]:
    """Parse names of rows and of groups of rows."""
    names = [row for name in text.split(",") for row in GROUPS.get(name, [name])]
    if unknown := [name for name in names if name not in ROWS]:
        raise argparse.ArgumentTypeError(f"unknown row {unknown[0]!r}; choose from {', '.join(ROWS)}")
    return list(dict.fromkeys(names))


def sizes(text: str) -> list[int]:
    """Parse sizes such as 16,4MiB."""
    return [parse_bytes(size) for size in text.split(",")]


def say(line: str) -> None:
    """Print on rank 0."""
    if comm.rank == 0:
        print(line, flush=True)


def main(argv: Sequence[str] | None = None) -> None:
    """Measure and print the table, row by row."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option("--rows", type=rows, default="all", help=f"groups ({', '.join(GROUPS)}) or {', '.join(ROWS)}")
    option("--sizes", type=sizes, default=SIZES, help="such as 16,256KiB,4MiB")
    option("--seconds", type=float, default=0.12, help="time budget of a cell (%(default)s)")
    option("--output", metavar="FILE", help="also write JSON")
    options = parser.parse_args(argv)
    torch.set_num_threads(1)

    cells = []
    say(f"{'ratio (our us)':21}" + "".join(f"{show_bytes(size):>17}" for size in options.sizes))
    for row in options.rows:
        chosen = options.sizes[:1] if row == "barrier" else options.sizes
        line = [measure(row, size, options.seconds) for size in chosen if available(row)]
        say(f"{row:21}" + ("".join(f"{cell['ratio']:7.2f} ({cell['us']:7.1f})" for cell in line) or "   not available"))
        cells += line
    if ratios := [cell["ratio"] for cell in cells if cell["row"] in MAP]:
        say(
            f"{MPI.get_vendor()[0]}, {comm.size} ranks: slower in {sum(ratio > 1 for ratio in ratios)} of "
            f"{len(ratios)} cells of the map, geometric mean {geometric_mean(ratios):.2f}, worst {max(ratios):.2f}"
        )
    save(comm, cells, options.output)


if __name__ == "__main__":
    main()
