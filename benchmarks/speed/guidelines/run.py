"""Whether `auto` keeps the self-consistent performance guidelines, in SimGrid: make bench NAME=guidelines

Writes benchmarks/results/guidelines.md, .json and .svg. Needs smpirun (Debian: libsimgrid-dev), no MPI and no quiet
machine. It takes about two minutes of one core. With --layouts it only prints, and fails if a cell misses.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.bars import svg, text
from benchmarks.reporting import commit, table
from benchmarks.speed.guidelines.replay import COLLECTIVES, ITEMSIZE, SLACK, Layout, Times, ratios, times_on

HERE = Path(__file__).parent
LAYOUTS = """
2x1 3x1 5x1 7x1 9x1 16x1 33x1 64x1 2x2 6x2 12x2 23x2 41x2 64x2 8x3 7x5 4x8 16x8 26x8 3x16 2x64 5x64 25x3-dealt
"""
STEP = 4
DRAWN = ("7x1", "12x2", "16x8")
COLOURS = dict(zip(COLLECTIVES, ("#111111", "#999999", "#2b7bba", "#2f9e44", "#e8590c"), strict=True))
LEFT, TOP, PANEL, GAP = 56, 52, 240, 28  # pixels


def worst(times: Times) -> tuple[float, str, int]:
    """Return the largest ratio, with its collective and block."""
    return max((ratio, name, block) for name, row in ratios(times).items() for block, ratio in row.items())


def row_of(layout: Layout, times: Times) -> list[str]:
    """Return a layout's row of the table."""
    ratio, collective, block = worst(times)
    cell = f"`{collective}` of {block * ITEMSIZE * layout.size / 1024:.0f} KiB" if ratio >= 1.005 else ""
    return [str(layout), str(sum(map(len, times.values()))), f"{ratio:.2f}", cell]


def panel(layout: Layout, times: Times, left: int) -> Iterator[str]:
    """Yield the times over the length, from 2 to 1,024 us and from 4 KiB to 4 MiB, on logarithmic axes."""

    def x(nbytes: float) -> float:
        return round(left + PANEL * math.log2(nbytes / 4096) / 10, 1)

    def y(microseconds: float) -> float:
        return round(TOP + PANEL * (10 - math.log2(microseconds)) / 9, 1)

    yield text(left + PANEL / 2, TOP - 8, f"{layout.node_count} nodes of {layout.node_size}", bold=True)
    for nbytes, label in ((16 << 10, "16 KiB"), (128 << 10, "128 KiB"), (1 << 20, "1 MiB")):
        yield f'<path d="M{x(nbytes)} {TOP}v{PANEL}" stroke="#ddd"/>'
        yield text(x(nbytes), TOP + PANEL + 16, label)
    for microseconds in (10, 100, 1000):
        yield f'<path d="M{left} {y(microseconds)}h{PANEL}" stroke="#ddd"/>'
        if left == LEFT:
            yield text(left - 6, y(microseconds) + 4, f"{microseconds} us", anchor="end")
    for collective, row in times.items():
        points = " ".join(f"{x(block * ITEMSIZE * layout.size)},{y(1e6 * time)}" for block, time in row.items())
        yield f'<polyline points="{points}" fill="none" stroke="{COLOURS[collective]}" stroke-width="1.5"/>'


def picture(times: Mapping[Layout, Times]) -> str:
    """Draw a panel for each of the layouts in DRAWN, under a legend."""
    elements = []
    for index, (collective, colour) in enumerate(COLOURS.items()):
        elements.append(f'<path d="M{LEFT + 150 * index} 14h24" stroke="{colour}" stroke-width="3"/>')
        elements.append(text(LEFT + 150 * index + 30, 18, collective, anchor="start"))
    for index, layout in enumerate(map(Layout.parse, DRAWN)):
        elements += panel(layout, times[layout], LEFT + index * (PANEL + GAP))
    return svg(LEFT + len(DRAWN) * (PANEL + GAP), TOP + PANEL + 28, elements)


def page(times: Mapping[Layout, Times], measured_at: str) -> str:
    """Return the study's page."""
    cells = [ratio for each in times.values() for row in ratios(each).values() for ratio in row.values()]
    rows = [row_of(layout, each) for layout, each in times.items()]
    return (
        (HERE / "template.md")
        .read_text()
        .format(
            commit=measured_at,
            missed=sum(ratio > SLACK for ratio in cells),
            cells=len(cells),
            worst=max(cells),
            table=table(("nodes x ranks", "cells", "worst ratio", "at"), rows),
        )
    )


def main() -> int:
    """Simulate the layouts, and return 1 if a cell misses a guideline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layouts", nargs="+", type=Layout.parse, help="such as 4x8 or 25x3-dealt")
    layouts = parser.parse_args().layouts
    measured_at = commit()
    times = {}
    for layout in layouts or map(Layout.parse, LAYOUTS.split()):
        times[layout] = times_on(layout, STEP)
        print(*row_of(layout, times[layout]), flush=True)
    if not layouts:
        results = HERE.parents[1] / "results"
        lines = ",\n".join(f'"{layout}": {json.dumps(each)}' for layout, each in times.items())
        (results / "guidelines.json").write_text(f"{{\n{lines}\n}}\n")
        (results / "guidelines.md").write_text(page(times, measured_at))
        (results / "guidelines.svg").write_text(picture(times))
    return int(any(worst(each)[0] > SLACK for each in times.values()))


if __name__ == "__main__":
    sys.exit(main())
