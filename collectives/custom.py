"""An algorithm of one's own: what its function gets wrong is said in words, before any message is sent."""

from __future__ import annotations

from collections.abc import Container, Sequence
from inspect import isgenerator
from numbers import Integral

from .schedule import Copy, Function, Reduce, ReduceScatter, Rounds, ScheduleError, Send, Span, as_round, mirror
from .timing.cost import Cost, CostOf, cost_of_rounds

STEPS = (Send, Reduce, Copy)
INTEGER = (int, Integral)  # the first is much faster to test
MOST_ROUNDS = 1_000_000
"""A function that yields more is taken to be in an endless loop."""


def checked(function: Function, name: str) -> ReduceScatter:
    """The function's rounds, each looked at; ScheduleError for what cannot be played."""

    def reduce_scatter(group: Sequence[int], me: int, span: Span) -> Rounds:
        number = 0
        members = group if isinstance(group, range) else set(group)

        def round_error(description: str) -> ScheduleError:
            return ScheduleError(f"{name} on {len(group)} ranks: round {number + 1}, rank {group[me]}: {description}")

        try:
            rounds = function(group, me, span)
            if not isgenerator(rounds):
                raise round_error(f"it returns {rounds!r}, but it must be a generator function that yields its rounds")
            while True:
                steps = as_round(next(rounds))
                for step in steps:
                    if problem := _problem(step, group, members, me, span):
                        raise round_error(f"{step}: {problem}")
                yield steps
                number += 1
                if number > MOST_ROUNDS:
                    raise round_error("it does not end")
        except StopIteration as end:
            result_span = end.value
        except ScheduleError:
            raise
        except Exception as error:  # on one rank alone any other would be a hang on the others
            raise round_error(f"{type(error).__name__}: {error}") from error
        if _is_several_spans(result_span):
            raise round_error(
                f"it returns {len(result_span)} spans, but several spans are not supported: a rank must finish one "
                "Span, so number the blocks such that its own are adjacent"
            )
        if not isinstance(result_span, Span) or _outside(result_span, span):
            raise round_error(
                f"it returns {result_span!r}, not a Span: return the reduced part of {span}, or Span(0, 0) for none"
            )
        return result_span

    return reduce_scatter


def _is_several_spans(returned: object) -> bool:
    if not isinstance(returned, tuple | list | set):
        return False
    return len(returned) > 1 and all(isinstance(span, Span) for span in returned)


def _problem(step: object, group: Sequence[int], members: Container[int], me: int, span: Span) -> str:
    """What is wrong with a step, if anything."""
    if not isinstance(step, STEPS):
        return "a round must consist of Send and Reduce"
    if isinstance(step, Copy):
        return "write only the reducing half; the distributing half is derived from it"
    if not isinstance(step.peer, INTEGER) or step.peer == group[me] or step.peer not in members:
        return f"peer must be another rank of {group}"
    if not isinstance(step.span, Span) or _outside(step.span, span):
        return f"span must be a Span(lo, hi) of integers within {span}, with lo <= hi"
    return ""


def _outside(span: Span, bounds: Span) -> bool:
    lo, hi = span
    return not (isinstance(lo, INTEGER) and isinstance(hi, INTEGER) and (lo == hi or bounds.lo <= lo < hi <= bounds.hi))


def busiest(reduce_scatter: ReduceScatter) -> CostOf:
    """The cost of an all-reduce whose formula nobody has told: what is counted of the ranks that do the most."""

    def cost(size: int, n: float) -> Cost:
        halves = [list(reduce_scatter(range(size), place, Span(0, size))) for place in range(size)]
        messages, sent, added = map(max, zip(*(cost_of_rounds([*half, *mirror(half)]) for half in halves), strict=True))
        return Cost(int(messages), sent * n / size, added * n / size)

    return cost
