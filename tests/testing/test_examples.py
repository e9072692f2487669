"""How one rank keeps step with the others in a test with hypothesis. A function stands in for the other ranks."""

import sys
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, Phase, assume, core, given, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers

from hpcdl.testing.examples import Outcome, in_lockstep, uses_hypothesis
from hpcdl_plugins.pytest_private import seed_hypothesis

PASSED, REJECTED, FAILED = Outcome.PASSED, Outcome.REJECTED, Outcome.FAILED
FEW = settings(max_examples=5, database=None, phases=[Phase.generate])


def search(body, other, options=FEW):
    """Run `body(n)` as a test while another rank has the outcome `other(n)`. Return what has happened."""
    seen = SimpleNamespace(drawn=[], sent=[], texts=[], error=None)

    @options
    @given(n=st.integers(0, 1000))
    def test(n):
        seen.drawn.append(n)
        seen.settings = settings()
        body(n)

    def exchange(outcome, text, scores):
        seen.sent.append(outcome)
        seen.texts.append(text)
        return [(outcome, scores), (other(seen.drawn[-1]), {})]

    seen.item, inner = SimpleNamespace(obj=test, add_report_section=Mock()), test.hypothesis.inner_test
    try:
        with in_lockstep(seen.item, exchange):
            test()
    except (Exception, pytest.fail.Exception) as error:
        seen.error = error
    assert test.hypothesis.inner_test is inner and len(seen.sent) == len(seen.drawn)
    return seen


@pytest.mark.parametrize(("body", "outcome"), [(lambda n: None, PASSED), (lambda n: assume(False), REJECTED)])
def test_a_failure_on_another_rank_ends_the_search_without_an_error_here(body, outcome):
    seen = search(body, lambda n: FAILED)
    assert (seen.sent, seen.texts, seen.error) == ([outcome], [""], None)


@pytest.mark.parametrize("other", [PASSED, REJECTED])
@pytest.mark.parametrize("kind", [ValueError, pytest.fail.Exception])
def test_a_failure_on_this_rank_alone_ends_the_search_with_its_error_and_example(kind, other):
    error, cause = kind("wrong"), KeyError()

    def fail(n):
        raise error from cause

    seen = search(fail, lambda n: other)
    assert seen.sent == [FAILED] and seen.error is error and error.__cause__ is cause
    assert "wrong" in seen.texts[0] and seen.texts[0].endswith(f"Example: n={seen.drawn[0]}")
    seen.item.add_report_section.assert_called_once_with("call", "example", f"n={seen.drawn[0]}")


def test_a_failure_on_all_ranks_is_shrunk():
    def fail(n):
        assert n < 3

    shrinking = settings(FEW, max_examples=100, phases=[Phase.generate, Phase.shrink])
    seen = search(fail, lambda n: PASSED if n < 3 else FAILED, shrinking)
    assert isinstance(seen.error, AssertionError) and seen.drawn[-1] == 3 and seen.sent.count(FAILED) > 1


def test_an_example_that_any_rank_rejects_counts_on_none():
    here = search(lambda n: assume(n % 2), lambda n: PASSED)
    there = search(lambda n: None, lambda n: PASSED if n % 2 else REJECTED)
    assert here.sent == [PASSED if n % 2 else REJECTED for n in here.drawn] and REJECTED in here.sent
    assert here.drawn == there.drawn and here.error is there.error is None and here.sent.count(PASSED) == 5


def test_only_the_default_deadline_is_lifted_and_other_settings_stay():
    def used(**options):
        return search(lambda n: None, lambda n: PASSED, settings(FEW, **options)).settings

    assert used(deadline=settings.get_profile("default").deadline).deadline is None
    kept = used(deadline=timedelta(hours=1), suppress_health_check=[HealthCheck.too_slow])
    assert (kept.deadline, kept.max_examples) == (timedelta(hours=1), 5)
    assert {*kept.suppress_health_check} == {HealthCheck.too_slow, HealthCheck.differing_executors}


def test_methods_are_kept_in_step_and_coroutines_are_left_to_their_plugin():
    class Tests:
        @FEW
        @given(n=st.integers())
        def method(self, n):
            pass

        @given(n=st.integers())
        async def coroutine(self, n):
            pass

    tests, exchange, inner = Tests(), Mock(return_value=[(PASSED, {})]), Tests.coroutine.hypothesis.inner_test
    with in_lockstep(SimpleNamespace(obj=tests.method), exchange):
        tests.method()
    assert exchange.call_count == 5
    with in_lockstep(SimpleNamespace(obj=tests.coroutine), exchange):
        assert Tests.coroutine.hypothesis.inner_test is inner


def test_the_users_seed_takes_precedence(monkeypatch):
    monkeypatch.setattr(providers, "_get_local_constants", providers._get_local_constants)
    for users, used in (None, 7), (0, 0), (5, 5):
        monkeypatch.setattr(core, "global_force_seed", users)
        assert seed_hypothesis(7) == core.global_force_seed == used


def test_a_test_uses_hypothesis_if_that_is_imported_or_the_test_imports_it(monkeypatch):
    def importing():
        import hypothesis  # noqa: F401

    items = [SimpleNamespace(function=importing), SimpleNamespace(function=lambda: None), SimpleNamespace()]
    assert [*map(uses_hypothesis, items)] == [True, True, True]
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "hypothesis")
        assert [*map(uses_hypothesis, items)] == [True, False, False]
