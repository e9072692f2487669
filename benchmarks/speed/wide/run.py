"""Time every interface and the whole commands beside their peers, and write results/wide.md: make bench NAME=wide

A run of some groups, or under one MPI, replaces only those cells.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.launching import FOLDERS, RESULTS, ROOT, machine, variables
from benchmarks.reporting import commit
from benchmarks.speed.wide import commands, report
from benchmarks.speed.wide.report import GROUPS, HERE, Cell

MPIS = ("mpich", "openmpi")
LIMIT_S = 1200


def environment_of(mpi: str) -> dict[str, str]:
    """Return the variables under which this MPI's programs are found and start."""
    path = os.pathsep.join([str(ROOT / FOLDERS[mpi] / "bin"), os.environ["PATH"]])
    environment = os.environ | variables(mpi) | {"PATH": path, "GLOO_SOCKET_IFNAME": "lo"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or every command's time would be that of compiling its imports
    return environment


def measure_calls(mpi: str, groups: Sequence[str], seconds: float) -> list[Cell]:
    """Run ranks.py, and return its cells."""
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "cells.json")
        options = ["--groups", *groups, "--seconds", str(seconds), "--output", output]
        words = ["mpiexec", "-n", "2", "python", HERE / "ranks.py", *options]
        subprocess.run(words, env=environment_of(mpi), timeout=LIMIT_S, check=True)
        return json.loads(output.read_text())


def store(mpi: str, measured: Sequence[Cell], folder: Path) -> None:
    """Replace the stored cells of these groups under this MPI, and write the page."""
    groups = {cell["group"] for cell in measured}
    kept = [cell for cell in report.load(folder) if cell["mpi"] != mpi or cell["group"] not in groups]
    conditions = {"mpi": mpi, "commit": commit(), "machine": machine()}
    cells = [*kept, *(cell | conditions for cell in measured)]
    report.write(sorted(cells, key=lambda cell: cell["mpi"]), folder)


def main() -> None:
    """Measure the calls under each MPI, and then the commands."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=[*GROUPS])
    parser.add_argument("--mpi", nargs="+", choices=MPIS, default=MPIS)
    parser.add_argument("--seconds", type=float, default=0.4, help="for each cell of a call")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each command")
    parser.add_argument("--folder", type=Path, default=RESULTS, help="where wide.md and wide.json go")
    options = parser.parse_args()
    if call_groups := [group for group in options.groups if group != "commands"]:
        for mpi in options.mpi:
            store(mpi, measure_calls(mpi, call_groups, options.seconds), options.folder)
    if "commands" in options.groups:
        for mpi in options.mpi:
            store(mpi, [*commands.cells(commands.CASES, options.rounds, environment_of(mpi))], options.folder)


if __name__ == "__main__":
    main()
