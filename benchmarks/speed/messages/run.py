"""Time hpcdl's messages beside mpi4py's under both MPIs, and write results/messages.md: make bench NAME=messages"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.launching import FOLDERS, RESULTS, ROOT, machine, variables
from benchmarks.reporting import commit, table
from hpcdl.tuning.units import show_bytes

HERE = Path(__file__).resolve().parent


def measure(mpi: str) -> dict[str, Any]:
    """Run ranks.py in this MPI's environment, and return what it has measured."""
    programs = ROOT / FOLDERS[mpi] / "bin"
    command = [programs / "mpiexec", "-n", "2", programs / "python", HERE / "ranks.py"]
    return json.loads(subprocess.check_output(command, env=os.environ | variables(mpi), timeout=600))


def page(measurements: Sequence[Mapping[str, Any]]) -> str:
    """Return the text of messages.md."""
    cells: dict[tuple[str, str], list[str]] = {}
    for measurement in measurements:
        for row in measurement["rows"]:
            cell = f"{row['hpcdl_s'] / row['mpi4py_s']:.2f} ({1e6 * row['hpcdl_s']:,.1f})"
            cells.setdefault((row["calls"], measurement["mpi"]), []).append(cell)
    sizes = dict.fromkeys(show_bytes(row["nbytes"]) for row in measurements[0]["rows"])
    ratios = table(["calls", "MPI", *sizes], ([*key, *row] for key, row in cells.items()))
    return (HERE / "template.md").read_text(encoding="utf-8").format(commit=commit(), machine=machine(), ratios=ratios)


if __name__ == "__main__":
    text = page([measure("mpich"), measure("openmpi")])
    (RESULTS / "messages.md").write_text(text, encoding="utf-8")
    print(text)
