"""Helpers for the commands' SVG plots. matplotlib is only imported when a plot is drawn."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any

from hpcdl.tuning.units import show_bytes


def cannot_plot() -> str | None:
    """Return an error message if matplotlib, which --plot needs, is not installed, or else None."""
    return None if find_spec("matplotlib") else "--plot needs matplotlib: pip install 'hpcdl[plot]'"


@contextmanager
def panels(file: str, count: int, sizes: Sequence[int], title: str = "") -> Iterator[Sequence[Any]]:
    """Yield `count` log-log axes with `sizes` in bytes as x ticks, and on exit save them as an SVG with one legend.

    The file has no date and no random IDs, so equal data give an identical file.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context({"svg.hashsalt": "hpcdl", "svg.fonttype": "none"}):
        figure = Figure(figsize=(4.5 * count + 2, 4.5), layout="constrained")
        axes = list(figure.subplots(1, count, squeeze=False)[0])
        ticks = sizes[:: 1 + len(sizes) // 10]
        for panel in axes:
            panel.set(xscale="log", yscale="log", xlabel="size")
            panel.set_xticks(ticks, [show_bytes(size) for size in ticks], rotation=30, ha="right")
            panel.minorticks_off()  # they would be most of the file
            panel.grid(alpha=0.3)
        yield axes
        lines = {line.get_label(): line for panel in axes for line in panel.get_lines()}
        legend = figure.legend(lines.values(), ["-"] * len(lines), loc="outside right upper", fontsize=8)
        # Set the labels as literal text: matplotlib would parse $...$ as a formula, and drop names that start with _.
        for text, name in zip(legend.get_texts(), lines, strict=True):
            text.set(text=name, parse_math=False)
        figure.suptitle(title, fontsize=10)
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
