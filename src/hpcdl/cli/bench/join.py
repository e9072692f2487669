"""hpcdl bench --join: make one table and one plot of saved results. It starts no MPI."""

from __future__ import annotations

import argparse
import csv
import json
import math
import os
from contextlib import suppress
from typing import Any

from hpcdl.cli.bench.host_cases import Row
from hpcdl.cli.bench.output import JSON_END, results
from hpcdl.cli.bench.report import context_of_header, described, plot
from hpcdl.cli.collective_errors import Refused, complain, unwritable
from hpcdl.cli.plots import MOST_PANELS, cannot_plot
from hpcdl.utils.textfiles import read_text

OPTIONS = ("join", "format", "output", "plot")
"""The options of hpcdl bench that do not describe a measurement."""
TEXTS = ("algorithm", "buffers", "layout", "mpi", "type", "redop", "route", "array", "form", "place")
"""The columns that are never numbers."""


def join(arguments: argparse.Namespace, defaults: argparse.Namespace) -> list[Row]:
    """Write the rows of all files of --join, ordered by ranks, layout and size, draw --plot, and return the rows.

    Raise Refused for an option that differs from its value in `defaults` and has no effect, or for an unusable file.
    """
    for name, default in vars(defaults).items():
        if name not in OPTIONS and getattr(arguments, name) != default:
            flag = "out-of-place" if name == "in_place" else name
            raise Refused(f"--join measures nothing: leave out --{flag}")
    files = {os.path.realpath(file): file for file in arguments.join}
    rows_by_file = {file: read(file) for file in files.values()}
    rows = sorted((row for rows in rows_by_file.values() for row in rows), key=_place_in_table)
    if not rows:
        raise Refused(f"--join: there are no results in {', '.join(rows_by_file)}")
    problem = _cannot_draw(arguments.plot, rows) if arguments.plot else None
    if problem := problem or unwritable(arguments.output, arguments.plot):
        raise Refused(problem)
    for file in (file for file, its_rows in rows_by_file.items() if not its_rows):
        complain(None, f"{file} has no results")
    with results(arguments.output, arguments.format, {"joined": ", ".join(rows_by_file)}) as write:
        write(rows)
    if arguments.plot:
        plot({}, rows, arguments.plot)
    return rows


def _place_in_table(row: Row) -> tuple[float, int, str, int]:
    ranks = row["ranks"] if isinstance(row["ranks"], int) else math.inf  # --routes has a group's title there
    return ranks, row["nodes"] or 0, row["layout"], row["size"]


def _cannot_draw(file: str, rows: list[Row]) -> str | None:
    """Return why these rows cannot be plotted to the file, or None."""
    if not all(row.get("time_us") for row in rows):
        return "--plot draws times of all-reduces: leave out the results of --overlap"
    if (layouts := len({row["layout"] for row in rows})) > MOST_PANELS:
        return f"--plot draws at most {MOST_PANELS} layouts, got {layouts}"
    return cannot_plot(file)


def read(file: str) -> list[Row]:
    """Return the rows of a JSON or CSV file of any release. Of one that is cut off, the whole lines count."""
    try:
        text = read_text(file)
        header, rows = _from_json(text) if text.lstrip().startswith("{") else ({}, _from_csv(text))
        # The CSV files of release 0.10.0 and before do not say where they were measured.
        context = {"layout": file} | (context_of_header(header) if header else {})
        return [_checked(described(row, _context_of_row(row, context))) for row in rows]
    except OSError as error:
        raise Refused(f"{file}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, csv.Error) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else error
        raise Refused(f"{file} is no result of hpcdl bench --format json or csv ({reason})") from error


def _context_of_row(row: Row, context: Row) -> Row:
    """Return the file's context, except that a row of --routes is of a group of ranks, not of the header's layout."""
    return context | {"layout": row["ranks"], "nodes": None} if isinstance(row.get("ranks"), str) else context


def _from_json(text: str) -> tuple[Row, list[Row]]:
    try:
        document = json.loads(text)
    except json.JSONDecodeError:
        whole_lines = text[: text.rfind("\n") + 1]
        document = json.loads(whole_lines + JSON_END)
    return document["header"], document["results"]


def _from_csv(text: str) -> list[Row]:
    if not text.strip():
        return []
    reader = csv.DictReader(text.splitlines())
    if not {"size", "algorithm"} <= {*(reader.fieldnames or ())}:
        raise ValueError("its first line does not name the columns size and algorithm")
    records = [*reader]
    if records and None in records[-1].values():  # a line that is cut off
        records.pop()
    return [{name: _value(name, cell) for name, cell in record.items()} for record in records]


def _value(name: str, cell: str) -> Any:
    """Return a cell of CSV with the type that it has in JSON."""
    if not cell or name in TEXTS:
        return cell or None
    for parse in (int, float):
        with suppress(ValueError):
            return parse(cell)
    return {"True": True, "False": False}.get(cell, cell)


def _checked(row: Row) -> Row:
    """Return the row, or raise ValueError or KeyError if a column that the table or the plot needs is unusable."""
    kinds: dict[str, Any] = {"size": int, "wrong": int, "algorithm": str, "buffers": str, "layout": str}
    kinds["nodes"] = int | None
    if row.get("time_us") is not None:
        kinds |= dict.fromkeys(("time_us", "p10_us", "p90_us", "busbw_gb_s"), int | float)
    for name, kind in kinds.items():
        if not isinstance(row[name], kind):
            raise ValueError(f"a row has {row[name]!r} as its {name}")
    return row
