"""Draw the README's picture from results/speed.json, steps.json and racks.json: python benchmarks/overview.py

It measures nothing. `make bench` runs it after each of these three studies.
"""

from __future__ import annotations

import json
import math
import runpy
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1]))

from benchmarks.speed.picture import show_ratio, text
from benchmarks.speed.report import Entry, of, sizes_of
from benchmarks.speed.rows import OWN
from benchmarks.standard.report import MPIS
from hpcdl.tuning.units import show_bytes

RESULTS = Path(__file__).resolve().with_name("results")
WIDTH, LINE = 880, 22  # pixels; a README shows this width unscaled
LEFT, RIGHT, MEAN, SLOWER, WORST = 230, 530, 556, 616, 672
TICKS = (0.125, 0.25, 0.5, 1, 2, 4, 8)
LOWEST, HIGHEST = 0.1, 10
LEGEND = "Each dot is one case, such as one call at one size. The black bar is the geometric mean of its row."
BLUE, ORANGE = "#2b7bba", "#e8590c"
NAMED = {name: f"{name.replace('_', ' ')} all-reduce" for name in ("ring", "halving", "binary_blocks")}
"""The calls that name an algorithm, in words."""
CALLS = dict.fromkeys(("allreduce", "iallreduce", "planned", "fresh", "torch", "float16", "bfloat16"), "all-reduce")
CALLS |= {"allgather": "all-gather", "alltoall": "all-to-all"}


class Cell(NamedTuple):
    """hpcdl's time over the peer's in one case."""

    ratio: float
    case: str


class Panel(NamedTuple):
    """The rows of one question, and the conditions of their measurement."""

    title: str
    note: str
    rows: dict[str, list[Cell]]


def collectives(entries: Iterable[Entry], label_of: Callable[[Entry], str]) -> dict[str, list[Cell]]:
    """Return the calls by their entries' labels, and in a last row all that name an algorithm."""
    rows: dict[str, list[Cell]] = {}
    named: list[Cell] = []
    for entry in entries:
        for each in entry["results"]:
            if each["row"] not in OWN:
                call = each["row"].removeprefix("rotating_").removeprefix("fresh_")
                words = NAMED.get(call) or CALLS.get(call) or call.replace("_", "-")
                row = named if call in NAMED else rows.setdefault(label_of(entry), [])
                row.append(Cell(each["ratio"], f"{words} of {show_bytes(each['size'])}" if call != "barrier" else call))
    return dict(sorted(rows.items())) | {"if you override the algorithm": named}


def inside(entries: Sequence[Entry]) -> Panel:
    """Return the collectives on one host."""
    labels = {"map": "2 ranks", "ranks": "more ranks than cores"}
    rows = collectives(of(entries, *labels), lambda entry: labels[entry["part"]])
    return Panel("Collectives on one machine, against MPI's own", peers(of(entries, *labels)), rows)


def between(entries: Sequence[Entry]) -> Panel:
    """Return the collectives between hosts."""

    def label_of(entry: Entry) -> str:
        if entry["variant"] != "TCP":
            return f"with {entry['variant'].replace('us', 'µs')} of latency"
        return "one rank on each machine" if max(sizes_of(entry["ranks"])) == 1 else "several ranks on a machine"

    hosts = of(entries, "hosts")
    return Panel("Collectives between emulated machines, against MPI's own", peers(hosts), collectives(hosts, label_of))


def peers(entries: Iterable[Entry]) -> str:
    """Return the names of the MPIs that were measured."""
    return ", ".join(sorted({MPIS[each["mpi"]] for each in entries}))


def steps(entries: dict[str, Any]) -> Panel:
    """Return the training steps whose computation is real."""
    figures = runpy.run_path(str(RESULTS.with_name("steps") / "run.py"))["figures"]
    ways = {
        "hpcdl's wrapper or trainer": ("ddp / gloo", "train / gloo"),
        "the same, with PyTorch tuned": ("ddp / best gloo", "train / best gloo"),
        "an unchanged script over hpcdl": ("backend / gloo",),
    }
    rows: dict[str, list[Cell]] = {label: [] for label in ways}
    for key, entry in entries.items():
        (model, ranks, *_), found = key.split(), figures(entry["seconds"])
        for label, names in ways.items() if ranks == "2x1" else ():
            rows[label] += [Cell(found[name], model) for name in names if name in found]
    title = "A training step between emulated machines, against PyTorch's own"
    return Panel(title, "2 machines at 1 Gbit/s", rows)


def racks(cases: Sequence[Entry]) -> Panel:
    """Return the simulated all-reduces, of an `auto` that does not know the topology."""
    cells = [
        Cell(each["blind_simulated"] / each["open_mpi"], f"{show_bytes(each['nbytes'])}, {each['ranks']:,} machines")
        for each in cases
    ]
    nodes = [each["ranks"] for each in cases]
    title = "All-reduce on a simulated cluster, against Open MPI's algorithms"
    return Panel(title, "simulated, not measured", {f"{min(nodes)} to {max(nodes):,} machines": cells})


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
    lost = sum(cell.ratio > 1 for cell in cells)
    yield f'<g fill="{ORANGE if lost else BLUE}">{text(SLOWER, y + 4, f"{lost} of {len(cells)}")}</g>'
    yield text(WORST, y + 4, f"{show_ratio(worst.ratio)}: {worst.case}", anchor="start")


def picture(shown: Sequence[Panel]) -> str:
    """Return the SVG."""
    lines = [
        text(8, 40, "hpcdl's time / the other's", bold=True, anchor="start"),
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
        lines.append(f'<g fill="#555">{text(WIDTH - 8, y + 15, panel.note, anchor="end")}</g>')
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
