"""Write the README's table of speed, its picture, and the page overview.md: python benchmarks/overview.py

It measures nothing, and reads speed.json, torchrun.json, steps.json, wide.json and racks.json in results/.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1]))

from benchmarks.bars import BLUE, ORANGE, bars, svg, text
from benchmarks.reporting import MPIS, SUMMARY_HEAD, congestion, show_mean, table
from benchmarks.speed.collectives import report as speed
from benchmarks.speed.collectives.picture import show_ratio
from benchmarks.speed.collectives.report import Entry, of, sizes_of
from benchmarks.speed.collectives.rows import LONG_BYTES
from benchmarks.speed.wide import report as wide
from benchmarks.training.steps import run as steps
from benchmarks.training.torchrun import report as torchrun
from hpcdl.tuning.units import show_bytes

RESULTS = Path(__file__).resolve().with_name("results")
README = RESULTS.parents[1] / "README.md"
WIDTH, LINE = 880, 22  # pixels; a page shows this width unscaled
LEFT, RIGHT, MEAN, SLOWER, WORST = 244, 530, 556, 616, 672
TICKS = (0.125, 0.25, 0.5, 1, 2, 4, 8)
LOWEST, HIGHEST = 0.1, 10
LEGEND = (
    "Each dot is one case, such as one call at one size. The black bar is the geometric mean of its row. "
    "Named: ring, halving and binary blocks."
)
NAMED = {name: name.replace("_", " ") for name in speed.NAMED_ALGORITHMS}
"""The calls that name an algorithm, in words."""
CALLS = dict.fromkeys(("allreduce", "iallreduce", "planned", "fresh", "torch", "float16", "bfloat16"), "all-reduce")
CALLS |= {"allgather": "all-gather", "alltoall": "all-to-all"}

TABLE_ROWS = {
    speed.AUTO: "default collectives / MPI",
    speed.SHORT: "ring, halving, blocks: short / MPI",
    speed.LONG: "ring, halving, blocks: long / MPI",
    torchrun.SCRIPTS: "small unchanged scripts / gloo",
    steps.BACKEND: "larger models, unchanged DDP / gloo",
    wide.CALLS: "each interface / its usual peer",
}
"""The rows of the studies' summaries that the README's table repeats, with their labels in its picture."""
PAGE = """\
# Speed at a glance

Where does hpcdl win, and where does it lose? The picture shows every case behind
[the README's table](../../README.md#speed), and results with more ranks than cores, added latency and a simulated
cluster. `python benchmarks/overview.py` wrote this page.

![Each measured case as a dot, with the mean and the worst case of each row](overview.svg)

The pages [against MPI](speed.md), [under torchrun](torchrun.md), [training steps between hosts](steps.md) and
[simulated racks](racks.md) give the releases, commands, hardware and methods, and their summaries have further means.

- **Default** is [`auto`](../../docs/collectives/algorithms.md#how-auto-chooses).
  On one node it sums host arrays in shared memory, unless a
  tuning table says otherwise. Ring, halving and binary blocks always send messages.
- **`funneled`** is a thread level of MPI. mpi4py's default level turns off MPICH's shared-memory collectives, so
  [hpcdl's lead over MPICH](speed.md#summary) is smaller at `funneled`.
- **With larger models and one rank on a node**, gloo already fills the link. hpcdl's own DDP or trainer
  [gains by choosing its buckets](steps.md#summary), and ties with torch's DDP if that one's bucket size is tuned.
- **Emulated nodes** are network namespaces of one machine. Their TCP has Linux's usual congestion control,
  CUBIC.{other_tcp}
"""


class Cell(NamedTuple):
    """hpcdl's time over the peer's in one case."""

    ratio: float
    case: str


class Panel(NamedTuple):
    """The rows of one question by their labels, and the conditions of their measurement."""

    title: str
    note: str
    rows: dict[str, list[Cell]]


def load(study: str) -> Any:
    """Return a study's stored results."""
    return json.loads((RESULTS / f"{study}.json").read_text())


def table_rows() -> Iterator[tuple[str, str, Sequence[Sequence[float]]]]:
    """Yield the label and the page of each row of the README's table, and its ratios in each layout."""
    summaries = {
        "speed": speed.summary_ratios([*load("speed").values()]),
        "torchrun": torchrun.summary_ratios(load("torchrun")),
        "steps": steps.summary_ratios(load("steps")),
        "wide": wide.summary_ratios(wide.load(RESULTS)),
    }
    for study, summary in summaries.items():
        for label, columns in summary.items():
            if label in TABLE_ROWS and any(columns):
                yield label, f"{study}.md", columns


def with_figures(readme: str) -> str:
    """Return the README with its table of speed rewritten. Raise ValueError unless it has one such table."""
    before, after = re.split(rf"(?m)^\| {re.escape(SUMMARY_HEAD[0])}.*\n(?:\|.*\n)*", readme)
    rows = [[f"[{label}](benchmarks/results/{page})", *map(show_mean, ratios)] for label, page, ratios in table_rows()]
    return f"{before}{table(SUMMARY_HEAD, rows)}\n{after}"


def summary_picture() -> str:
    """Return the SVG of the README's table."""
    means = {
        TABLE_ROWS[label]: [geometric_mean(ratios) if ratios else None for ratios in columns]
        for label, _, columns in table_rows()
    }
    return bars(SUMMARY_HEAD, means)


def page() -> str:
    """Return overview.md, which names the rows that were not measured under CUBIC."""
    entries = of([*load("speed").values()], "hosts", "limited", "long")
    if not (others := [entry for entry in entries if congestion([entry]) != "CUBIC"]):
        return PAGE.format(other_tcp="")
    rows = ", ".join(sorted({f'"{condition(entry)}"' for entry in others}))
    return PAGE.format(other_tcp=f" But these rows of collectives have cases under {congestion(others)}: {rows}.")


def condition(entry: Entry) -> str:
    """Return in words how an entry differs from two ranks with a core each and plain TCP."""
    if entry["part"] == "funneled":
        return "MPICH at funneled"
    if entry["part"] in ("limited", "long"):
        nodes = "2 x 2 ranks" if entry["ranks"] == "2x2" else f"{len(sizes_of(entry['ranks']))} nodes"
        return f"{nodes} at {entry['variant']}"
    if entry["variant"] not in ("", "TCP"):
        return "added latency"
    if entry["ranks"] in ("2", "2x1"):
        return "2 ranks"
    if entry["ranks"] == "2x2":
        return "2 x 2 ranks"
    return "more nodes than cores" if entry["ranks"].endswith("x1") else "more ranks than cores"


def collectives(title: str, entries: Sequence[Entry]) -> Panel:
    """Return the calls by `auto`, and then the short and the long all-reduces that name an algorithm."""
    kinds = {speed.AUTO: "default", speed.SHORT: "named, short", speed.LONG: "named, long"}
    rows: dict[str, list[Cell]] = {}
    for label, kind in kinds.items():
        for entry in sorted(entries, key=condition):
            for result in entry["results"]:
                if speed.summary_label(result) == label:
                    rows.setdefault(f"{kind}: {condition(entry)}", []).append(cell_of(result))
    peers = ", ".join(sorted({MPIS[each["mpi"]] for each in entries}))
    return Panel(title, f"{peers}; long is from {show_bytes(LONG_BYTES)}", rows)


def cell_of(result: Entry) -> Cell:
    """Return one timing of a collective, with its call and size in words."""
    call = speed.call_of(result)
    words = NAMED.get(call) or CALLS.get(call) or call.replace("_", "-")
    return Cell(result["ratio"], call if call == "barrier" else f"{words}, {show_bytes(result['size'])}")


def scripts(parts: dict[str, Any]) -> Panel:
    """Return the training steps of whole programs under torchrun."""
    rows = {
        f"unchanged scripts, {layout}": [
            Cell(torchrun.ratios(times, "hpcdl")[1], program.replace("_", " "))
            for part in torchrun.parts_of(parts, kind)
            for program, times in part["found"].items()
        ]
        for kind, layout in zip(torchrun.PROGRAM_KINDS, ("one node", "two nodes", "2 x 2 ranks"), strict=True)
    }
    title = "A step of programs with DDP, sharding, tensor or pipeline parallelism, against gloo"
    return Panel(title, "between nodes at 1 Gbit/s", rows)


def larger_models(entries: dict[str, Any]) -> Panel:
    """Return the training steps on two nodes."""
    labels = {
        steps.BACKEND: "unchanged DDP",
        steps.WRAPPER: "hpcdl's DDP or trainer",
        steps.TUNED: "the same, torch tuned",
    }
    rows = {
        short_label + suffix: [Cell(ratio, model) for model, ratio in steps.summary_cases(entries, label, layout)]
        for layout, suffix in (("2x1", ""), ("2x2", ", 2 x 2 ranks"))
        for label, short_label in labels.items()
    }
    return Panel(
        "A step of larger models, against torch's DDP over gloo",
        "2 emulated nodes at 1 Gbit/s; on 2 x 2 ranks, padded by sleeping",
        rows,
    )


def interfaces(cells: Sequence[wide.Cell]) -> Panel:
    """Return the calls of the study of every interface."""
    dots = [Cell(wide.ratio_of(cell), wide.name_of(cell)) for cell in wide.calls_among(cells)]
    title = "Every interface on one node, against what a user would take instead"
    return Panel(title, "mpi4py, gloo and torch", {"all calls: 2 ranks": dots})


def racks(cases: Sequence[Entry]) -> Panel:
    """Return the simulated all-reduces, of an `auto` that does not know the topology."""
    cells = [
        Cell(each["blind_simulated"] / each["open_mpi"], f"{show_bytes(each['nbytes'])}, {each['ranks']:,} nodes")
        for each in cases
    ]
    nodes = [each["ranks"] for each in cases]
    title = "All-reduce on a simulated cluster, against Open MPI's algorithms"
    note = f"simulated, not measured, at commit {', '.join(sorted({each['commit'] for each in cases}))}"
    return Panel(title, note, {f"{min(nodes)} to {max(nodes):,} nodes": cells})


def panels() -> list[Panel]:
    """Read the results."""
    current = [each for each in load("speed").values() if each["code"] == "current"]
    all_panels = [
        collectives("Collectives on one node, against MPI's own", of(current, "map", "funneled", "ranks")),
        collectives("Collectives between emulated nodes, against MPI's own", of(current, "hosts", "limited", "long")),
        scripts(load("torchrun")),
        larger_models(load("steps")),
        interfaces(wide.load(RESULTS)),
        racks(load("racks")),
    ]
    return [panel for panel in all_panels if any(panel.rows.values())]


def mean_of(cells: Iterable[Cell]) -> float:
    """Return the geometric mean of the ratios."""
    return geometric_mean(cell.ratio for cell in cells)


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
    return svg(WIDTH, y, lines)


if __name__ == "__main__":
    (RESULTS / "overview.svg").write_text(picture(panels()), encoding="utf-8")
    (RESULTS / "overview.md").write_text(page(), encoding="utf-8")
    (RESULTS / "summary.svg").write_text(summary_picture(), encoding="utf-8")
    README.write_text(with_figures(README.read_text(encoding="utf-8")), encoding="utf-8")
