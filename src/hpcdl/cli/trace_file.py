"""Read a trace recorded with HPCDL_TRACE, even if it is truncated, compressed or exported by a trace viewer."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from hpcdl.cli.collective_errors import Refused, complain, in_a_line
from hpcdl.utils.textfiles import read_text

LONGEST_US = 1e18


@dataclass(slots=True)
class Event:
    """One rank's call of a collective. Times are in microseconds."""

    rank: int
    start: float
    end: float
    waited: float
    """How long the call waited at its start for the other ranks to arrive."""
    in_background: bool
    """Whether the program kept running during the call: it was non-blocking, or on another thread."""
    kind: tuple[str, str, int]
    """The collective, the algorithm, and the upper bound of the size class in bytes."""
    comm: str
    operation: tuple[object, ...]
    """Together with `comm`, this matches the call with the other ranks' calls of the same operation."""
    call_site: str
    """The call site in the user's program."""
    nbytes: int
    exposed: float = 0.0
    """For a background call, how long the rank was blocked at its end, waiting for the result."""


class Trace(NamedTuple):
    """A trace's calls, each rank's display name, and the number of calls per rank that did not fit into the file."""

    events: list[Event]
    names: dict[int, str]
    left_out: dict[int, int]
    shares: Sequence[str] = ()
    """Messages on which nodes got a smaller share of streamed all-reduces, and why."""
    saved_bytes: int = 0
    """The bytes saved by the lossless coding of `stream`, summed over all ranks."""


def load(file: Path) -> Trace:
    """Read a trace file. Raise Refused, with the cause, if it is unreadable, is not a trace, or has no operations."""
    try:
        text = read_text(file, allow_zeros=True)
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
    """Parse a trace's JSON, and return its list of events. `file` is only used in a message.

    The JSON is either that list or, as exported by a viewer, an object with "traceEvents". If it is truncated, return
    the complete events and print a note.
    """
    try:
        entries = json.loads(text)
    except json.JSONDecodeError as error:
        # The tracer writes one event per line, so truncation damages only the last line. Drop it unless it is complete,
        # and close the list.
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
    """Build a Trace from entries in Chrome's trace event format, skipping those of other programs.

    An entry's "ph" is its type: X is a timed span, M is metadata, i is an instant, and C is a counter. "pid" is the
    rank.
    """
    main_threads: dict[int, int] = {}
    spans = [each for each in entries if each["ph"] == "X"]
    # Use the spans of the category "collective" or, if there are none, those without a category.
    collectives = [span for span in spans if span.get("cat") == "collective"]
    if not collectives:
        collectives = [span for span in spans if "cat" not in span]
    if spans and not collectives:
        raise ValueError(f"none of its {len(spans)} events is a collective of hpcdl")
    events = [_event(each, main_threads) for each in collectives]
    metadata = [each for each in entries if each["ph"] == "M" and type(each["pid"]) is int]
    names = {each.rank: f"rank {each.rank}" for each in events}
    for each in metadata:
        if each["name"] == "process_name" and (each["pid"] in names or len(collectives) == len(spans)):
            names[each["pid"]] = str(each["args"]["name"])
    # How many of each rank's calls did not fit into the file.
    left_out = {each["pid"]: each["args"]["events"] for each in metadata if each["name"] == "hpcdl_left_out"}
    # Messages on which nodes got a smaller share of the streamed all-reduces.
    changes = (str(each["name"]) for each in entries if each["ph"] == "i" and each.get("cat") == "shares")
    saved: dict[object, int] = {}  # each rank's bytes saved by lossless coding; the counter only grows
    for each in entries:
        if each["ph"] == "C" and each.get("cat") == "coding":
            saved[each["pid"]] = max(saved.get(each["pid"], 0), int(each["args"]["bytes"]))
    return Trace(events, names, left_out, [*dict.fromkeys(changes)], sum(saved.values()))


def _event(entry: dict[str, Any], main_threads: dict[int, int]) -> Event:
    """Convert a timed entry of the trace to an Event. Raise ValueError if its rank or times are invalid.

    `main_threads` is updated with the first thread seen on each rank. Calls on other threads count as background calls.
    """
    args, rank, start, length, thread = (entry[name] for name in ("args", "pid", "ts", "dur", "tid"))
    if type(rank) is not int or not (abs(start) < LONGEST_US and 0 <= length < LONGEST_US):
        raise ValueError(f"pid must be a rank and ts and dur times, got {rank!r}, {start!r} and {length!r}")
    bits = max(10, (args["bytes"] - 1).bit_length())
    size = 1 << (bits + (10 - bits) % 4)  # round up to 1 KiB, 16 KiB, 256 KiB, ...
    name = str(entry["name"])
    return Event(
        rank=rank,
        start=start,
        end=start + length,
        waited=max(0, min(length, args.get("waited_us", 0))),
        in_background=bool(args.get("started")) or thread != main_threads.setdefault(rank, thread),
        kind=(name, str(args["algorithm"]), size),
        comm=str(args["comm"]),
        # Equal on all ranks: the call's number and, for a persistent plan, which run of it this is.
        operation=(name, int(args["number"]), int(args.get("run", 0))),
        call_site=str(args["at"]),
        nbytes=args["bytes"],
        exposed=max(0, min(length, args.get("exposed_us", 0))),
    )
