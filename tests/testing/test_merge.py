"""How the events of several ranks become those of one pytest process."""

import itertools
import random

import pytest

from hpcdl.testing.merge import SKIP_RULE, merge

STATES = {
    "passed": {"outcome": "passed"},
    "xpassed": {"outcome": "passed", "wasxfail": "bug"},
    "strict": {"outcome": "failed", "longrepr": "[XPASS(strict)] bug"},
    "xfailed": {"outcome": "skipped", "wasxfail": "bug", "longrepr": "known"},
    "skipped": {"outcome": "skipped", "longrepr": ["file", 1, "Skipped: why"]},
    "failed": {"outcome": "failed"},
}


def report(rank, when, state="passed", **more):
    data = {"rank": rank, "when": when, "sections": [], "longrepr": None} | STATES[state] | more
    if state == "failed":
        crash = {"path": "file", "lineno": 1, "message": f"{when} of {rank}"}
        data["longrepr"] = {"reprcrash": crash, "sections": []}
    return "report", data | {"text": f"{when} of {rank}" if state == "failed" else str(data["longrepr"])}


def phases(rank, setup="passed", call="passed", teardown="passed"):
    calls = [report(rank, "call", call)] * (setup == "passed")
    return [report(rank, "setup", setup), *calls, report(rank, "teardown", teardown)]


def outcomes(events):
    return [(data["when"], data["outcome"], "wasxfail" in data) for kind, data in events if kind == "report"]


EVERY = [*itertools.product(["passed", "xfailed", "skipped", "failed"], STATES, ["passed", "xfailed", "failed"])]


def test_ranks_that_agree_are_reported_as_one_of_them():
    for states in EVERY:
        assert outcomes(merge([phases(rank, *states) for rank in range(3)])) == outcomes(phases(0, *states))


def test_every_failure_of_any_rank_is_shown_and_no_test_fails_without_a_cause():
    choose = random.Random(0).choice
    for _ in range(500):
        ranks = [phases(rank, *choose(EVERY)) for rank in range(choose([1, 2, 3, 5]))]
        merged = merge(ranks)
        shown = "".join(str(data["longrepr"]) for _, data in merged if data["outcome"] == "failed")
        failures = [data["text"] for events in ranks for _, data in events if isinstance(data["longrepr"], dict)]
        assert all(text in shown for text in failures)
        assert failures or not shown or SKIP_RULE in shown or "XPASS" in shown
        assert [when for when, *_ in outcomes(merged)] in (["setup", "teardown"], ["setup", "call", "teardown"])


@pytest.mark.parametrize(
    ("one", "other", "verdict"),
    [
        ("xfailed", "strict", ("skipped", True)),
        ("xfailed", "xpassed", ("skipped", True)),
        ("failed", "xfailed", ("failed", False)),
        ("failed", "skipped", ("failed", False)),
        ("skipped", "passed", ("failed", False)),
        ("skipped", "xpassed", ("failed", False)),
    ],
)
def test_the_worst_rank_decides_in_any_order_and_xfail_counts_once(one, other, verdict):
    for states in (one, other), (other, one):
        merged = merge([phases(rank, call=state) for rank, state in enumerate(states)])
        assert outcomes(merged)[1] == ("call", *verdict)


def test_a_crash_fails_a_test_in_whatever_phase_the_ranks_were():
    for states, count in itertools.product(STATES, range(4)):
        merged = merge([phases(0, call=states)[:count], []], "crashed")
        assert outcomes(merged)[:2] == [("setup", "passed", False), ("call", "failed", False)]
        assert len(merged) == 3 and "crashed" in str(merged[1][1]["longrepr"])


def test_a_warning_counts_as_often_as_one_rank_has_given_it():
    a, b = ("warning", ["a"]), ("warning", ["b"])
    assert merge([[a, a], [a, b], [b]]) == [a, a, b]


def test_an_exit_ends_the_reports_but_hides_no_failure():
    leaving = [report(0, "setup"), ("exit", {"rank": 0})]
    assert [kind for kind, _ in merge([leaving, phases(1)], "killed")] == ["report", "exit"]
    assert ("call", "failed", False) in outcomes(merge([leaving, phases(1, call="failed")]))
