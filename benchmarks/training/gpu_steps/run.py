"""Time training steps on a GPU beside torch's, and write results/gpu-steps.md: make bench NAME=gpu-steps

It needs a GPU with 80 GB for each two ranks, and a CUDA build of torch.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit, table

HERE = Path(__file__).resolve().parent
RESULTS = HERE.parents[1] / "results"


class Comparison(NamedTuple):
    """A row of the page: two contenders of ranks.py, and one whose time is taken off both."""

    label: str
    ours: str
    theirs: str
    base: str | None = None


ONE_RANK = (
    Comparison("the wrapper / no wrapper", "wrapper", "alone"),
    Comparison("the wrapper / torch's over NCCL", "wrapper", "nccl"),
    Comparison("the trainer / a plain loop", "trainer", "plain loop"),
)
TWO_RANKS = (
    Comparison("the wrapper", "wrapper", "gloo", "alone"),
    Comparison("torch's wrapper over the backend `hpcdl`", "hpcdl", "gloo", "alone"),
    Comparison("the wrapper with `SyncBatchNorm`", "wrapper, SyncBatchNorm", "gloo, SyncBatchNorm", "alone"),
    Comparison("`ShardedOptimizer` / `ZeroRedundancyOptimizer`", "wrapper, sharded", "gloo, sharded", "alone"),
    Comparison("the wrapper with `GradScaler`, in float16", "wrapper, GradScaler", "gloo, GradScaler", "alone"),
    Comparison("fp16 compression / `fp16_compress_hook`", "wrapper, fp16", "gloo, fp16", "alone"),
    Comparison("the pause of `save_checkpoint` / `torch.save`", "save_checkpoint", "torch.save"),
    Comparison("the pause of `start_checkpoint` / `torch.save`", "start_checkpoint", "torch.save"),
)


def measure(ranks: int) -> list[Any]:
    """Run ranks.py, and return what it has measured for each network."""
    command = [Path(sys.executable).with_name("mpiexec"), "-n", str(ranks), sys.executable, HERE / "ranks.py"]
    output = subprocess.check_output(command, text=True, timeout=600)
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


def ratios(entries: Sequence[Mapping[str, Any]], comparisons: Sequence[Comparison]) -> str:
    """Return a table with a column for each network."""

    def cell(seconds: Mapping[str, float], comparison: Comparison) -> str:
        if comparison.ours not in seconds or comparison.theirs not in seconds:
            return ""
        base_s = seconds[comparison.base] if comparison.base else 0.0
        ours_s, theirs_s = seconds[comparison.ours] - base_s, seconds[comparison.theirs] - base_s
        return f"{ours_s / theirs_s:.2f} ({1e3 * ours_s:,.2f} / {1e3 * theirs_s:,.2f})"

    rows = [[each.label, *(cell(entry["s"], each) for entry in entries)] for each in comparisons]
    rows.append(["a step without communication, ms", *(f"{1e3 * entry['s']['alone']:.2f}" for entry in entries)])
    return table(["", *(entry["network"] for entry in entries)], rows)


def page(measured: Mapping[str, Any]) -> str:
    """Return the text of gpu-steps.md."""
    entries = measured["entries"]
    template = (HERE / "template.md").read_text(encoding="utf-8")
    return template.format(
        commit=measured["commit"],
        machine=entries[-1]["machine"],
        one=ratios([entry for entry in entries if entry["ranks"] == 1], ONE_RANK),
        two=ratios([entry for entry in entries if entry["ranks"] == 2], TWO_RANKS),
    )


def main() -> None:
    """Measure unless told otherwise, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--page-only", action="store_true", help="write the page from results/gpu-steps.json")
    file = RESULTS / "gpu-steps.json"
    if not parser.parse_args().page_only:
        file.write_text(json.dumps({"commit": commit(), "entries": measure(1) + measure(2)}), encoding="utf-8")
    text = page(json.loads(file.read_text(encoding="utf-8")))
    (RESULTS / "gpu-steps.md").write_text(text, encoding="utf-8")
    print(text)


if __name__ == "__main__":
    main()
