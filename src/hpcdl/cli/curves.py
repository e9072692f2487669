"""hpcdl curves: plot the losses and metrics of one or more training runs as text."""

from __future__ import annotations

import argparse
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from string import ascii_lowercase
from typing import Any, NamedTuple

from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.cli.launch import terminal
from hpcdl.utils.textfiles import read_text

PLOTTED_KINDS = ("train", "eval", "epoch")
FIRST_PLOTS = ("loss", "test_loss", "accuracy")
RUN_STATISTICS = {
    *("step", "epoch", "lr", "batch", "loss_scale", "skipped", "communication"),
    *("samples_per_s", "images_per_s", "characters_per_s", "samples", "ranks", "messages"),
    *("ratio", "compressing", "reduction_s", "plain_s", "plain_reduction_s"),
}
"""The numbers of a record that describe the run and not the model. All others are plotted."""
COMPRESSION_STATISTICS = {"error", "residual"}
"""The same in a run that compresses gradients, and so logs "plain_s". Elsewhere these names are a task's metrics."""
WIDTH, HEIGHT = 72, 12
OVERLAP_MARK = "*"
"""Marks a cell that holds points of several runs."""
START = '{"kind": "start"'
"""How the log record of a start or resumption begins."""
LARGEST = 1e300
"""Larger values would overflow when scaled, and are skipped like infinite ones."""


class Point(NamedTuple):
    """A logged value of a metric."""

    step: int
    epoch: int
    value: float


type Curve = list[Point]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of hpcdl curves to the parser."""
    parser.description = (
        "Plot the losses and the task's metrics of training runs by step, from the logs of "
        "`hpcdl train --log-dir DIR`. Each run is drawn with a different letter."
    )
    parser.add_argument("runs", nargs="+", metavar="LOG", help="a log.jsonl or its folder; give several to compare")


def run(arguments: argparse.Namespace) -> int:
    """Print one plot per metric, with a letter for each run, and then the legend. Return the exit status."""
    if len(arguments.runs) > len(ascii_lowercase):
        raise Refused(f"at most {len(ascii_lowercase)} runs can be compared, got {len(arguments.runs)}")
    runs = {letter: read_curves(Path(folder)) for letter, folder in zip(ascii_lowercase, arguments.runs, strict=False)}
    size = terminal()
    logged = [name for run in runs.values() for name in run]
    for name in dict.fromkeys([*FIRST_PLOTS, *logged]):
        curves = {letter: run.get(name, []) for letter, run in runs.items()}
        if any(curves.values()):
            print(*text_plot(name, curves, min(size.columns if size else WIDTH, 2 * WIDTH)), sep="\n", end="\n\n")
    print(*(f"{letter}  {folder}" for letter, folder in zip(runs, arguments.runs, strict=True)), sep="\n", flush=True)
    return 0


def read_curves(path: Path) -> dict[str, Curve]:
    """Return the finite values of each plotted metric, from a training log or its folder.

    If the run was resumed from an earlier step, what was logged after that step is discarded. Raise Refused if nothing
    is left.
    """
    records: list[dict[str, Any]] = []
    for record in read_entries(path):
        if record["kind"] == "start":
            records = [earlier for earlier in records if earlier["step"] <= record["step"]]
        else:
            records.append(record)
    if not records:
        raise Refused(f"{path}: no step has been logged yet")
    points: defaultdict[str, dict[str, Curve]] = defaultdict(lambda: {kind: [] for kind in PLOTTED_KINDS})
    for record in records:
        for name, value in _finite_metrics(record).items():
            points[name][record["kind"]].append(Point(record["step"], record["epoch"], value))
    # An epoch's training loss is a mean over its logged steps, and would lie off their curve: the finer one is taken.
    return {name: max(kinds["train"], kinds["eval"] + kinds["epoch"], key=len) for name, kinds in points.items()}


def _finite_metrics(record: Mapping[str, Any]) -> dict[str, float]:
    """Return the losses and the task's metrics in a record, as far as they are finite."""
    is_compressed = "plain_s" in record or "plain_reduction_s" in record  # the latter in the first release's logs
    statistics = RUN_STATISTICS | COMPRESSION_STATISTICS if is_compressed else RUN_STATISTICS
    numbers = {name: value for name, value in record.items() if type(value) in (float, int)}
    return {name: value for name, value in numbers.items() if name not in statistics and abs(value) < LARGEST}


def read_entries(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the "start" records and the plotted ones of a training log, given its file or its folder.

    Unreadable lines are skipped with a note. Raise Refused if the file cannot be read or was not written by hpcdl
    train.
    """
    file = min(path.glob("log.jsonl*"), default=path / "log.jsonl") if path.is_dir() else path
    try:
        lines = read_text(file, allow_zeros=True).split("\n")
    except OSError as error:
        hint = "hpcdl train --log-dir writes one"
        raise Refused(f"{path} has no log that can be read: {error.strerror}; {hint}") from None
    except ValueError as error:
        raise Refused(str(error)) from None
    parsed = {number: parse_line(line) for number, line in enumerate(lines, 1) if line.strip()}
    records = {number: each for number, each in parsed.items() if isinstance(each, dict) and "kind" in each}
    if parsed and not records:
        raise Refused(f'{file} is not a log of hpcdl train, whose lines are JSON objects with a "kind"')
    # A killed run leaves a truncated line, at the end of the file or before the next start. That needs no note.
    skipped = [n for n in [*parsed][:-1] if n not in records and records.get(n + 1, {}).get("kind") != "start"]
    if skipped:
        complain(None, f"note: {len(skipped)} lines of {file} cannot be read and are skipped, first line {skipped[0]}")
    for number, values in records.items():
        if values["kind"] in ("start", *PLOTTED_KINDS):
            minima = {"step": 0} if values["kind"] == "start" else {"step": 0, "epoch": 1}
            for name, minimum in minima.items():
                if type(values.get(name)) is not int or values[name] < minimum:
                    problem = f'"{name}" must be an integer of at least {minimum}, got {values.get(name)!r}'
                    raise Refused(f"{file} is not a log of hpcdl train: in line {number} {problem}")
            yield values


def parse_line(line: str) -> Any:
    """Parse a log line as JSON, or return None if it is invalid.

    A resumed run may have appended its start record to a truncated line. That record is then returned.
    """
    for text in (line.lstrip("\N{BYTE ORDER MARK}"), line[max(0, line.rfind(START)) :]):
        try:
            return json.loads(text)
        except ValueError, RecursionError:
            continue
    return None


def text_plot(name: str, curves: Mapping[str, Curve], width: int) -> list[str]:
    """Return a scatter plot as lines of text: the title `name`, the points, and the axis of steps.

    Each curve is drawn with its key in `curves`, a letter. `width` includes the labels of the value axis.
    """
    points = [point for curve in curves.values() for point in curve]
    low = min(point.value for point in points)
    high = max(point.value for point in points)
    last = max(points)
    labels = [f"{mark:.4g}" for mark in (high, low)]
    label_width = max(map(len, labels))
    width = max(10, width - label_width - 3)
    rows = [[" "] * width for _ in range(HEIGHT)]
    for letter, curve in curves.items():
        for step, _, value in curve:
            column = round(step / max(1, last.step) * (width - 1))
            row = rows[round((high - value) / ((high - low) or 1) * (HEIGHT - 1))]
            row[column] = letter if row[column] in (" ", letter) else OVERLAP_MARK
    margins = [labels[0], *[""] * (HEIGHT - 2), labels[1]]
    lines = [f"{margin:>{label_width}} | {''.join(row)}".rstrip() for margin, row in zip(margins, rows, strict=True)]
    return [
        name,
        *lines,
        f"{'':{label_width}} +{'-' * (width + 1)}",
        f"{'':{label_width}}   0{f'step {last.step}, epoch {last.epoch}':>{width - 1}}",
    ]
