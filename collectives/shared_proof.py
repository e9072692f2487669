"""The proof of a schedule that is too large for one rank's memory, in a share for each rank.

Each rank generates the rounds of all, one rank after another, and keeps only what its share needs. The schedule is
correct if no share raises.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from .compose import RankSchedule, Schedule
from .schedule import Round, ScheduleError, Send, Span, Step, block
from .verifier import verify_programs

END_OF_ROUND = 0


def verify_share(schedule: Schedule, rank: int) -> None:
    """Do one rank's share of `verify`, for a schedule of the ranks 0, 1, 2, ...

    A rank verifies that it receives what the others send to it, and follows its block of the elements through all
    ranks. Rank 0 also verifies that no ranks wait for each other.
    """
    share = block(Span(0, schedule.n), schedule.size, rank)
    received: defaultdict[int, list[Span]] = defaultdict(list)
    for step in _steps(schedule.program(rank)):
        if not isinstance(step, Send) and step.span.size:
            received[step.peer].append(step.span)
    programs = {}
    partners = []
    for peer in schedule.group:
        reducing, finished, handing = program = schedule.program(peer)
        sent = [step.span for step in _steps(program) if step.peer == rank and isinstance(step, Send)]
        if [span for span in sent if span.size] != received[peer]:
            raise ScheduleError(f"{schedule}: rank {rank} does not receive the spans that rank {peer} sends, in order")
        programs[peer] = RankSchedule(_touching(reducing, share), finished, _touching(handing, share))
        if rank == 0:
            partners.append(array("i", _partners(program)))
    if rank == 0:
        _verify_progress(schedule, partners)
    try:
        verify_programs(schedule, programs, share)
    except ScheduleError as error:
        raise type(error)(f"{error} (only the rounds that touch {share} are counted)") from None


def _steps(program: RankSchedule) -> Iterable[Step]:
    return chain(*program.reducing, *program.handing)


def _touching(rounds: Iterable[Round], share: Span) -> list[Round]:
    """Return the rounds without the steps that have no element in the share."""
    lo, hi = share
    kept = ([step for step in steps if step.span.lo < hi and lo < step.span.hi] for steps in rounds)
    return [tuple(steps) for steps in kept if steps]


def _partners(program: RankSchedule) -> Iterator[int]:
    """Yield a number for each message: 1 + its peer, negated for a receive. END_OF_ROUND follows each round."""
    for steps in (*program.reducing, *program.handing):
        for step in steps:
            peer, (lo, hi) = step
            if lo < hi:
                yield peer + 1 if isinstance(step, Send) else -peer - 1
        yield END_OF_ROUND


def _verify_progress(schedule: Schedule, partners: Sequence[Sequence[int]]) -> None:
    """Raise ScheduleError if a rank never ends. As in `play`, a send waits for its receive."""
    remaining = [*map(iter, partners)]
    open_steps = [0] * schedule.size
    unmatched: dict[tuple[int, int], int] = {}  # for (source, target): the waiting sends, or minus the receives
    ready = [*schedule.group]
    while ready:
        rank = ready.pop()
        for partner in remaining[rank]:
            if partner == END_OF_ROUND:
                if open_steps[rank]:
                    break
                continue
            peer = abs(partner) - 1
            pair, sign = ((rank, peer), 1) if partner > 0 else ((peer, rank), -1)
            waiting = unmatched.pop(pair, 0)
            if waiting + sign:
                unmatched[pair] = waiting + sign
            if waiting * sign < 0:
                open_steps[peer] -= 1
                if not open_steps[peer]:
                    ready.append(peer)
            else:
                open_steps[rank] += 1
    if unmatched:
        (source, target), waiting = min(unmatched.items())
        missing = "received" if waiting > 0 else "sent"
        problem = f"a message from rank {source} to rank {target} is never {missing}"
        raise ScheduleError(f"{schedule}: the ranks are stuck: {problem}")
