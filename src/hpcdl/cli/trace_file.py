"""Read a file that HPCDL_TRACE has written, also if it was cut off, compressed or exported by a trace viewer."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from hpcdl.cli.agreed import Refused, complain, in_a_line
from hpcdl.textfiles import read_text

LONGEST_US = 1e18


@dataclass(slots=True)
class Event:
    """One rank's part in an operation; times in microseconds."""

    rank: int
    start: float
    end: float
    waited: float
    """At its beginning, for the other ranks to come."""
    in_background: bool
    """Did something else go on meanwhile: was it only started, or is it another thread's?"""
    kind: tuple[str, str, int]
    """The collective, the algorithm, and the class of its size."""
    comm: str
    operation: tuple[object, ...]
    """What the other ranks' parts in it have in common, with the communicator."""
    at: str
    nbytes: int
    exposed: float = 0.0
    """At its end, for how long the rank had stopped for an operation that ran `beside` it."""


class Trace(NamedTuple):
    """The operations, and by rank its name and how many operations did not fit into the file."""

    events: list[Event]
    names: dict[int, str]
    left_out: dict[int, int]
    shares: Sequence[str] = ()
    """Which nodes were spared in streamed all-reduces, and why."""
    saved_bytes: int = 0
    """What the lossless code of `stream` has saved, on all ranks together."""


def load(file: Path) -> Trace:
    """Read a trace. Raises Refused, with the cause, if it is none or holds no operations."""
    try:
        text = read_text(file)
    except OSError as error:
        raise Refused(f"{file}: {error.strerror}") from error
    except ValueError as error:
        raise Refused(str(error)) from error
    try:
        trace = trace_of(_entries(text, file))
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise Refused(f"{file} is not a trace written by HPCDL_TRACE=FILE: {in_a_line(error)}") from error
    if not trace.events:
        raise Refused(f"{file} holds no operations: the program has called no collective, or ended before the first")
    return trace


def _entries(text: str, file: Path) -> list[Any]:
    try:
        entries = json.loads(text)
    except json.JSONDecodeError as error:
        # The tracer writes an event a line, so of a copy that was cut off only the last line is lost.
        complete_lines, _, last_line = text.rstrip().rpartition("\n")
        if error.pos < len(complete_lines) or not re.match(r"\s*\[\s*\{", complete_lines):
            raise
        last_line = last_line.rstrip(",")
        entries = json.loads(
            f"{complete_lines}{last_line if last_line.endswith('}}') else ''}".rstrip().rstrip(",") + "]"
        )
        complain(None, f"note: {file} is cut off; its first {len(entries)} events are summarised")
    entries = (entries.get("traceEvents") or None) if isinstance(entries, dict) else entries
    if not isinstance(entries, list):
        raise ValueError("it holds no list of events")
    return entries


def trace_of(entries: list[Any]) -> Trace:
    """Collect hpcdl's entries; those of other programs, as in a merged trace, are skipped."""
    main_threads: dict[int, int] = {}
    spans = [each for each in entries if each["ph"] == "X"]
    collectives = [each for each in spans if each.get("cat") == "collective"] or [
        each for each in spans if "cat" not in each
    ]
    if spans and not collectives:
        raise ValueError(f"none of its {len(spans)} events is a collective of hpcdl")
    events = [_event(each, main_threads) for each in collectives]
    metadata = [each for each in entries if each["ph"] == "M" and type(each["pid"]) is int]
    names = {each.rank: f"rank {each.rank}" for each in events}
    for each in metadata:
        if each["name"] == "process_name" and (each["pid"] in names or len(collectives) == len(spans)):
            names[each["pid"]] = str(each["args"]["name"])
    left_out = {each["pid"]: each["args"]["events"] for each in metadata if each["name"] == "hpcdl_left_out"}
    changes = (str(each["name"]) for each in entries if each["ph"] == "i" and each.get("cat") == "shares")
    saved: dict[object, int] = {}  # each rank's counter only grows
    for each in entries:
        if each["ph"] == "C" and each.get("cat") == "coding":
            saved[each["pid"]] = max(saved.get(each["pid"], 0), int(each["args"]["bytes"]))
    return Trace(events, names, left_out, [*dict.fromkeys(changes)], sum(saved.values()))


def _event(entry: dict[str, Any], main_threads: dict[int, int]) -> Event:
    """Of one line; a rank's first thread is the one whose time counts as the rank's."""
    args, rank, start, length, thread = (entry[name] for name in ("args", "pid", "ts", "dur", "tid"))
    if type(rank) is not int or not (abs(start) < LONGEST_US and 0 <= length < LONGEST_US):
        raise ValueError(f"pid must be a rank and ts and dur times, got {rank!r}, {start!r} and {length!r}")
    bits = max(10, (args["bytes"] - 1).bit_length())
    size = 1 << (bits + (10 - bits) % 4)  # a class ends with 1 KiB, 16 KiB, 256 KiB ...
    name = str(entry["name"])
    return Event(
        rank=rank,
        start=start,
        end=start + length,
        waited=max(0, min(length, args.get("waited_us", 0))),
        in_background=bool(args.get("started")) or thread != main_threads.setdefault(rank, thread),
        kind=(name, str(args["algorithm"]), size),
        comm=str(args["comm"]),
        operation=(name, int(args["number"]), int(args.get("run", 0))),
        at=str(args["at"]),
        nbytes=args["bytes"],
        exposed=max(0, min(length, args.get("exposed_us", 0))),
    )
