"""Write the results of hpcdl bench as they are measured, so that a run that is stopped keeps them."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TextIO

from hpcdl.cli.bench.host_cases import Row
from hpcdl.cli.bench.report import csv_lines, table_lines

TIMES = "of a call on the slowest rank, the mean of a block: median, 10th and 90th percentile of the rounds"
JSON_END = " ]}\n"

type Write = Callable[[Sequence[Row]], None]
type Lines = Callable[[Sequence[Row], bool], Iterable[str]]
"""Formats rows, after the titles of their columns if the second argument is true."""


@contextmanager
def results(name: str | None, form: str, header: Row, as_table: Lines = table_lines) -> Iterator[Write]:
    """Yield a function that adds rows to the file `name`, or to standard output, as "table", "csv" or "json"."""
    with open(name, "w", encoding="utf-8") if name else nullcontext(sys.stdout) as file:
        if form == "json":
            with _json(file, header, can_rewind=bool(name) and file.seekable()) as write:
                yield write
            return
        if form == "table":
            print(*(f"# {topic}: {value}" for topic, value in header.items()), sep="\n", file=file, flush=True)
        has_titles = False

        def write_lines(rows: Sequence[Row]) -> None:
            nonlocal has_titles
            if rows:
                lines = (csv_lines if form == "csv" else as_table)(rows, not has_titles)
                print(*lines, sep="\n", file=file if name else None, flush=True)  # a progress bar replaces sys.stdout
                has_titles = True

        yield write_lines


@contextmanager
def _json(file: TextIO, header: Row, *, can_rewind: bool) -> Iterator[Write]:
    """Write a document with one row on each line.

    A file is complete after every write, as the next one begins where the closing brackets do. In a pipe they come
    last, and `--join` reads it without them.
    """
    length = 0
    separator = " "

    def append(text: str) -> None:
        nonlocal length
        if can_rewind:
            file.seek(length)
        file.write(text + JSON_END * can_rewind)
        file.flush()
        length += len(text)  # json.dumps writes ASCII

    def write(rows: Sequence[Row]) -> None:
        nonlocal separator
        if rows:
            append(f"{separator} " + "\n, ".join(map(json.dumps, rows)) + "\n")
            separator = ","

    append(f'{{"header": {json.dumps(header | {"times": TIMES})},\n "results": [\n')
    try:
        yield write
    finally:
        if not can_rewind:
            append(JSON_END)
