"""Tests with hypothesis on ranks: all ranks draw the same examples, and stay in step after each one."""

from __future__ import annotations

import functools
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Any

import pytest

from hpcdl_plugins import pytest_private as private


class Outcome(Enum):
    """How an example has ended on one rank."""

    PASSED = 0
    REJECTED = 1
    """By `assume`."""
    FAILED = 2


Exchange = Callable[[Outcome, str, dict[str, float]], list[Any]]
"""Takes an example's outcome, the text of its failure and its scores. Returns each rank's outcome and scores."""


class _Diverged(BaseException):
    """Ends the search on all ranks. hypothesis would take an Exception for a failure to shrink."""


def uses_hypothesis(item: pytest.Item) -> bool:
    """Return whether hypothesis is imported, or the test itself imports it."""
    code = getattr(getattr(item, "function", None), "__code__", None)
    return "hypothesis" in sys.modules or (code is not None and "hypothesis" in code.co_names)


@contextmanager
def in_lockstep(item: pytest.Item, exchange: Exchange) -> Iterator[None]:
    """Inside, the ranks compare the outcome of each example of a test with `@given`, or of a state machine's TestCase.

    If all fail, they shrink the example together. If only some do, the search ends there: else those would shrink it
    while the others draw new ones.
    """
    test: Any = getattr(item, "obj", None)
    test = getattr(test, "__func__", test)
    with pytest.MonkeyPatch.context() as patch:

        def compare_outcomes(test: Any) -> Any:
            _adapt_settings(test)
            patch.setattr(test.hypothesis, "inner_test", _exchanging(test.hypothesis.inner_test, exchange))
            return test

        stateful: Any = sys.modules.get("hypothesis.stateful")
        if hasattr(test, "hypothesis") and not inspect.iscoroutinefunction(test.hypothesis.inner_test):
            compare_outcomes(test)
        elif private.is_state_machine(test) and hasattr(stateful, "get_state_machine_test"):
            create = stateful.get_state_machine_test
            patch.setattr(stateful, create.__name__, lambda *args, **kwargs: compare_outcomes(create(*args, **kwargs)))
        try:
            yield
        except _Diverged as diverged:
            error, example = diverged.args
            if error is not None:
                item.add_report_section("call", "example", example)
                raise error from error.__cause__


def _adapt_settings(test: Any) -> None:
    """Turn off the checks of hypothesis that would fail a correct test on ranks."""
    from hypothesis import HealthCheck, settings

    current = private.hypothesis_settings(test)
    # The time of an example includes waiting for other ranks, so one rank alone might exceed the default deadline.
    deadline = None if current.deadline == settings.get_profile("default").deadline else current.deadline
    # Each case of a parametrized method has its own instance. hypothesis' plugin allows that, but ranks do not load it.
    suppressed = {*current.suppress_health_check, HealthCheck.differing_executors}
    private.set_hypothesis_settings(test, settings(current, deadline=deadline, suppress_health_check=suppressed))


def _exchanging(inner: Callable[..., Any], exchange: Exchange) -> Callable[..., Any]:
    from hypothesis import reject
    from hypothesis.control import current_build_context
    from hypothesis.errors import UnsatisfiedAssumption

    def compare(outcome: Outcome, failure: str = "") -> set[Outcome]:
        """Return all ranks' outcomes. Scores of `target` steer the search, so all ranks take the highest."""
        scores = current_build_context().data.target_observations
        ranks = exchange(outcome, failure, dict(scores))
        pairs = sorted(pair for _, theirs in ranks for pair in theirs.items())
        scores.clear()
        scores.update(pairs)
        return {each for each, _ in ranks}

    @functools.wraps(inner)
    def run_example(*args: Any, **kwargs: Any) -> Any:
        try:
            result = inner(*args, **kwargs)
        except UnsatisfiedAssumption:
            if Outcome.FAILED in compare(Outcome.REJECTED):
                raise _Diverged(None, "") from None
            raise
        except (Exception, pytest.fail.Exception) as error:
            example = ", ".join([*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())])
            if compare(Outcome.FAILED, f"{traceback.format_exc()}Example: {example}") != {Outcome.FAILED}:
                raise _Diverged(error, example) from None
            raise
        outcomes = compare(Outcome.PASSED)
        if Outcome.FAILED in outcomes:
            raise _Diverged(None, "")
        if Outcome.REJECTED in outcomes:
            reject()
        return result

    return run_example
