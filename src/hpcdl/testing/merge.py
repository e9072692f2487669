"""Merge the events of all ranks for one test into those of a single pytest process. It needs neither MPI nor pytest."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

Event = Sequence[Any]
"""A kind, such as "report" or "warning", and its data."""
Report = dict[str, Any]
"""A report as pytest serializes it, with its "rank" and, unless it has passed, its "text"."""
PASSED, XPASSED, XPASSED_STRICT, XFAILED, SKIPPED, FAILED = range(6)
"""A test with `xfail` has failed as expected if any rank has, so that outweighs another rank's unexpected pass."""
SKIP_RULE = "A test must be skipped on all ranks or on none"
BLANK: Report = {"$report_type": "TestReport", "outcome": "passed", "longrepr": None, "keywords": {}}


def merge(ranks: Sequence[Sequence[Event]], problem: str = "") -> list[Event]:
    """Return what one process should report for these events of each rank. `problem` fails the test, as a crash does.

    Each phase takes the report of its worst rank. What several ranks repeat, such as a warning, is returned once.
    """
    data_by_kind: dict[str, list[Any]] = defaultdict(list)
    once: dict[tuple[str, int], Event] = {}
    for events in ranks:
        occurrences = Counter[str]()
        for kind, data in events:
            data_by_kind[kind].append(data)
            if kind in ("log", "text", "warning", "property", "stop"):
                occurrences[key := repr((kind, data))] += 1
                once[key, occurrences[key]] = kind, data
    if problem or data_by_kind["lost"]:  # the example of hypothesis that has failed is in no report yet
        notes = []
        for events in ranks:
            rank_notes = [data for kind, data in events if kind == "note"]
            notes += rank_notes[-1:]
        problem = "\n".join(filter(None, dict.fromkeys([*data_by_kind["lost"], *notes, problem])))
        problem = _progress(data_by_kind["report"], len(ranks)) + problem
    if len({begin["index"] for begin in data_by_kind["begin"]}) > 1:
        problem += "The ranks ran different tests:\n"
        problem += "".join(f"  rank {begin['rank']}: {begin['nodeid']}\n" for begin in data_by_kind["begin"])
    reports = data_by_kind["report"]
    if exits := data_by_kind["exit"][:1]:  # the run ends there, but for the failures of other ranks
        reports = [each for each in reports if each["rank"] == exits[0]["rank"] or severity(each) == FAILED]
        problem = ""
    errors = [_worst(group, len(ranks)) for group in _grouped(data_by_kind["collected"], "nodeid")]
    merged = [*errors, *_phases(reports, len(ranks), problem)]
    return [*once.values(), *(("report", each) for each in merged), *(("exit", each) for each in exits)]


def severity(report: Report) -> int:
    """Return one of PASSED to FAILED."""
    if report["outcome"] == "failed":
        return XPASSED_STRICT if report["text"].startswith(("[XPASS(strict)]", "Unexpected success")) else FAILED
    if "wasxfail" in report:
        return XPASSED if report["outcome"] == "passed" else XFAILED
    return PASSED if report["outcome"] == "passed" else SKIPPED


def name_ranks(ranks: Sequence[int]) -> str:
    """Return a subject for a sentence: "Rank 1", or "Ranks 0, 2"."""
    return f"Rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"


def _progress(reports: list[Report], size: int) -> str:
    """Say which ranks have left a test that others are still in."""
    last_phases = {each["rank"]: each["when"] for each in reports if "subtest" not in each}
    text = ""
    for phase, words in ("teardown", "finished the test"), ("call", "went on to the teardown"):
        ranks = [rank for rank, last_phase in last_phases.items() if last_phase == phase]
        if 0 < len(ranks) < size:
            text += f"{name_ranks(ranks)} {words}.\n"
    return text


def _phases(reports: list[Report], size: int, problem: str) -> list[Report]:
    """Return the merged reports in pytest's order: setup, subtests, call, teardown."""
    subtests = [_worst(group, size) for group in _grouped(reports, "subtest")]
    phases: dict[str, list[Report]] = {"setup": [], "call": [], "teardown": []}
    for report in reports:
        if "subtest" not in report:
            phases[report["when"]].append(report)
    # Setup and call compete: a test that is not set up has no call, and a skipped setup must not hide a failed call.
    ends = [*{each["rank"]: each for each in phases["setup"] + phases["call"]}.values()]
    end = _worst(ends, size, is_verdict=not problem) if ends else None
    teardown = _worst(phases["teardown"], size, is_verdict=True) if phases["teardown"] else None
    if problem:
        end = end or BLANK
        teardown = teardown or BLANK | {"when": "teardown"}
        if severity(end) == FAILED:
            end = _noted(end, "The test ended abnormally", problem)
        else:
            others = "".join(_in_full(each, size) for each in ends if severity(each) >= XFAILED)
            rule = f"{SKIP_RULE}.\n" if severity(end) == SKIPPED else ""
            end = _failed(end | {"when": "call"}, f"{problem}{others}{rule}")
    setup = []
    if end and end["when"] == "call":
        setup = [*(each for each in phases["setup"] if each["outcome"] == "passed"), BLANK | {"when": "setup"}][:1]
    return [*setup, *subtests, *filter(None, [end, teardown])]


def _worst(reports: list[Report], size: int, *, is_verdict: bool = False) -> Report:
    """Return the worst of the ranks' reports, with the output, the properties and the failures of the others."""
    first = max(reports, key=severity)
    others = [each for each in reports if each is not first]
    merged = dict(first)
    sections = {(title, text): title for title, text in first["sections"]}
    for other in others:
        for title, text in other["sections"]:
            sections.setdefault((title, text), f"{title} (rank {other['rank']})")
        known = merged.get("user_properties", [])
        if new := [each for each in other.get("user_properties", ()) if each not in known]:
            merged["user_properties"] = known + new
    merged["sections"] = [(title, text) for (_, text), title in sections.items()]
    if is_verdict and severity(first) == SKIPPED and min(map(severity, reports)) < XFAILED:
        outcomes = "".join(f"  rank {each['rank']} {each['outcome']}\n" for each in reports)
        skips = [each for each in reports if each["outcome"] == "skipped"]
        return _failed(merged, f"{SKIP_RULE}:\n{outcomes}{_describe_reports(skips, size, shown_reports=[])}")
    if severity(first) == FAILED:
        notes = _describe_reports([each for each in others if severity(each) >= XFAILED], size, shown_reports=[first])
        return _noted(merged, _heading(first, size), notes)
    return merged


def _grouped(reports: list[Report], key: str) -> list[list[Report]]:
    """Return the reports that have the key, grouped by its value and by how often their rank has had that before."""
    occurrences = Counter[tuple[int, str]]()
    groups = defaultdict(list)
    for report in reports:
        if key in report:
            occurrences[rank_and_value := (report["rank"], report[key])] += 1
            groups[report[key], occurrences[rank_and_value]].append(report)
    return [*groups.values()]


def _describe_reports(reports: list[Report], size: int, shown_reports: list[Report]) -> str:
    """Describe failures and skips. Of those at one line, the first is in full, and the others have their message."""
    places = {_crash(report)[0]: "" for report in shown_reports}
    for report in reports:
        place, message = _crash(report)
        brief = f"Rank {report['rank']} {_outcome(report)} there, too: {message}".rstrip(": ") + "\n"
        places[place] = places[place] + brief if place in places else _in_full(report, size)
    return "".join(places.values())


def _crash(report: Report) -> tuple[str, str]:
    """Return where a report has failed, and the first line of its message."""
    if isinstance(report["longrepr"], dict) and (crash := report["longrepr"]["reprcrash"]):
        return f"{crash['path']}:{crash['lineno']}", crash["message"].partition("\n")[0]
    return report["text"], ""


def _outcome(report: Report) -> str:
    return "failed as expected" if severity(report) == XFAILED else str(report["outcome"])


def _heading(report: Report, size: int) -> str:
    return f"Rank {report['rank']} of {size} {_outcome(report)} ({report.get('when', 'collection')})"


def _in_full(report: Report, size: int) -> str:
    return f"\n{_heading(report, size)}:\n{report['text']}\n"


def _failed(report: Report, text: str) -> Report:
    kept = {name: value for name, value in report.items() if name != "wasxfail"}
    return kept | {"outcome": "failed", "longrepr": text, "text": text}


def _noted(report: Report, title: str, text: str) -> Report:
    """Return the report with a note below its traceback. Its message, as in the summary, stays."""
    if isinstance(longrepr := report["longrepr"], dict):
        return report | {"longrepr": longrepr | {"sections": [*longrepr["sections"], (title, text.strip(), "-")]}}
    return report | {"longrepr": f"{longrepr}\n\n{title}\n{text}".rstrip()}
