"""The doctor's findings, and their formatting as text and JSON."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from hpcdl.utils.listing import join_first_few

OK, NOTE, WARNING, ERROR = "ok", "note", "warning", "error"
LEVELS = (OK, NOTE, WARNING, ERROR)
FORMAT = "hpcdl doctor 2"

WIDTH = 100
INDENT = " " * 11
MOST_NAMED = 4


class Finding(NamedTuple):
    """The result of one check."""

    level: str
    """ok, note, warning or error."""
    topic: str
    observation: str
    remedy: str = ""
    """How to fix it, or what it means."""
    command: str = ""
    """A shell command that fixes it."""
    host: str = ""
    """The host on which it was observed, if it concerns a host."""


JSON_KEYS = ("level", "topic", "seen", "do", "command", "host")
"""The names of a finding's fields in --json."""


def pluralise(number: int, noun: str) -> str:
    """Format a count with its noun in the singular or plural: "1 rank", "2 ranks"."""
    return f"{number} {noun}{'s' if number != 1 else ''}"


def status(findings: Iterable[Finding]) -> int:
    """Return the doctor's exit status: 1 if any finding is an error, and otherwise 0."""
    return int(any(finding.level == ERROR for finding in findings))


def merged(findings: Iterable[Finding], host_count: int) -> list[Finding]:
    """Merge findings that differ only in their host into one, which lists those hosts or says "all hosts".

    If the job has only one host, it is not named.
    """
    hosts_by_finding: dict[Finding, dict[str, None]] = {}
    for finding in findings:
        hosts_by_finding.setdefault(finding._replace(host=""), {})[finding.host] = None
    named_hosts = {}
    for finding, hosts in hosts_by_finding.items():
        named_hosts[finding] = [host for host in hosts if host and host_count > 1]
    return [
        finding._replace(host="all hosts" if len(hosts) == host_count else join_first_few(hosts, MOST_NAMED))
        for finding, hosts in named_hosts.items()
    ]


def as_text(findings: Sequence[Finding], head: str) -> str:
    """Format the findings under the title `head`, with the most severe last, where they are closest to the prompt."""
    lines = [head]
    for finding in sorted(findings, key=lambda each: LEVELS.index(each.level)):
        where = f" on {finding.host}" if finding.host else ""
        lines += _wrapped(f"{finding.topic}{where}: {finding.observation}", f"  {finding.level:<9}")
        lines += _wrapped(finding.remedy, f"{INDENT}-> ") if finding.remedy else []
        lines += [f"{INDENT}$ {finding.command}"] if finding.command else []
    count_by_level = {level: sum(finding.level == level for finding in findings) for level in (ERROR, WARNING)}
    counts = " and ".join(pluralise(number, level) for level, number in count_by_level.items() if number)
    return "\n".join([*lines, f"{counts or 'Nothing is wrong'}."])


def _wrapped(text: str, prefix: str) -> list[str]:
    """Wrap text into lines, with `prefix` before the first and an equally wide indent before the others."""
    indent = " " * len(prefix)
    return textwrap.wrap(
        text, WIDTH, initial_indent=prefix, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def as_json(findings: Sequence[Finding], facts: Mapping[str, Any]) -> str:
    """Format the findings and the facts as the JSON object that hpcdl doctor --help describes."""
    entries = [dict(zip(JSON_KEYS, finding, strict=True)) for finding in findings]
    return json.dumps({"format": FORMAT, "status": status(findings), **facts, "findings": entries})
