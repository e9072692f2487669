"""Draw a small table of ratios as bars that start at 1, with a panel for each column."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

BLUE, ORANGE = "#2b7bba", "#e8590c"
LEFT, TOP, PANEL, GAP, LINE = 256, 28, 160, 24, 22  # pixels
TICKS = (0.5, 1, 2)
LIMIT = 2.5
"""The logarithmic axis reaches from 1 / LIMIT to LIMIT; a longer bar is cut there."""


def text(x: float, y: float, content: str, bold: bool = False, anchor: str = "") -> str:
    """Return an SVG text element, centred unless it has another anchor."""
    style = (' font-weight="bold"' if bold else "") + (f' text-anchor="{anchor}"' if anchor else "")
    return f'<text x="{x:g}" y="{y:g}"{style}>{content}</text>'


def svg(width: int, height: int, elements: Iterable[str]) -> str:
    """Return a picture of these elements on white."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" '
        'font-family="Helvetica, Arial, sans-serif" font-size="12" text-anchor="middle" fill="#111">'
    )
    return "\n".join([head, f'<rect width="{width}" height="{height}" fill="white"/>', *elements, "</svg>\n"])


def offset(ratio: float) -> int:
    """Return how many pixels to the right of 1 a ratio lies."""
    return round(PANEL / 2 * min(max(math.log(ratio, LIMIT), -1), 1))


def panel(title: str, ratios: Sequence[float | None], middle: int) -> Iterator[str]:
    """Yield the axis and the bars of one column. None is a case that was not measured."""
    height = len(ratios) * LINE
    yield text(middle, TOP - 10, title, bold=True)
    yield f'<rect x="{middle - PANEL // 2}" y="{TOP}" width="{PANEL}" height="{height}" fill="#f3f5f7"/>'
    for tick in TICKS:
        yield f'<path d="M{middle + offset(tick)} {TOP}v{height}" stroke="{"#777" if tick == 1 else "#ddd"}"/>'
        yield text(middle + offset(tick), TOP + height + 14, f"{tick:g}")
    for row, ratio in enumerate(ratios):
        y = TOP + row * LINE + LINE // 2
        if ratio is None:
            yield f'<g fill="#777" font-size="10">{text(middle + 4, y + 4, "not measured", anchor="start")}</g>'
        else:
            colour = ORANGE if ratio > 1 else BLUE
            yield f'<path d="M{middle} {y}h{offset(ratio)}" stroke="{colour}" stroke-width="14"/>'


def bars(head: Sequence[str], rows: Mapping[str, Sequence[float | None]]) -> str:
    """Return the SVG of a table, given its head and the ratios of each row."""
    bottom = TOP + len(rows) * LINE + 14
    elements = [
        text(LEFT - 10, TOP - 10, head[0], bold=True, anchor="end"),
        *(text(LEFT - 10, TOP + row * LINE + 15, label, anchor="end") for row, label in enumerate(rows)),
        f'<g fill="{BLUE}">{text(LEFT - 60, bottom, "faster", True, "end")}</g>',
        f'<g fill="{ORANGE}">{text(LEFT - 10, bottom, "slower", True, "end")}</g>',
    ]
    for column, (title, ratios) in enumerate(zip(head[1:], zip(*rows.values(), strict=True), strict=True)):
        elements += panel(title, ratios, LEFT + column * (PANEL + GAP) + PANEL // 2)
    return svg(LEFT + len(head[1:]) * (PANEL + GAP) - GAP // 2, bottom + 10, elements)
