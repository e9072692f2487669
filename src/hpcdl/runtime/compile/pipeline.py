"""Pipeline a script: start each message as soon as its bytes are ready, without waiting for the end of a round.

Only the starts of messages move, and only upwards. Waits and moves keep their order, and so do the messages to or from
one peer. So the bits stay the same, a script that could not deadlock still cannot, and the peers are unaffected.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Callback, Irecv, Line, Post, Wait, Watch
from hpcdl.runtime.compile.script import Script

REQUESTS = 900
"""The bound on requests in flight: a message does not start early until the one this many before it has ended."""
TEST_BYTES, TESTS = 8 << 10, 16
"""One test of a request may move only 8 KiB. So a poll tests a message once more for each, up to 16 times."""


class _LastUses:
    """For each byte of a buffer, the number of lines that must have run before its last use is over."""

    def __init__(self) -> None:
        self._edges, self._free_after = [0], [0]

    def record(self, lo: int, hi: int, after: int) -> None:
        """Record that bytes `lo` to `hi` are in use until `after` lines have run, later than any use so far."""
        first = bisect_left(self._edges, lo)
        last = bisect_right(self._edges, hi)
        self._free_after[first:last] = after, self._free_after[last - 1]
        self._edges[first:last] = lo, hi

    def latest(self, lo: int, hi: int) -> int:
        """Return how many lines must have run before bytes `lo` to `hi` are no longer in use."""
        return max(self._free_after[bisect_right(self._edges, lo) - 1 : bisect_left(self._edges, hi)])


def pipelined(script: Script, check_messages: int = 0, check: Sequence[Line] = ()) -> list[Line]:
    """Return the lines of the `check`, then the script's, reordered so that each message starts as early as it can.

    Only messages in `script.early` may precede the check. Nothing moves if `script.lookahead` is 0, nor within
    `script.lockstep`.
    """
    if not script.lookahead:
        return [*check, *_renumbered(script.lines, check_messages)]
    lines = list[Line]()
    for number, ((lo, earlier_messages), (hi, _)) in enumerate(
        pairwise([(0, 0), *script.lockstep, (len(script.lines), 0)])
    ):
        if number % 2:
            lines += _renumbered(script.lines[lo:hi], check_messages)
        else:
            lines += _pipeline_section(
                script, script.lines[lo:hi], earlier_messages, check_messages, () if number else check
            )
    return lines


def _renumbered(lines: list[Line], offset: int) -> list[Line]:
    """Return the lines with `offset` added to the message numbers in their waits."""
    if not offset:
        return lines

    def shifted(messages: Sequence[int]) -> Sequence[int]:
        """Return the numbers plus `offset`. The range of a wide round stays a range."""
        if isinstance(messages, range):
            return range(offset + messages.start, offset + messages.stop)
        return [offset + message for message in messages]

    return [Wait(shifted(line.messages)) if type(line) is Wait else line for line in lines]


def _pipeline_section(
    script: Script, section: list[Line], earlier_messages: int, check_messages: int, check: Sequence[Line]
) -> list[Line]:
    """Return the lines of `check` and `section`, with each send and receive moved up to where its bytes are ready.

    The messages are renumbered after those of the check and of earlier sections.
    """
    fixed_lines, starts = _earliest_starts(script, section, earlier_messages)
    lines = list[Line]()
    waits = dict[int, Line]()

    def start(messages: Iterable[tuple[int, Post]]) -> None:
        """Append these sends and receives, numbered in their new order, and prepare their waits and arrival timers."""
        for message, post in messages:
            number = check_messages + earlier_messages + len(waits)
            waits[message] = Wait((number,), min(TESTS, (post.hi - post.lo) // TEST_BYTES))
            lines.append(post)
            if message in script.watched:
                lines.append(Watch(number, script.watched[message]))

    start([(message, post) for message, post in starts[0] if message in script.early])
    lines += check
    start([(message, post) for message, post in starts[0] if message not in script.early])
    for position, line in enumerate(fixed_lines, 1):
        lines.append(waits[line] if isinstance(line, int) else line)
        if position in starts:
            start(starts[position])
    return lines


def _earliest_starts(
    script: Script, section: list[Line], earlier_messages: int
) -> tuple[list[Line | int], dict[int, list[tuple[int, Post]]]]:
    """Find how early each send and receive of `section` can start without racing with another use of its bytes.

    Return the other lines in order, an int standing for the wait for that message; and for each position among them,
    the messages that can start there.
    """
    fixed_lines = list[Line | int]()
    starts = defaultdict[int, list[tuple[int, Post]]](list)
    posts = list[Post]()
    writes = defaultdict[int, _LastUses](_LastUses)
    uses = defaultdict[int, _LastUses](_LastUses)
    round_starts = list[int]()
    ends = dict[int, int]()
    previous_starts = dict[tuple[type, int], int]()
    floor = 0
    for line in section:
        if isinstance(line, Post):
            message = earlier_messages + len(posts)
            direction = (type(line), line.peer)
            if message in script.rounds:
                round_starts.append(len(fixed_lines))
                floor = (
                    max(floor, round_starts[-script.lookahead - 1]) if len(round_starts) > script.lookahead else floor
                )
            if len(posts) >= REQUESTS:
                floor = max(floor, ends.get(message - REQUESTS, len(fixed_lines)))
            ready = (uses if type(line) is Irecv else writes)[line.buffer].latest(line.lo, line.hi)
            previous_starts[direction] = position = max(floor, ready, previous_starts.get(direction, 0))
            starts[position].append((message, line))
            posts.append(line)
        elif isinstance(line, Wait):
            for message in line.messages:
                fixed_lines.append(message)
                ends[message] = position = len(fixed_lines)
                post = posts[message - earlier_messages]
                uses[post.buffer].record(post.lo, post.hi, position)
                if type(post) is Irecv:
                    writes[post.buffer].record(post.lo, post.hi, position)
        elif isinstance(line, Move):
            fixed_lines.append(line)
            for buffer, lo, wide in (*line.sources, line.target):
                hi = lo + line.length * (4 if wide else script.itemsize)
                uses[buffer].record(lo, hi, len(fixed_lines))
            writes[buffer].record(lo, hi, len(fixed_lines))
        else:
            fixed_lines.append(line)
            if not isinstance(line, Callback):
                floor = len(fixed_lines)  # what the node's other ranks read and write is not in the script
    return fixed_lines, starts
