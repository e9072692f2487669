"""What the programs that write benchmark pages share."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean
from textwrap import fill
from typing import Any

import hpcdl

HERE = Path(__file__).parent
MPIS = {"mpich": "MPICH", "openmpi": "Open MPI", "impi": "Intel MPI"}
SUMMARY_HEAD = ("hpcdl's time / the other's", "one node of 2 ranks", "two nodes of 1 rank", "two nodes of 2 ranks")

Summary = Mapping[str, Sequence[Sequence[float]]]
"""For each label and each layout of `SUMMARY_HEAD`, hpcdl's time over the other's in each case."""


def commit() -> str:
    """Return the commit that is being measured and its release, as in "fd47f65 (hpcdl 0.9.0)"."""
    try:
        done = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=HERE, capture_output=True, text=True)
        name = done.stdout.strip()
    except OSError:
        name = ""
    return f"{name or 'unknown'} (hpcdl {hpcdl.__version__})"


def congestion(entries: Iterable[Mapping[str, Any]]) -> str:
    """Name the TCP congestion control under which these entries were measured between hosts."""
    return " and ".join(sorted({entry.get("congestion", "unknown").upper() for entry in entries}))


def wrapped(text: str) -> str:
    """Return a paragraph in lines of 120 characters."""
    return fill(text, 120, break_on_hyphens=False, break_long_words=False)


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
            rows.append([label, *map(show_mean, columns), ", ".join(counts)])
    return table([*SUMMARY_HEAD, "cases in each mean"], rows)
