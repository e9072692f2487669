"""Format the results of hpcdl bench as a table, CSV, JSON or a plot."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence

from hpcdl.cli.bench.host_cases import Row
from hpcdl.cli.plots import panels

TIMES = "of a call on the slowest rank, the mean of a block: median, 10th and 90th percentile of the rounds"


def lines(rows: Sequence[Row], form: str, titles: bool) -> Iterator[str]:
    """Yield one line per result row, as CSV if `form` is "csv" and otherwise in aligned columns.

    With `titles`, the column names come first. The times of individual rounds are left out; only JSON has them.
    """
    names = [name for name in rows[0] if name != "rounds_us"]
    widths = [22 if name == "algorithm" else max(9, len(name)) for name in names]
    body = [[row[name] for name in names] for row in rows]
    for cells in [names, *body] if titles else body:
        if form == "csv":
            csv.writer(line := io.StringIO()).writerow(cells)
            yield line.getvalue().removesuffix("\r\n")
        else:
            yield " ".join(map(str.rjust, map(format_cell, cells), widths))


def format_cell(value: object) -> str:
    """Format a table cell. Larger floats get fewer decimals, and None becomes "-"."""
    if isinstance(value, float):
        return f"{value:.{2 if value < 100 else 1 if value < 10_000 else 0}f}"
    return "-" if value is None else str(value)


def label(row: Row) -> str:
    """Return a row's name for plots and messages, such as "ring" or "ring@shared".

    The kind of buffer is added unless it is an ordinary host array ("private"). Rows of --routes also get their GPU
    transport and their group of ranks.
    """
    name: str = row["algorithm"] if row["buffers"] == "private" else f"{row['algorithm']}@{row['buffers']}"
    return f"{name} ({row['route']}, {row['ranks']})" if "route" in row else name


def as_json(header: Row, rows: Sequence[Row]) -> str:
    """Return the header and all rows as a JSON document, with one row per line and the time of every round."""
    common = {"type": header["type"], "redop": header["redop"], "place": header.get("place", "in place")}
    results = ",\n  ".join(json.dumps(row | common) for row in rows)
    return f'{{"header": {json.dumps(header | {"times": TIMES})},\n "results": [\n  {results}\n ]}}'


def plot(header: Row, rows: Sequence[Row], file: str) -> None:
    """Draw time and bus bandwidth against the size as SVG, one line for each algorithm."""
    sizes = list(dict.fromkeys(row["size"] for row in rows))
    heading = f"{header['type']} {header['redop']}, {header['ranks']} ranks, {header['mpi']}"
    with panels(file, 2, sizes, f"{heading}\n{header['gpu']}" if "gpu" in header else heading) as axes:
        for panel, field, title in zip(axes, ("time_us", "busbw_gb_s"), ("time (us)", "busbw (GB/s)"), strict=True):
            panel.set(ylabel=title, yscale="log" if any(row[field] for row in rows) else "linear")  # one rank: no bus
            for name in dict.fromkeys(label(row) for row in rows):
                series = [row for row in rows if label(row) == name]
                style = {"native": "--", "floor": ":"}.get(name.partition("@")[0], "-")
                panel.plot(
                    [row["size"] for row in series], [row[field] for row in series], style, marker=".", label=name
                )
