"""Draw the speed map as a heat map: a band for each layout of ranks, with a panel for each MPI."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from benchmarks.bars import text
from hpcdl.tuning.units import show_bytes

LEFT, TOP, WIDTH, HEIGHT, GAP = 156, 72, 37, 22, 12  # pixels; three panels fit a README unscaled
Cells = Sequence[Mapping[str, Any]]
Band = tuple[str, Sequence[tuple[str, Cells]]]
"""A title, and each MPI's name with its cells."""


def show_ratio(ratio: float) -> str:
    """Format a ratio in at most four characters."""
    return f"{ratio:.{2 if ratio < 9.995 else 0}f}"


def colour(ratio: float) -> str:
    """Return blue up to 1 and orange above, deepest at a factor of 4. Even a narrow loss is clearly orange."""
    pale, deep = ((255, 205, 150), (240, 105, 60)) if ratio > 1 else ((232, 241, 250), (105, 170, 220))
    depth = min(1, abs(math.log(max(ratio, 0.25), 4)))
    return "#" + "".join(f"{round(a + depth * (b - a)):02x}" for a, b in zip(pale, deep, strict=True))


def panel(title: str, cells: Cells, rows: Sequence[str], sizes: Sequence[int], left: int) -> Iterator[str]:
    """Yield the SVG elements of one MPI."""
    middle = left + len(sizes) * WIDTH / 2
    yield text(middle, 17, title, bold=True)
    yield text(middle, 33, f"geometric mean {geometric_mean(cell['ratio'] for cell in cells):.2f}")
    for column, size in enumerate(sizes):
        for y, word in zip((TOP - 19, TOP - 6), show_bytes(size).split(), strict=True):
            yield text(left + (column + 0.5) * WIDTH, y, word)
    for cell in cells:
        x, y = left + sizes.index(cell["size"]) * WIDTH, TOP + rows.index(cell["row"]) * HEIGHT
        yield f'<rect x="{x}" y="{y}" width="{WIDTH - 1}" height="{HEIGHT - 1}" fill="{colour(cell["ratio"])}"/>'
        yield text(x + WIDTH // 2, y + 15, show_ratio(cell["ratio"]), bold=cell["ratio"] > 1)


def draw(bands: Sequence[Band], labels: Mapping[str, str], where: str, file: Path) -> None:
    """Write the SVG of the cells whose rows have labels."""
    lines, width, top = [], 640, 0
    for title, maps in bands:
        shown = [(name, [cell for cell in cells if cell["row"] in labels]) for name, cells in maps]
        rows = [row for row in labels if any(cell["row"] == row for _, cells in shown for cell in cells)]
        sizes = sorted({cell["size"] for _, cells in shown for cell in cells})
        step = max(len(sizes), 4) * WIDTH + GAP
        lines.append(f'<g transform="translate(0 {top})">')
        lines += [text(6, 17 + 16 * at, part, True, "start") for at, part in enumerate(title.split(", ")) if part]
        lines += [text(LEFT - 6, TOP + at * HEIGHT + 15, labels[row], anchor="end") for at, row in enumerate(rows)]
        for number, (name, cells) in enumerate(shown):
            lines += panel(name, cells, rows, sizes, LEFT + number * step)
        lines.append("</g>")
        width, top = max(width, LEFT + len(maps) * step), top + TOP + len(rows) * HEIGHT + 10
    height = top + 18
    legend = f"hpcdl's time / MPI's time {where}. Blue: hpcdl is faster. Orange and bold: hpcdl is slower."
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" '
        'font-family="Helvetica, Arial, sans-serif" font-size="12" text-anchor="middle" fill="#111">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        text(width / 2, height - 9, legend),
    ]
    file.write_text("\n".join([*head, *lines, "</svg>\n"]))
