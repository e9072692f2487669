"""A network as a table: its layers, the elements of their parameters, and the work of a forward pass."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from hpcdl.utils.textfiles import read_text

COLUMNS = ("layer", "parameters", "work")
MAX_COUNT = 1e30
"""The most elements of a parameter, and multiply-adds of a layer."""


class Layer(NamedTuple):
    """One layer; without parameters if it only computes."""

    name: str
    parameters: tuple[int, ...]
    """The elements of each, in the order of registration: of the weight, of the bias."""
    work: float
    """Multiply-adds of a forward pass of one sample; backward there are twice as many."""


class Model(NamedTuple):
    """A network, its layers in the order of the forward pass."""

    name: str
    layers: tuple[Layer, ...]
    source: str
    """What the table was made from."""

    @property
    def parameters(self) -> int:
        """All elements of all parameters."""
        return sum(sum(layer.parameters) for layer in self.layers)

    @property
    def work(self) -> float:
        """All multiply-adds of a forward pass of one sample."""
        return sum(layer.work for layer in self.layers)


def read(file: str | Path) -> Model:
    """Read a model from a CSV file or a JSON list of objects, with the columns layer, parameters and work.

    `parameters` are the elements of each one with + between them, 9408+64, or nothing. Raises ValueError that names the
    place if the content is wrong, and OSError if the file cannot be read.
    """
    text = read_text(file)
    try:
        rows = _json_rows(text) if re.match(r"\s*[\[{]", text) else _csv_rows(text)
        layers = tuple(_layer(place, row) for place, row in rows)
    except (ValueError, csv.Error, RecursionError) as error:
        raise ValueError(f"{file}: {error}") from None
    if len(layers) > 1 and layers[-1].name.lower().rstrip(":") in ("total", "totals"):
        raise ValueError(f"{file}: the last row, {layers[-1].name}, would count all layers twice: remove or rename it")
    model = Model(Path(file).stem, layers, str(file))
    if not model.parameters or not model.work:
        raise ValueError(f"{file}: a model must have parameters and work, got {len(layers)} layers without")
    return model


def _json_rows(text: str) -> Iterator[tuple[str, Any]]:
    try:
        rows = json.loads(text)
    except ValueError as error:
        raise ValueError(f"it is incomplete or invalid JSON: {error}") from None
    if not isinstance(rows, list):
        raise ValueError(f"it must hold a list of rows, got a {type(rows).__name__}")
    return ((f"row {number}", row) for number, row in enumerate(rows, 1))


def _csv_rows(text: str) -> Iterator[tuple[str, Any]]:
    """Yield the rows below the header, which is found by its names, whatever stands above it and divides the cells."""
    for delimiter in ",;\t|":
        reader = csv.reader(io.StringIO(text), delimiter=delimiter, skipinitialspace=True)
        rows = ([cell.strip() for cell in row] for row in reader)
        header = next((names for row in rows if set(COLUMNS) <= set(names := [*map(str.lower, row)])), None)
        if header:
            break
    else:
        raise ValueError(f"it must be CSV or JSON with the columns {', '.join(COLUMNS)}, but no line names them")
    if twice := [name for name in COLUMNS if header.count(name) > 1]:
        raise ValueError(f"the column {twice[0]} appears twice")
    for row in rows:
        if not any(row) or (row[0].startswith("#") and not any(row[1:])) or [*map(str.lower, row)] == header:
            continue
        if any(row[len(header) :]):
            raise ValueError(f"line {reader.line_num} has {len(row)} cells, but the header has {len(header)}")
        yield f"line {reader.line_num}", dict(zip(header, row, strict=False))


def _layer(place: str, row: Any) -> Layer:
    missing = [column for column in COLUMNS if not isinstance(row, dict) or column not in row]
    if missing:
        raise ValueError(f"{place} has no {missing[0]}; a row is as in conv1,9408+64,118013952")
    name, parameters, work = (row[column] for column in COLUMNS)
    parts = parameters if isinstance(parameters, list) else str(parameters if parameters is not None else "").split("+")
    # A spreadsheet or pandas writes 64.0, and 0 for a layer without parameters.
    counts = [text.removesuffix(".0") for part in parts if (text := str(part).strip())]
    if not all(count.isdecimal() and float(count) <= MAX_COUNT for count in counts):
        raise ValueError(
            f"{place}: parameters must be whole numbers up to {MAX_COUNT:g} as in 9408+64, got {parameters!r}"
        )
    try:
        operations = float(work)
    except TypeError, ValueError, OverflowError:
        operations = -1
    if not 0 <= operations <= MAX_COUNT:
        raise ValueError(f"{place}: work must be a number from 0 to {MAX_COUNT:g} without separators, got {work!r}")
    return Layer(str(name), tuple(filter(None, map(int, counts))), operations)
