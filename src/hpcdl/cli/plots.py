"""Helpers for the commands' plots. matplotlib is only imported when a plot is drawn."""

from __future__ import annotations

import mimetypes
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hpcdl.tuning.units import show_bytes

FORMATS = ("svg", "svgz", "png", "pdf", "eps", "ps", "jpg", "jpeg", "tif", "tiff", "webp")
"""The suffixes that choose a plot's format. A name without the suffix of any image format gets SVG."""
SVG_METADATA = {"Date": None, "Creator": None}
METADATA: dict[str, dict[str, None]] = {"svg": SVG_METADATA, "svgz": SVG_METADATA, "pdf": {"CreationDate": None}}

MOST_PANELS = 64
MARKERS = "os^DvP<X>*h"
DASHES = ("-", "--", "-.", ":", (0, (7, 2, 1, 2, 1, 2)))


def line_style(index: int) -> dict[str, Any]:
    """Return matplotlib's keywords for the line of this number. The first 55 differ in print without colour."""
    return {
        "color": f"C{index % 10}",
        "linestyle": DASHES[index % len(DASHES)],
        "linewidth": 1.2,
        "marker": MARKERS[index % len(MARKERS)],
        "markersize": 5,
        "markerfacecolor": "none",  # so that equal curves do not hide each other
    }


def _suffix(file: str) -> str:
    return Path(file).suffix.removeprefix(".").lower()


def cannot_plot(file: str | None) -> str | None:
    """Return an error message if the file names an unsupported image format or matplotlib is missing, or else None."""
    if not file:
        return None
    media_type = mimetypes.guess_type(f"plot.{_suffix(file)}")[0] or ""
    if media_type.startswith("image/") and _suffix(file) not in FORMATS:
        return f"--plot {file}: the suffix must be one of {', '.join(FORMATS)}"
    return None if find_spec("matplotlib") else "--plot needs matplotlib: pip install 'hpcdl[plot]'"


@contextmanager
def panels(file: str, count: int, sizes: Sequence[int], title: str = "", rows: int = 1) -> Iterator[Sequence[Any]]:
    """Yield `rows` rows of `count` log-log axes with `sizes` in bytes as x ticks, and on exit save them with a legend.

    If there are several rows, each shares its axes. The file's suffix decides its format. SVG, PNG and PDF get no date
    and no random IDs, so equal data give an identical file.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context({"svg.hashsalt": "hpcdl", "svg.fonttype": "none"}):
        figure = Figure(figsize=(4.5 * count + 2, 3.5 * rows + 1), layout="constrained")
        shared: dict[str, Any] = {"sharex": "row", "sharey": "row"} if rows > 1 else {}
        axes = list(figure.subplots(rows, count, squeeze=False, **shared).flat)
        ticks = sizes[:: 1 + len(sizes) // 10]
        for panel in axes:
            panel.set(xscale="log", yscale="log", xlabel="size")
        for panel in axes:  # a new scale would reset the ticks of the axes that share it
            panel.set_xticks(ticks, [show_bytes(size) for size in ticks], rotation=30, ha="right")
            panel.minorticks_off()  # they would be most of the file
            panel.grid(alpha=0.3)
        yield axes
        lines = {line.get_label(): line for panel in axes for line in panel.get_lines()}
        legend = figure.legend(
            lines.values(), ["-"] * len(lines), loc="outside right center", fontsize=8, handlelength=4
        )
        # Set the labels as literal text: matplotlib would parse $...$ as a formula, and drop names that start with _.
        for text, name in zip(legend.get_texts(), lines, strict=True):
            text.set(text=name, parse_math=False)
        figure.suptitle(title, fontsize=10, parse_math=False)
        image_format = _suffix(file) if _suffix(file) in FORMATS else "svg"
        figure.savefig(file, format=image_format, metadata=METADATA.get(image_format))
