"""Time collectives of GPU arrays beside their peers, and write results/gpu.md: make bench NAME=gpu

It needs a GPU, with CuPy and torch; make run-gpu installs them. NCCL is turned off, so that CUDA IPC carries all calls.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit, table
from hpcdl.tuning.units import show_bytes

HERE = Path(__file__).resolve().parent
RESULTS = HERE.parents[1] / "results"

type Launch = Mapping[str, Any]


def measure(launcher: str, ranks: int, *arguments: str) -> Launch:
    """Run ranks.py under a launcher, and return what it has measured."""
    command = [*shlex.split(launcher), "-n", str(ranks), sys.executable, str(HERE / "ranks.py"), *arguments]
    output = subprocess.check_output(
        command, env=os.environ | {"HPCDL_NCCL": "0", "HPCDL_CUDA_IPC": "1"}, text=True, timeout=600
    )
    return json.loads(next(line for line in output.splitlines() if line.startswith("{")))


def ratios(launches: Sequence[Launch], name: str) -> str:
    """Return a table of hpcdl's times under the first launcher, each over that of the fastest peer under any."""
    ours: dict[tuple[int, str], dict[int, float]] = {}
    fastest: dict[tuple[int, str, int], tuple[float, str]] = {}
    for launch in launches:
        for row in (row for row in launch["rows"] if row["table"] == name):
            case = launch["ranks"], row["call"]
            ours.setdefault(case, {}).setdefault(row["nbytes"], row["s"])
            best = min((seconds, peer) for peer, seconds in row["peers"].items())
            fastest[*case, row["nbytes"]] = min(best, fastest.get((*case, row["nbytes"]), best))

    def cell(case: tuple[int, str], nbytes: int) -> str:
        if nbytes not in ours[case]:
            return ""
        peer_s, peer = fastest[*case, nbytes]
        return f"{ours[case][nbytes] / peer_s:.2f} ({1e6 * ours[case][nbytes]:,.0f}; {peer[0].upper()})"

    sizes = sorted({nbytes for times in ours.values() for nbytes in times})
    rows = (
        [str(case[0]), case[1], *(cell(case, nbytes) for nbytes in sizes)] for case in sorted(ours, key=lambda c: c[0])
    )
    return table(["ranks", "call", *map(show_bytes, sizes)], rows)


def page(measured: Mapping[str, Any]) -> str:
    """Return the text of gpu.md."""
    launches = measured["launches"]
    first = launches[0]
    return (
        (HERE / "template.md")
        .read_text(encoding="utf-8")
        .format(
            commit=measured["commit"],
            machine=f"{max(launch['gpus'] for launch in launches)} {first['gpu']} with {first['software']}",
            mpi=first["mpi"],
            mpis=" and ".join(dict.fromkeys(launch["mpi"] for launch in launches)),
            sums=ratios(launches, "sums"),
            others=ratios(launches, "others"),
        )
    )


def main() -> None:
    """Measure unless told otherwise, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--launcher", action="append", help="repeat it for a CUDA-aware MPI; default: pip's mpiexec")
    parser.add_argument("--page-only", action="store_true", help="write the page from results/gpu.json")
    arguments = parser.parse_args()
    file = RESULTS / "gpu.json"
    if not arguments.page_only:
        launchers = arguments.launcher or [shlex.quote(str(Path(sys.executable).with_name("mpiexec")))]
        launches = [measure(launcher, ranks) for launcher in launchers for ranks in arguments.ranks]
        file.write_text(json.dumps({"commit": commit(), "launches": launches}), encoding="utf-8")
    text = page(json.loads(file.read_text(encoding="utf-8")))
    (RESULTS / "gpu.md").write_text(text, encoding="utf-8")
    print(text)


if __name__ == "__main__":
    main()
