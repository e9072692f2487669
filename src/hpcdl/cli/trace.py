"""hpcdl trace: summarise where the time went in a trace recorded with HPCDL_TRACE."""

from __future__ import annotations

import argparse
import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from hpcdl.cli.trace_file import Event, Trace, load
from hpcdl.diagnostics.exposure import Call, exposure, length
from hpcdl.tuning.units import columns, show_bytes, show_seconds

# The maximum number of rows in the tables of ranks and of calls. --json shows all of them.
MOST_LINES = 20

type Span = tuple[float, float]
type Row = dict[str, Any]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of hpcdl trace, and its subcommand `summary`, to the parser."""
    parser.description = "Analyse a trace that was recorded by running a program with HPCDL_TRACE=FILE."
    verbs = parser.add_subparsers(metavar="VERB", required=True)
    summary = verbs.add_parser("summary", help="show where the time went, and which rank the others wait for")
    summary.description = (
        "Show the time of each rank and each collective, and which rank the others wait for. "
        "Exit status: 0, or 2 if the file is not a trace."
    )
    summary.add_argument("file", metavar="FILE", type=Path, help="the trace file")
    summary.add_argument("--json", action="store_true", help="print the full summary as JSON")


def run(arguments: argparse.Namespace) -> int:
    """Load the trace file, and print its summary as tables or as JSON. Return the exit status."""
    file = arguments.file
    report = summarise(load(file))
    print(json.dumps({"file": str(file), **report}) if arguments.json else table(str(file), report), flush=True)
    return 0


# ---- analysis --------------------------------------------------------------------------------------------------------


def summarise(trace: Trace) -> Row:
    """Return the report that --json prints, with times in microseconds.

    It splits each rank's time into waiting for other ranks, moving data, and time outside collectives. It also has the
    totals for each kind of call, and the rank that delayed the others most.
    """
    events, names, left_out, shares, saved_bytes = trace
    complete = complete_operations(events)
    lateness = Lateness(max(1, len(names) - 1))
    for parts in complete:
        lateness.add(parts)
    begin = min((each.start for each in events), default=0)
    end = max((each.end for each in events), default=0)
    by_rank = defaultdict[int, list[Event]](list)
    for each in events:
        by_rank[each.rank].append(each)
    rows = []
    for rank in sorted(names):
        # Pair each call with the time from which it blocked the rank. For a background call, that is when the rank
        # began to wait for its result.
        stops = [(each, each.end - each.exposed if each.in_background else each.start) for each in by_rank[rank]]
        # Exposed is the time for which calls blocked the rank, and hidden the time for which they ran while it
        # computed. `length` is the total time that a set of intervals covers.
        exposed, hidden = exposure(Call(each.start, stop, each.end, each.nbytes) for each, stop in stops)
        waiting = length((stop, each.start + each.waited) for each, stop in stops if stop < each.start + each.waited)
        rows.append(
            {
                "rank": rank,
                "name": names[rank],
                "waiting_us": waiting,
                "moving_us": exposed - waiting,
                "outside_us": end - begin - exposed,
                "exposed_us": exposed,
                "hidden_us": hidden,
                # All the time with a background call in flight. Unlike hidden_us, it includes waiting for that call.
                "beside_us": length((each.start, each.end) for each in by_rank[rank] if each.in_background),
                "came_last": lateness.times[rank],
                "others_waited_us": lateness.blame(rank),
            }
        )
    return {
        "span_us": end - begin,
        "ranks": rows,
        "collectives": totals_by_kind(events),
        "operations": len(complete),
        "slowest": lateness.slowest(rows),
        "left_out": left_out,  # by rank, the number of calls that did not fit into the trace file
        # The algorithm "stream" can stop giving a slow node a part of the array to reduce. Notes on each such change.
        "shares": [*shares],
        "saved_bytes": saved_bytes,
    }


def complete_operations(events: Sequence[Event]) -> list[list[Event]]:
    """Group the ranks' events by operation, and return the groups with an event from every member.

    A communicator's members are the ranks that use it anywhere in the trace. Operations of a single rank are left out.
    """
    members: defaultdict[str, set[int]] = defaultdict(set)
    operations: defaultdict[tuple[object, ...], list[Event]] = defaultdict(list)
    for each in events:
        members[each.comm].add(each.rank)
        operations[each.comm, each.operation].append(each)
    return [parts for parts in operations.values() if len(parts) == len(members[parts[0].comm]) > 1]


class Lateness:
    """Records which rank entered each operation last, and how long the other ranks waited for it."""

    def __init__(self, peer_count: int) -> None:
        """Start with no operations. `peer_count` is the number of ranks minus one, over which waits are averaged."""
        self.peer_count = peer_count
        self.times = Counter[int]()
        """How many operations each rank entered last."""
        self._waits: defaultdict[tuple[int, str], list[tuple[int, Span]]] = defaultdict(list)
        """For each late rank and call site: the ranks that waited, and their time spans."""

    def add(self, parts: Sequence[Event]) -> None:
        """Record one operation, given each rank's event, and attribute the waiting to the rank that entered last.

        A rank waited at least until that rank entered, or until its own call ended. Each event's `waited` is raised to
        that time, if the rank measured less.
        """
        last = max(parts, key=lambda each: each.start)
        self.times[last.rank] += 1
        for event in parts:
            wait_end = min(last.start, event.end)
            event.waited = max(event.waited, wait_end - event.start)
            self._waits[last.rank, last.call_site].append((event.rank, (event.start, wait_end)))

    def blame(self, rank: int, call_site: str | None = None) -> float:
        """Return how long the other ranks waited for `rank` on average, in microseconds.

        With `call_site`, count only the calls at that place in the program. Waits that overlap in time count once.
        """
        waiting: defaultdict[int, list[Span]] = defaultdict(list)
        for (late_rank, place), waits in self._waits.items():
            if late_rank == rank and call_site in (None, place):
                for other, span in waits:
                    waiting[other].append(span)
        return sum(map(length, waiting.values())) / self.peer_count

    def slowest(self, rows: Sequence[Row]) -> Row | None:
        """Return the row of the rank that the others waited for longest, or None if no rank waited.

        The result also has the call site that caused most of that waiting ("at"), and the time lost there.
        """
        row = max(rows, key=lambda row: float(row["others_waited_us"]), default=None)
        if not row or not row["others_waited_us"]:
            return None
        places = {at: self.blame(rank, at) for rank, at in self._waits if rank == row["rank"]}
        at = max(places, key=places.__getitem__)
        return {**row, "at": at, "at_others_waited_us": places[at]}


def totals_by_kind(events: Sequence[Event]) -> list[Row]:
    """Return the statistics of all ranks' calls by collective, algorithm and size class, longest total first."""
    by_kind: defaultdict[tuple[str, str, int], list[Event]] = defaultdict(list)
    for each in events:
        by_kind[each.kind].append(each)
    rows: list[Row] = []
    for (name, algorithm, size), calls in by_kind.items():
        durations = [call.end - call.start for call in calls]
        rows.append(
            {
                "collective": name,
                "algorithm": algorithm,
                "up_to_bytes": size,
                "calls": len(calls),
                "total_us": sum(durations),
                "waiting_us": sum(call.waited for call in calls),
                "size": f"up to {show_bytes(size)}",
                "bytes": sum(call.nbytes for call in calls),
                "median_us": median(durations),
                "worst_us": max(durations),
            }
        )
    return sorted(rows, key=lambda row: -row["total_us"])


# ---- printing --------------------------------------------------------------------------------------------------------

RANK_HEADINGS = [
    ("", "in collectives:", "in collectives:", "outside", "came", "the others"),
    ("", "waiting", "moving data", "of them", "last", "waited for it"),
]
KIND_HEADINGS = [("collective", "algorithm", "of size", "calls", "total", "waiting")]


def table(file: str, report: Row) -> str:
    """Format the report of `summarise` as text: a table of ranks, a table of calls, and the conclusions."""
    span = report["span_us"] or 1.0
    ranks = report["ranks"]
    kinds = report["collectives"]
    cells: list[tuple[object, ...]] = [*RANK_HEADINGS]
    # If there are too many ranks, keep those that delayed the others most.
    worst_ranks = sorted(ranks, key=lambda row: -row["others_waited_us"])[:MOST_LINES]
    for row in sorted(worst_ranks, key=lambda row: int(row["rank"])):
        parts = [f"{show_us(row[name])} {row[name] / span:>5.1%}" for name in ("waiting_us", "moving_us", "outside_us")]
        cells.append((row["name"], *parts, row["came_last"], show_us(row["others_waited_us"])))
    rank_count = f"{len(ranks)} rank{'s' * (len(ranks) > 1)}"
    lines = [f"{file}: {rank_count}, {show_us(span)} from the first operation's beginning to the last one's end", ""]
    lines += [*columns(cells), *omitted_note(ranks, "ranks"), ""]
    cells = [*KIND_HEADINGS]
    for row in kinds[:MOST_LINES]:
        times = [show_us(row["total_us"]), show_us(row["waiting_us"])]
        cells.append((row["collective"], row["algorithm"] or "-", row["size"], row["calls"], *times))
    lines += [*columns(cells, left=3), *omitted_note(kinds, "kinds of call")]
    lines += ["calls and times are those of all ranks together", "", communication(report), slowest(report)]
    # Messages on which nodes got a smaller share of the streamed all-reduces, and why.
    lines += report["shares"]
    if report["saved_bytes"]:
        lines.append(f"lossless coding saved {report['saved_bytes'] / 1e6:,.1f} MB, on all ranks together")
    for rank, count in report["left_out"].items():
        lines.append(f"{count} operations of rank {rank} are not in the file, which had reached its largest size")
    return "\n".join(lines)


def show_us(time_us: float) -> str:
    """Format a time, given in microseconds, with a suitable unit."""
    return show_seconds(time_us / 1e6)


def omitted_note(rows: Sequence[Row], noun: str) -> list[str]:
    """Return a list with a line that says how many rows exceed the table's limit, or an empty list if none do."""
    return [f"... and {len(rows) - MOST_LINES} {noun} more: see --json"] if len(rows) > MOST_LINES else []


def communication(report: Mapping[str, Any]) -> str:
    """Return a sentence on how much communication blocked a rank and how much overlapped computation, on average."""
    exposed, hidden = (fmean(row[name] for row in report["ranks"]) for name in ("exposed_us", "hidden_us"))
    share = exposed / (report["span_us"] or 1.0)
    return (
        f"communication of a rank: {show_us(exposed)} exposed ({share:.1%} of the time), "
        f"{show_us(hidden)} hidden by computation"
    )


def slowest(report: Mapping[str, Any]) -> str:
    """Return a sentence that names the rank that the others waited for longest, and where they waited."""
    worst = report["slowest"]
    operations = report["operations"]
    if worst is None:
        return "no rank was waited for"
    return (
        f"the slowest is {worst['name']}: it came last to {worst['came_last']} of {operations} operations, and the "
        f"others waited {show_us(worst['others_waited_us'])} for it on average, of that "
        f"{show_us(worst['at_others_waited_us'])} at {worst['at']}"
    )
