"""Describe the results of hpcdl bench, and format them as a table, CSV or a plot."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator, Sequence
from itertools import product
from statistics import median
from typing import TYPE_CHECKING, Any

from hpcdl.cli.bench.gpu import Gpu, any_is_emulated
from hpcdl.cli.bench.host_cases import BenchOptions, Row
from hpcdl.cli.plots import line_style, panels
from hpcdl.tuning.table import mpi

if TYPE_CHECKING:
    from mpi4py import MPI

CONTEXT = ("route", "ranks", "nodes", "layout", "mpi", "array", "emulated", "type", "redop", "form", "place")
"""The columns that say what a row has measured. Those that it does not have among its own come last."""
WIDTHS = {"algorithm": 22, "mpi": 14, "route": 15, "place": 12}
SERIES = ("buffers", "array", "route", "type", "redop", "form", "place", "mpi")
"""The columns that tell two lines of one algorithm apart in a plot."""


def layout_of(sizes: Sequence[int]) -> str:
    """Format the ranks on each node as --nodes takes them: 2x4 is two nodes of four, and 3+1 are unequal nodes."""
    return f"{len(sizes)}x{sizes[0]}" if len(set(sizes)) == 1 else "+".join(map(str, sizes))


def described(row: Row, context: Row) -> Row:
    """Return the row with all columns of CONTEXT. What it lacks comes from `context`, or is None."""
    return row | {name: row.get(name, context.get(name)) for name in CONTEXT}


def context_of(comm: MPI.Intracomm, options: BenchOptions, gpu: Gpu | None) -> Row:
    """Return the columns that all rows of these ranks and arrays have in common (a collective call)."""
    from hpcdl.comm.channel import channel

    sizes = channel(comm).shape.sizes
    host_library = "torch" if options.dtype == "bfloat16" else "numpy"
    is_emulated = gpu is not None and any_is_emulated(comm, gpu)
    return {
        "route": None if gpu else "host",
        "ranks": comm.size,
        "nodes": len(sizes),
        "layout": layout_of(sizes),
        "mpi": mpi(),
        "array": gpu.library if gpu else host_library,
        "emulated": is_emulated,
        "type": options.dtype,
        "redop": options.op,
        "form": options.form,
        "place": "in place" if options.in_place else "out of place",
    }


def context_of_header(header: Row) -> Row:
    """Return what a run's header says of all its rows. Up to release 0.10.0, the rows did not say it themselves."""
    sizes = [*header.get("ranks_per_host", {}).values()]
    layout = {"nodes": len(sizes), "layout": layout_of(sizes)} if sizes else {}
    on_host = {} if "gpu" in header else {"route": "host", "array": "numpy"}
    return {"place": "in place", "emulated": "EMULATED" in header.get("gpu", "")} | header | layout | on_host


def _cells(rows: Sequence[Row], titles: bool) -> tuple[list[str], list[list[Any]]]:
    """Return the columns' names, and each line's cells. The times of the rounds are left out; only JSON has them."""
    names = [*dict.fromkeys(name for row in rows for name in row if name != "rounds_us")]
    body = [[row.get(name) for name in names] for row in rows]
    return names, [names, *body] if titles else body


def csv_lines(rows: Sequence[Row], titles: bool) -> Iterator[str]:
    """Yield a line of CSV for each row. With `titles`, the column names come first."""
    for cells in _cells(rows, titles)[1]:
        csv.writer(line := io.StringIO()).writerow(cells)
        yield line.getvalue().removesuffix("\r\n")


def table_lines(rows: Sequence[Row], titles: bool) -> Iterator[str]:
    """Yield a line of aligned columns for each row. With `titles`, the column names come first."""
    names, lines = _cells(rows, titles)
    widths = [WIDTHS.get(name, max(9, len(name))) for name in names]
    for cells in lines:
        words = (format_cell(cell).replace(" ", "_") for cell in cells)  # readers split a line at its spaces
        yield " ".join(map(str.rjust, words, widths))


def format_cell(value: object) -> str:
    """Format a table cell. Larger floats get fewer decimals, and None becomes "-"."""
    if isinstance(value, float):
        return f"{value:.{2 if value < 100 else 1 if value < 10_000 else 0}f}"
    return "-" if value is None else str(value)


def label(row: Row) -> str:
    """Return a row's name for messages, such as "ring" or "ring@shared".

    The kind of buffer is added unless it is an ordinary host array ("private"). Rows of --routes, whose `ranks` is the
    title of a group, also get that and their GPU transport.
    """
    name: str = row["algorithm"] if row["buffers"] == "private" else f"{row['algorithm']}@{row['buffers']}"
    return f"{name} ({row['route']}, {row['ranks']})" if isinstance(row.get("ranks"), str) else name


def plot(header: Row, rows: Sequence[Row], file: str) -> None:
    """Draw time and bus bandwidth against the size, in a column of two panels for each layout.

    A line goes through the medians of one algorithm, and its bars reach from the 10th to the 90th percentile.
    """
    context = context_of_header(header)
    rows = [described(row, context) for row in rows]
    layouts = [*dict.fromkeys(row["layout"] for row in rows)]
    values = {name: {row[name] for row in rows} for name in SERIES}
    varying = [name for name in SERIES if len(values[name]) > 1]
    names = [_series_name(row, varying) for row in rows]
    styles = {name: line_style(index) for index, name in enumerate(dict.fromkeys(names))}
    common = [str(rows[0][name]) for name in SERIES if name not in varying and rows[0][name] not in (None, "private")]
    heading = [", ".join(dict.fromkeys(common)) + "; medians, with bars from the 10th to the 90th percentile"]
    if any(row["emulated"] for row in rows):
        heading.append("EMULATED: these times say nothing about a real GPU")
    sizes = sorted({row["size"] for row in rows})
    ticks = [size for size, larger in zip(sizes, [*sizes[1:], 0], strict=True) if not size < larger < 1.1 * size]
    grid = (len(layouts), 2) if layouts[1:] else (2, 1)
    with panels(file, grid[0], ticks, "\n".join(heading), rows=grid[1]) as axes:
        quantities = ("time_us", "time (us)"), ("busbw_gb_s", "bus bandwidth (GB/s)")
        for panel, ((field, title), layout) in zip(axes, product(quantities, layouts), strict=True):
            series: dict[str, list[Row]] = {}
            for row, name in zip(rows, names, strict=True):
                if row["layout"] == layout and row[field]:  # one rank has no bus
                    series.setdefault(name, []).append(row)
            panel.set(ylabel=title)
            panel.set_title(_layout_title(layout), fontsize=10, parse_math=False)
            for name, its_rows in series.items():
                _draw_series(panel, its_rows, field, name, styles[name])


def _series_name(row: Row, varying: Sequence[str]) -> str:
    """Return the name of a row's line: its algorithm, and its values in the columns in which the lines differ."""
    name = row["algorithm"] + "@shared" * (row["buffers"] == "shared")
    details = [str(row[column]) for column in varying if column != "buffers" and row[column] is not None]
    details += ["emulated"] * bool(row["emulated"])
    details += ["WRONG"] * bool(row.get("wrong"))
    return f"{name} ({', '.join(details)})" if details else str(name)


def _layout_title(layout: str | None) -> str:
    """Return a panel's title, such as "8 ranks: 2 nodes of 4"."""
    nodes, _, each = (layout or "").partition("x")
    if nodes.isdecimal() and each.isdecimal():
        ranks = int(nodes) * int(each)
        return f"{ranks} rank{'s' * (ranks > 1)}: {nodes} node{'s' * (nodes != '1')} of {each}"
    sizes = (layout or "").split("+")
    return f"{sum(map(int, sizes))} ranks: nodes of {layout}" if all(map(str.isdecimal, sizes)) else layout or ""


def _draw_series(panel: Any, rows: Sequence[Row], field: str, name: str, style: dict[str, Any]) -> None:
    """Draw one line with its spread. Of several runs at a size, it takes the median, and bars that cover them all."""
    sizes = sorted({row["size"] for row in rows})
    runs_by_size = [[row for row in rows if row["size"] == size] for size in sizes]
    spreads = [[end for row in runs for end in _spread(row, field)] for runs in runs_by_size]
    panel.plot(sizes, [median(row[field] for row in runs) for runs in runs_by_size], label=name, **style)
    lows = [*map(min, spreads)]
    highs = [*map(max, spreads)]
    panel.vlines(sizes, lows, highs, color=style["color"], linewidth=0.8)
    panel.scatter(sizes * 2, lows + highs, s=25, marker="_", color=style["color"], linewidth=0.8)  # where bars overlap


def _spread(row: Row, field: str) -> list[float]:
    """Return the row's time or bandwidth at the 10th and the 90th percentile of its times."""
    times = [row.get(percentile) or row["time_us"] for percentile in ("p10_us", "p90_us")]
    return times if field == "time_us" else [row[field] * row["time_us"] / time for time in times]
