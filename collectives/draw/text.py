"""A schedule as a table for the terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence

from hpcdl.collectives.catalogue import SCANS
from hpcdl.collectives.compose import counts

from .frames import Drawing, Held, block_name

MOST_DIGITS = 10
"""Up to here a rank is one digit, and a cell names who is counted in it; beyond it tells how many."""
MOST_ROWS = 16
"""Of a table in a round: with more blocks or ranks it says what there is and leaves the tables to the page."""


def text(drawing: Drawing, width: int = 80) -> str:
    """The messages of each round and what every rank holds after it, in lines of that many columns."""
    tables = max(drawing.schedule.size, len(drawing.blocks)) <= MOST_ROWS
    parts = [_wrapped(f"{drawing.title}: {drawing.summary}.", width), _wrapped(_key(drawing, tables), width)]
    for number in range(len(drawing.rounds) + 1):
        parts.append(_round(drawing, number, tables, width))
    if tables and (sums := _sums(drawing)):
        parts.append("\n".join(_wrapped(line, width, "   ") for line in ["how each block was added", *sums]))
    parts.append(_costs(drawing, width))
    return "\n\n".join(parts) + "\n"


def _key(drawing: Drawing, tables: bool) -> str:
    key = "0->1 +A: rank 0 sends block A to rank 1, which adds it to its own; =A: puts it in place of its own."
    if not tables:
        return key
    cell = (
        "012: the sum of the numbers of the ranks 0, 1 and 2" if _digits(drawing) else "3: the sum of 3 ranks' numbers"
    )
    return f"{key} {cell}; all: of everybody's; *: changed in this round."


def _digits(drawing: Drawing) -> bool:
    return max(drawing.schedule.group) < MOST_DIGITS


def _round(drawing: Drawing, number: int, tables: bool, width: int) -> str:
    """What is sent in a round, and what is held after it; number 0 is the start."""
    lines = ["at the start"]
    if number:
        sent = sorted(drawing.rounds[number - 1])
        words = [f"{source}->{target}\0{'=+'[adds]}{drawing.named(span)}" for source, target, span, adds in sent]
        lines = [_wrapped(f"round {number}  " + "  ".join(words), width, "   ").replace("\0", " ")]
    frame = drawing.held[number]
    if not tables:
        done = [sum(drawing.is_complete(rank, cell) for cell in row) for rank, row in frame.items()]
        min_done = min(done)
        max_done = max(done)
        complete = str(min_done) if min_done == max_done else f"{min_done} to {max_done}"
        return "\n".join([*lines, f"   complete on each rank: {complete} of {len(drawing.blocks)} blocks"])
    previous_frame = drawing.held[max(number - 1, 0)]
    columns = [
        (f"rank {rank}", [_cell(drawing, cell, old) for cell, old in zip(row, previous_frame[rank], strict=True)])
        for rank, row in frame.items()
    ]
    return "\n".join([*lines, _table([block_name(number) for number in range(len(drawing.blocks))], columns, width)])


def _cell(drawing: Drawing, partial_sum: Held | None, previous: Held | None) -> str:
    if partial_sum is None:
        return "-"
    names = "".join(map(str, sorted(partial_sum.ranks))) if _digits(drawing) else str(len(partial_sum.ranks))
    has_all_ranks = len(partial_sum.ranks) == drawing.needed > 1 and drawing.schedule.collective not in SCANS
    return ("all" if has_all_ranks else names) + "*" * (partial_sum != previous)


def _sums(drawing: Drawing) -> list[str]:
    """The bracketings of the finished blocks, those alike together; none where nothing is added."""
    blocks_by_sum: dict[str, list[int]] = {}
    for number in range(len(drawing.blocks)):
        sums = {row[number] for row in drawing.held[-1].values()}
        longest = max(
            (partial_sum for partial_sum in sums if partial_sum),
            key=lambda partial_sum: len(partial_sum.ranks),
            default=None,
        )
        if longest and len(longest.ranks) > 1:
            blocks_by_sum.setdefault(longest.sum, []).append(number)
    return [f"   {', '.join(map(block_name, numbers))}: {total}" for total, numbers in blocks_by_sum.items()]


def _costs(drawing: Drawing, width: int) -> str:
    schedule = drawing.schedule
    n = schedule.n or 1
    columns = [
        (f"rank {rank}", [str(cost.messages), f"{cost.sent / n:.3g}n", f"{cost.added / n:.3g}n"])
        for rank in schedule.group
        for cost in [counts(schedule, rank)]
    ]
    return "messages sent, elements sent and added, of a vector of n\n" + _table(
        ["msgs", "sent", "adds"], columns, width
    )


def _table(labels: Sequence[str], columns: Sequence[tuple[str, Sequence[str]]], width: int) -> str:
    """Columns side by side, as many as fit; the others below."""
    first = max(map(len, labels), default=0) + 3
    wide = max(len(cell) for head, cells in columns for cell in (head, *cells)) + 1
    fit = max(1, (width - first + 1) // wide)
    lines = []
    for start in range(0, len(columns), fit):
        group = columns[start : start + fit]
        lines.append(" " * first + "".join(head.ljust(wide) for head, _ in group))
        for number, label in enumerate(labels):
            lines.append(f"  {label}".ljust(first) + "".join(cells[number].ljust(wide) for _, cells in group))
    return "\n".join(line.rstrip() for line in lines)


def _wrapped(line: str, width: int, indent: str = "") -> str:
    return textwrap.fill(
        line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False, drop_whitespace=True
    )
