"""What the programs that write benchmark pages share."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean

HERE = Path(__file__).parent
SUMMARY_HEAD = ("hpcdl's time / the other's", "one node", "two nodes")

Summary = Mapping[str, tuple[Sequence[float], Sequence[float]]]
"""For each label, hpcdl's time over the other's in each case on one node, and in each case on two nodes."""


def commit() -> str:
    """Return the commit that is being measured, or "unknown" outside a git checkout."""
    try:
        done = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=HERE, capture_output=True, text=True)
    except OSError:
        return "unknown"
    return done.stdout.strip() or "unknown"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def show_mean(ratios: Sequence[float]) -> str:
    """Format the geometric mean of some ratios, or return "" if there are none."""
    return f"{geometric_mean(ratios):.2f}" if ratios else ""


def summary_table(summary: Summary) -> str:
    """Format the table with which a study's page opens, and from which the README takes its figures."""
    rows = []
    for label, columns in summary.items():
        if counts := [str(len(ratios)) for ratios in columns if ratios]:
            rows.append([label, *map(show_mean, columns), f"geometric mean of {' and of '.join(counts)} cases"])
    return table([*SUMMARY_HEAD, "method"], rows)
