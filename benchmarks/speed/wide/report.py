"""The page wide.md and its summary, from the cells of wide.json."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.reporting import MPIS, Summary, show_mean, summary_table, table

HERE = Path(__file__).resolve().parent
GROUPS = {
    "arrays": "Arrays",
    "objects": "Objects and state",
    "backend": "The backend of torch.distributed",
    "training": "Training",
    "commands": "Whole commands",
}
CALLS = "Each interface on a small and a large input / what a user would take instead"
COMMANDS = "Whole commands / what a user would run instead"

Cell = dict[str, Any]
"""A case on one input under one MPI: mpi, group, name, peer, input, our_s, peer_s, commit and machine.

That of a call also lists its software."""


def load(folder: Path) -> list[Cell]:
    """Return the cells that have been measured into this folder."""
    file = folder / "wide.json"
    return json.loads(file.read_text()) if file.exists() else []


def write(cells: Sequence[Cell], folder: Path) -> None:
    """Write wide.json and wide.md."""
    lines = ",\n".join(map(json.dumps, cells))
    (folder / "wide.json").write_text(f"[\n{lines}\n]\n")
    (folder / "wide.md").write_text(page(cells), encoding="utf-8")


def ratio_of(cell: Cell) -> float:
    """Return hpcdl's time over the peer's."""
    return cell["our_s"] / cell["peer_s"]


def calls_among(cells: Iterable[Cell]) -> list[Cell]:
    """Return the cells that are not whole commands."""
    return [cell for cell in cells if cell["group"] != "commands"]


def summary_ratios(cells: Sequence[Cell]) -> Summary:
    """Return the ratios of the summary's rows. All are of one node."""
    commands = [cell for cell in cells if cell["group"] == "commands"]
    return {CALLS: [[*map(ratio_of, calls_among(cells))], [], []], COMMANDS: [[*map(ratio_of, commands)], [], []]}


def _means(cells: Sequence[Cell]) -> Iterator[list[str]]:
    """Yield a row for each group, and for all calls, under each MPI."""
    parts = {"All calls": calls_among(cells)}
    parts |= {title: [cell for cell in cells if cell["group"] == group] for group, title in GROUPS.items()}
    for title, part in parts.items():
        for mpi, mpi_name in MPIS.items():
            if chosen := [cell for cell in part if cell["mpi"] == mpi]:
                ratios = [*map(ratio_of, chosen)]
                slower = f"{sum(ratio > 1 for ratio in ratios)} of {len(ratios)}"
                worst = max(chosen, key=ratio_of)
                yield [title, mpi_name, show_mean(ratios), slower, f"{ratio_of(worst):.1f}: {name_of(worst)}"]


def name_of(cell: Cell) -> str:
    """Return the case and its input in words."""
    return ", ".join(filter(None, (cell["name"], cell["input"])))


def _show_cell(cell: Cell) -> str:
    seconds = cell["our_s"]
    unit, scale = ("s", 1) if seconds >= 0.1 else ("ms", 1e3) if seconds >= 1e-3 else ("µs", 1e6)
    return f"{ratio_of(cell):.2f} ({scale * seconds:.3g} {unit})"


def _section(title: str, cells: Sequence[Cell]) -> str:
    """Return a group's heading and table."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for cell in cells:
        column = ", ".join(filter(None, (MPIS[cell["mpi"]], cell["input"])))
        rows.setdefault((f"`{cell['name']}`", cell["peer"]), {})[column] = _show_cell(cell)
    columns = [*dict.fromkeys(column for row in rows.values() for column in row)]
    lines = ([*case, *(row.get(column, "") for column in columns)] for case, row in rows.items())
    return f"## {title}\n\n{table(['case', 'peer', *columns], lines)}"


def page(cells: Sequence[Cell]) -> str:
    """Return the text of wide.md."""
    groups = {title: [cell for cell in cells if cell["group"] == group] for group, title in GROUPS.items()}
    template = (HERE / "template.md").read_text(encoding="utf-8")
    software = sorted({name for cell in cells for name in cell.get("software", ())}, key=str.lower)
    return template.format(
        software=", ".join(software) or "not recorded",
        commit=" and ".join(dict.fromkeys(cell["commit"] for cell in cells)),
        machine=" and ".join(dict.fromkeys(cell["machine"] for cell in cells)),
        summary=summary_table(summary_ratios(cells)),
        means=table(["group", "MPI", "mean", "slower in", "worst"], _means(cells)),
        sections="\n\n".join(_section(title, group) for title, group in groups.items() if group),
    )
