"""Write the README's table of speed and draw its picture, from the same rows: python benchmarks/overview.py

It measures nothing, and reads speed.json, torchrun.json, steps.json and racks.json in results/.
"""

from __future__ import annotations

import json
import math
import re
import runpy
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1]))

from benchmarks.speed.picture import show_ratio, text
from benchmarks.speed.report import Entry, of, sizes_of
from benchmarks.speed.rows import LONG_BYTES, OWN
from benchmarks.standard.report import MPIS
from benchmarks.torchrun.report import ratios
from hpcdl.tuning.units import show_bytes

RESULTS = Path(__file__).resolve().with_name("results")
README = RESULTS.parents[1] / "README.md"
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

ONE_NODE, BETWEEN_NODES = "one node", "between nodes"
"""The columns of the table."""
AUTO = "[collectives](benchmarks/results/speed.md) by `auto` / MPI"
FUNNELED = "the same / MPICH at `funneled`"
SHORT, LONG = (f"named all-reduces {side} {show_bytes(LONG_BYTES)}" for side in ("below", "from"))
LIMITED = "the same from 4 MiB, at 1 Gbit/s"
SCRIPTS = "[unchanged small scripts](benchmarks/results/torchrun.md): DDP, sharded, tensor-parallel, pipelined / gloo"
BACKEND = "[unchanged DDP](benchmarks/results/steps.md): transformer, ResNet-18, distilgpt2 / gloo"
WRAPPER, TUNED = "hpcdl's DDP or trainer / torch's DDP", "the same / torch's, tuned"


class Cell(NamedTuple):
    """hpcdl's time over the peer's in one case."""

    ratio: float
    case: str
    commit: str


class Row(NamedTuple):
    """A row of the picture, with the line and column of the table that show its mean, if any."""

    label: str
    line: str = ""
    column: str = ""


class Panel(NamedTuple):
    """The rows of one question, and the conditions of their measurement."""

    title: str
    note: str
    rows: dict[Row, list[Cell]]


def auto_row(entry: Entry) -> Row:
    """Return the row of an entry's calls that name no algorithm."""
    if entry["part"] == "funneled":
        return Row("2 ranks, MPICH at funneled", FUNNELED, ONE_NODE)
    if entry["part"] != "hosts":
        return Row("2 ranks" if entry["part"] == "map" else "more ranks than cores", AUTO, ONE_NODE)
    if entry["variant"] != "TCP":
        return Row(f"with {entry['variant'].replace('us', 'µs')} of latency", AUTO, BETWEEN_NODES)
    label = "one rank on each node" if max(sizes_of(entry["ranks"])) == 1 else "several ranks on a node"
    return Row(label, AUTO, BETWEEN_NODES)


def collectives(title: str, entries: Sequence[Entry], column: str) -> Panel:
    """Return the calls by `auto`, and then the short and the long all-reduces that name an algorithm."""
    rows: dict[Row, list[Cell]] = {}
    short: list[Cell] = []
    long: list[Cell] = []
    limited: dict[Row, list[Cell]] = {}
    for entry in entries:
        for each in (each for each in entry["results"] if each["row"] not in OWN):
            call = each["row"].removeprefix("rotating_").removeprefix("fresh_")
            words = NAMED.get(call) or CALLS.get(call) or call.replace("_", "-")
            case = call if call == "barrier" else f"{words} of {show_bytes(each['size'])}"
            cell = Cell(each["ratio"], case, entry["commit"])
            if call not in NAMED:
                rows.setdefault(auto_row(entry), []).append(cell)
            elif entry["part"] == "limited":
                label = f"named, {len(sizes_of(entry['ranks']))} nodes at {entry['variant']}"
                limited.setdefault(Row(label, LIMITED, column), []).append(cell)
            elif entry["part"] != "funneled":  # the rows of named all-reduces have one thread level
                (short if each["size"] < LONG_BYTES else long).append(cell)
    named = {Row(label, f"{label} / MPI", column): cells for label, cells in ((SHORT, short), (LONG, long))}
    peers = ", ".join(sorted({MPIS[each["mpi"]] for each in entries}))
    return Panel(title, peers, dict(sorted(rows.items())) | named | dict(sorted(limited.items())))


def scripts(parts: dict[str, Any]) -> Panel:
    """Return the training steps of whole programs under torchrun."""
    columns = {"programs": ONE_NODE, "programs-hosts": BETWEEN_NODES}
    rows: dict[Row, list[Cell]] = {}
    for name, part in sorted(parts.items()):
        if column := columns.get(name.rstrip("-0123456789")):
            rows.setdefault(Row(f"unchanged scripts, {column}", SCRIPTS, column), []).extend(
                Cell(1 / ratios(times, "hpcdl")[1], program.replace("_", " "), part["commit"])
                for program, times in part["found"].items()
            )
    title = "A step of programs with DDP, sharding, tensor or pipeline parallelism, against gloo"
    return Panel(title, "between nodes at 1 Gbit/s", rows)


def steps(entries: dict[str, Any]) -> Panel:
    """Return the training steps whose computation is real."""
    figures = runpy.run_path(str(RESULTS.with_name("steps") / "run.py"))["figures"]
    ways = {
        Row("torch's DDP, unchanged, over hpcdl", BACKEND, BETWEEN_NODES): ("backend / gloo",),
        Row("hpcdl's DDP or trainer", WRAPPER, BETWEEN_NODES): ("ddp / gloo", "train / gloo"),
        Row("the same, with torch tuned", TUNED, BETWEEN_NODES): ("ddp / best gloo", "train / best gloo"),
    }
    rows: dict[Row, list[Cell]] = {each: [] for each in ways}
    for key, entry in entries.items():
        (model, ranks, *_), found = key.split(), figures(entry["seconds"])
        for each, names in ways.items() if ranks == "2x1" else ():
            rows[each] += [Cell(found[name], model, entry["commit"]) for name in names if name in found]
    return Panel("A step of larger models, against torch's DDP over gloo", "2 emulated nodes at 1 Gbit/s", rows)


def racks(cases: Sequence[Entry]) -> Panel:
    """Return the simulated all-reduces, of an `auto` that does not know the topology."""
    cells = [
        Cell(
            each["blind_simulated"] / each["open_mpi"],
            f"{show_bytes(each['nbytes'])}, {each['ranks']:,} nodes",
            each["commit"],
        )
        for each in cases
    ]
    nodes = [each["ranks"] for each in cases]
    title = "All-reduce on a simulated cluster, against Open MPI's algorithms"
    note = f"simulated, not measured, at commit {commits(cells)}"
    return Panel(title, note, {Row(f"{min(nodes)} to {max(nodes):,} nodes"): cells})


def panels() -> list[Panel]:
    """Read the results."""
    speed, programs, trained, simulated = (
        json.loads((RESULTS / f"{name}.json").read_text()) for name in ("speed", "torchrun", "steps", "racks")
    )
    current = [each for each in speed.values() if each["code"] == "current"]
    on_a_node, between_nodes = of(current, "map", "funneled", "ranks"), of(current, "hosts", "limited")
    return [
        collectives("Collectives on one node, against MPI's own", on_a_node, ONE_NODE),
        collectives("Collectives between emulated nodes, against MPI's own", between_nodes, BETWEEN_NODES),
        scripts(programs),
        steps(trained),
        racks(simulated),
    ]


def mean_of(cells: Iterable[Cell]) -> float:
    """Return the geometric mean of the ratios."""
    return geometric_mean(cell.ratio for cell in cells)


def commits(cells: Iterable[Cell]) -> str:
    """List the commits at which the cells were measured."""
    return ", ".join(sorted({cell.commit for cell in cells}))


def table(shown: Sequence[Panel]) -> str:
    """Return the README's table. Where several rows of the picture share a place, it has the range of their means."""
    lines: dict[str, dict[Row, list[Cell]]] = {}
    for panel in shown:
        for each, cells in panel.rows.items():
            if each.line and cells:
                lines.setdefault(each.line, {})[each] = cells
    measured_at = commits(cell for rows in lines.values() for cells in rows.values() for cell in cells)
    written = f"| hpcdl's time / the other's, at {measured_at} | {ONE_NODE} | {BETWEEN_NODES} |\n|---|---|---|\n"
    for line, rows in lines.items():
        ranges = []
        for column in ONE_NODE, BETWEEN_NODES:
            means = sorted(mean_of(cells) for each, cells in rows.items() if each.column == column)
            ranges.append(" to ".join(dict.fromkeys(map(show_ratio, means[:1] + means[-1:]))))
        written += f"| {line} | {' | '.join(ranges)} |\n"
    return written


def with_table(readme: str, shown: Sequence[Panel]) -> str:
    """Return the README's text with its table written anew. Raise ValueError unless it has exactly one table."""
    before, after = re.split(r"(?m)(?:^\|.*\n)+", readme)
    return before + table(shown) + after


def x_of(ratio: float) -> int:
    """Return a ratio's place on the logarithmic axis; one beyond it is drawn at its end."""
    share = math.log(min(max(ratio, LOWEST), HIGHEST) / LOWEST, HIGHEST / LOWEST)
    return round(LEFT + share * (RIGHT - LEFT))


def row(label: str, cells: Sequence[Cell], y: int) -> Iterator[str]:
    """Yield a dot for each cell, a bar at their mean, and the losses in words."""
    mean, worst = mean_of(cells), max(cells)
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
        rows = {each.label: cells for each, cells in panel.rows.items() if cells}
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
    recorded = panels()
    (RESULTS / "overview.svg").write_text(picture(recorded), encoding="utf-8")
    README.write_text(with_table(README.read_text(encoding="utf-8"), recorded), encoding="utf-8")
