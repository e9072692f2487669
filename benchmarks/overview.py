"""Draw the README's picture from results/speed.json, steps.json and racks.json: python benchmarks/overview.py

It measures nothing. `make bench` runs it after each of these three studies.
"""

from __future__ import annotations

import json
import math
import runpy
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1]))

from benchmarks.speed.picture import show_ratio, text
from benchmarks.speed.report import Entry, is_in_map, layout, of
from benchmarks.speed.rows import EXTRA, LONG_BYTES, MAP
from benchmarks.standard.report import MPIS
from hpcdl.tuning.units import show_bytes

RESULTS = Path(__file__).resolve().with_name("results")
WIDTH, LINE = 880, 19  # pixels; a README shows this width unscaled
LEFT, RIGHT, MEAN, SLOWER, WORST = 236, 566, 590, 650, 696
TICKS = (0.125, 0.25, 0.5, 1, 2, 4, 8)
LOWEST, HIGHEST = 0.1, 10
LEGEND = "A dot is one case, a bar the geometric mean. A row that names no MPI has the cases of all that were measured."
BLUE, ORANGE = "#2b7bba", "#e8590c"


class Cell(NamedTuple):
    """hpcdl's time over the peer's in one case."""

    ratio: float
    case: str


class Panel(NamedTuple):
    """The rows of one question, and where their data comes from."""

    title: str
    source: str
    rows: dict[str, list[Cell]]


def measured(name: str, entries: Iterable[Entry]) -> str:
    """Return the file and the commits that its entries name."""
    return f"{name}, measured at commit {', '.join(sorted({each['commit'] for each in entries}))}"


def calls(cells: Iterable[Entry]) -> list[Cell]:
    """Return cells of the speed map."""
    return [
        Cell(cell["ratio"], f"{cell['row'].removeprefix('rotating_')}, {show_bytes(cell['size'])}") for cell in cells
    ]


def inside(entries: Sequence[Entry]) -> Panel:
    """Return the collectives on one host."""
    maps, more = of(entries, "map"), of(entries, "ranks")
    rows = {
        f"2 ranks, against {MPIS[each['mpi']]}": calls(cell for cell in each["results"] if cell["row"] in MAP)
        for each in maps
    }
    rows["2 ranks, other calls"] = calls(cell for each in maps for cell in each["results"] if cell["row"] in EXTRA)
    rows["more ranks than cores"] = calls(cell for each in more for cell in each["results"])
    return Panel("Inside a node: collectives against MPI's", measured("speed.json", [*maps, *more]), rows)


def between(entries: Sequence[Entry]) -> Panel:
    """Return the collectives between hosts, under all MPIs."""
    rows: dict[str, list[Cell]] = {}
    named: list[Cell] = []
    for each in of(entries, "hosts"):
        rows.setdefault(layout(each["ranks"], each["variant"]), []).extend(calls(filter(is_in_map, each["results"])))
        named += calls(cell for cell in each["results"] if not is_in_map(cell))
    rows[f"ring, binary blocks below {show_bytes(LONG_BYTES)}"] = named
    return Panel(
        "Between emulated nodes: collectives against MPI's", measured("speed.json", of(entries, "hosts")), rows
    )


def steps(entries: dict[str, Any]) -> Panel:
    """Return the training steps."""
    figures = runpy.run_path(str(RESULTS.with_name("steps") / "run.py"))["figures"]
    found = [(" ".join(key.split()[:2]), figures(each["seconds"])) for key, each in entries.items()]
    ways = {
        "DDP and trainer, gloo's defaults": ("ddp / gloo", "train / gloo"),
        "the same, gloo's best bucket size": ("ddp / best gloo", "train / best gloo"),
        "torch's DDP over hpcdl's backend": ("backend / gloo",),
    }
    rows = {
        label: [Cell(each[name], case) for case, each in found for name in names if name in each]
        for label, names in ways.items()
    }
    title = "A training step between emulated nodes, against torch's DDP over gloo"
    return Panel(title, measured("steps.json", entries.values()), rows)


def racks(cases: Sequence[Entry]) -> Panel:
    """Return the simulated all-reduces, of an `auto` that does not know the topology."""
    rows: dict[str, list[Cell]] = {}
    for each in cases:
        case = f"{each['ranks']:,} nodes, {show_bytes(each['nbytes'])}"
        rows.setdefault(each["topology"], []).append(Cell(each["blind_simulated"] / each["open_mpi"], case))
    nodes = [each["ranks"] for each in cases]
    title = f"Simulated on {min(nodes)} to {max(nodes):,} nodes: all-reduce against SimGrid's Open MPI"
    return Panel(title, measured("racks.json", cases), rows)


def panels() -> list[Panel]:
    """Read the results."""
    speed, trained, simulated = (
        json.loads((RESULTS / f"{name}.json").read_text()) for name in ("speed", "steps", "racks")
    )
    current = [each for each in speed.values() if each["code"] == "current"]
    return [inside(current), between(current), steps(trained), racks(simulated)]


def x_of(ratio: float) -> int:
    """Return a ratio's place on the logarithmic axis; one beyond it is drawn at its end."""
    share = math.log(min(max(ratio, LOWEST), HIGHEST) / LOWEST, HIGHEST / LOWEST)
    return round(LEFT + share * (RIGHT - LEFT))


def row(label: str, cells: Sequence[Cell], y: int) -> Iterator[str]:
    """Yield a dot for each cell, a bar at their mean, and the losses in words."""
    mean, worst = geometric_mean(cell.ratio for cell in cells), max(cells)
    yield text(LEFT - 8, y + 4, label, anchor="end")
    yield f'<path d="M{x_of(mean)} {y - 8}v16" stroke="#111" stroke-width="2.5"/>'
    for colour, is_slower in (BLUE, False), (ORANGE, True):
        dots = [
            (x_of(each.ratio), y + at % 5 * 2 - 4) for at, each in enumerate(cells) if (each.ratio > 1) == is_slower
        ]
        path = "".join(f"M{x} {height}h0" for x, height in dots)
        yield f'<path d="{path}" stroke="{colour}" stroke-width="4" stroke-linecap="round" opacity="0.75"/>'
    yield text(MEAN, y + 4, show_ratio(mean), bold=True)
    yield text(SLOWER, y + 4, f"{sum(cell.ratio > 1 for cell in cells)} of {len(cells)}")
    yield text(WORST, y + 4, f"{show_ratio(worst.ratio)}: {worst.case}", anchor="start")


def picture(shown: Sequence[Panel]) -> str:
    """Return the SVG."""
    lines = [
        text(8, 40, "hpcdl's time / the peer's", bold=True, anchor="start"),
        f'<g fill="{BLUE}">{text(x_of(1) - 8, 22, "hpcdl is faster", True, "end")}</g>',
        f'<g fill="{ORANGE}">{text(x_of(1) + 8, 22, "hpcdl is slower", True, "start")}</g>',
        *(text(x_of(tick), 40, f"{tick:g}") for tick in TICKS),
        *(text(MEAN, 40, "mean"), text(SLOWER, 40, "slower in"), text(WORST, 40, "worst case", anchor="start")),
    ]
    y = 48
    for panel in shown:
        rows = {label: cells for label, cells in panel.rows.items() if cells}
        lines.append(f'<rect y="{y}" width="{WIDTH}" height="22" fill="#eef1f4"/>')
        lines.append(text(8, y + 15, panel.title, bold=True, anchor="start"))
        lines.append(f'<g fill="#555">{text(WIDTH - 8, y + 15, panel.source, anchor="end")}</g>')
        y, height = y + 22, len(rows) * LINE + 8
        lines += [f'<path d="M{x_of(at)} {y}v{height}" stroke="{"#777" if at == 1 else "#ddd"}"/>' for at in TICKS]
        for number, (label, cells) in enumerate(rows.items()):
            lines += row(label, cells, y + 13 + number * LINE)
        y += height
    lines.append(text(WIDTH / 2, y + 14, LEGEND))
    y += 24
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}" '
        'font-family="Helvetica, Arial, sans-serif" font-size="12" text-anchor="middle" fill="#111">'
    )
    return "\n".join([head, f'<rect width="{WIDTH}" height="{y}" fill="white"/>', *lines, "</svg>\n"])


if __name__ == "__main__":
    (RESULTS / "overview.svg").write_text(picture(panels()), encoding="utf-8")
