"""Measure what the trainer's checkpoints cost in bytes and in time, and write benchmarks/results/checkpoints.md."""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
import tempfile
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from benchmarks.reporting import commit, table  # noqa: E402
from hpcdl.testing import run_ranks  # noqa: E402

MIB = 1 << 20


def main() -> int:
    """Measure, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="saves of each kind, in turns")
    parser.add_argument("--steps", type=int, default=8, help="after each save")
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where the page is written")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        done = run_ranks(2, HERE / "ranks.py", scratch, str(options.rounds), str(options.steps), timeout_s=3600)
        if done.returncode:
            raise SystemExit(done.stdout + done.stderr)
        found = json.loads(Path(scratch, "figures.json").read_text())
    times = {kind: [median(column) for column in zip(*rows, strict=True)] for kind, rows in found["times"].items()}
    rows = [[kind, f"{pause:.2f}", f"{total:.1f}"] for kind, (pause, total) in times.items()]
    page = (HERE / "template.md").read_text()
    page = page.format(
        **vars(options),
        **{name: count / MIB for name, count in found["bytes"].items()},
        bytes_ratio=found["bytes"]["further"] / found["bytes"]["trained"],
        table=table(["save", "training waits, s", f"the save and {options.steps} steps, s"], rows),
        pause_ratio=times["background"][0] / times["blocking"][0],
        first_pause=found["times"]["background"][0][0],
        commit=commit(),
        machine=f"{os.cpu_count()} cores of {platform.machine()}",
    )
    (options.folder / "checkpoints.md").write_text(page, encoding="utf-8")
    print(page)
    return 0


if __name__ == "__main__":
    sys.exit(main())
