"""The page of the torchrun study, from its stored parts. It leaves out those that have not been measured."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import geometric_mean, median, quantiles
from typing import Any

from benchmarks.reporting import Summary, congestion, summary_table, table

HEAD = """\
# Under torchrun

How much faster is an unchanged script with `HPCDL_REPLACE_GLOO=1` than over gloo?
`make bench NAME=torchrun` wrote this page at commit {commits}, on {machines}.

Ranks of one thread are started by plain torchrun: two on one node, or one or two on each of two hosts, which are
network namespaces of one machine. The backends take turns in the same processes. "None" is torch's fake backend, which
does nothing: no backend reaches its steps, as its ranks never wait for each other and it adds nothing up."""
PROGRAM_KINDS = ("programs", "programs-hosts", "programs-2x2-hosts")
"""The parts that time training steps, in the order of the summary's layouts."""
SCRIPTS = "A training step of small, unchanged torch.distributed scripts / over gloo"
SUMMARY = """\
## Summary

{table}

Each figure is the geometric mean over the programs below, between hosts at 1 Gbit/s. Below 1, hpcdl is faster."""
PROGRAMS = """\
## Training steps {where}

A time is the median over rounds of a block's mean step, on the slowest rank. A ratio is the median of the rounds'
ratios, with its quartiles. {bits}"""
CALLS = """\
## Single calls {where}

Microseconds, as the 2nd percentile of calls that follow each other, torch's own Python included. "Function" is the same
by hpcdl's own function, or for messages by MPI's `Sendrecv`. "None" passes through torch's dispatcher, which hpcdl's
group does not, so a single call can beat it."""
FOUR_RANKS = """\
The four ranks share the machine's two cores. On more than two ranks the backends add in different orders, so their
weights can differ by rounding. DLRM has 24 tables here. The pipeline's "none" is no limit here: it adds the
bubble of ranks that have a core each."""
START = """\
## Long all-reduces, and the start

Medians, on one node. The start lasts from the last rank's `init_process_group` to the end of the first barrier, and
includes importing hpcdl."""
GENERATION = """\
## Generating text

SmolLM2-135M generates 24 tokens in float32, with its feed-forward layers split over two ranks by the tensor parallelism
of Transformers. The ways take turns for three launches each, and all give the same tokens. The gain is over gloo, not
over running the model in one process."""
WAYS = {
    "gloo": "two ranks over gloo",
    "hpcdl": "two ranks with `HPCDL_REPLACE_GLOO=1`",
    "alone": "one process of two threads",
}


def ratios(row: dict[str, Any], way: str) -> list[float]:
    """Return the quartiles of a way's step over gloo's."""
    return quantiles([a / b for a, b in zip(row["ms"][way], row["ms"]["gloo"], strict=True)], method="inclusive")


def parts_of(stored: dict[str, Any], kind: str) -> list[dict[str, Any]]:
    """Return the stored parts of one kind, such as programs-1 and programs-2."""
    return [stored[name] for name in sorted(stored) if name.rstrip("-0123456789") == kind]


def summary_ratios(stored: dict[str, Any]) -> Summary:
    """Return each program's step over hpcdl divided by its step over gloo, in each layout."""

    def medians(kind: str) -> list[float]:
        return [ratios(row, "hpcdl")[1] for part in parts_of(stored, kind) for row in part["found"].values()]

    return {SCRIPTS: [*map(medians, PROGRAM_KINDS)]}


def programs(where: str, found: dict[str, Any]) -> list[str]:
    """Return the section on training steps."""
    rows = []
    for row in found.values():
        low, middle, high = ratios(row, "hpcdl")
        times = [f"{median(row['ms'][way]):.1f}" for way in ("gloo", "hpcdl", "none")]
        ratio, limit = f"{middle:.2f} ({low:.2f} to {high:.2f})", f"{ratios(row, 'none')[1]:.2f}"
        rows.append([row["about"], *times, ratio, limit, str(len(row["ms"]["gloo"]))])
    means = [geometric_mean(ratios(row, way)[1] for row in found.values()) for way in ("hpcdl", "none")]
    if len(found) > 1:
        rows.append([f"geometric mean of the {len(found)}", "", "", "", *(f"**{each:.2f}**" for each in means), ""])
    differ = [name for name, row in found.items() if not row["equal"]]
    bits = (
        f"The weights differ from gloo's in {', '.join(differ)}."
        if differ
        else "All end with gloo's weights, bit for bit."
    )
    head = "program", "gloo, ms", "hpcdl", "none", "hpcdl / gloo", "the limit: none / gloo", "rounds"
    return [PROGRAMS.format(where=where, bits=bits), table(head, rows)]


def calls(where: str, found: dict[str, Any]) -> list[str]:
    """Return the section on single calls."""
    rows = []
    for name, row in found.items():
        times = [f"{row[way][0]:.0f}" if way in row else "" for way in ("gloo", "hpcdl", "none", "function")]
        rows.append(
            [name, *times, *(f"{ours / gloo:.2f}" for ours, gloo in zip(row["hpcdl"], row["gloo"], strict=True))]
        )
    head = "call", "gloo", "hpcdl", "none", "function", "hpcdl / gloo", "the same of the medians"
    return [CALLS.format(where=where), table(head, rows)]


def start(_: str, found: dict[str, Any]) -> list[str]:
    """Return the section on long all-reduces and the group's start."""
    rows = [[name, *(f"{1e3 * each:.{0 if 'start' in name else 2}f}" for each in row)] for name, row in found.items()]
    return [START, table(("what", "gloo, ms", "hpcdl"), rows)]


def generation(_: str, found: dict[str, Any]) -> list[str]:
    """Return the section on generating text."""
    return [GENERATION, table(("way", "tokens a second, median"), [[WAYS[way], f"{found[way]:.1f}"] for way in WAYS])]


SECTIONS = (
    ("programs", programs, "on one node"),
    ("programs-hosts", programs, "between two hosts of one rank, at 1 Gbit/s"),
    ("programs-2x2-hosts", programs, "between two hosts of two ranks, at 1 Gbit/s"),
    ("programs-fast-hosts", programs, "between two hosts of one rank, without a limit on the rate"),
    ("calls", calls, "on one node"),
    ("calls-hosts", calls, "between two hosts, by TCP without a limit on the rate"),
    ("start", start, ""),
    ("generation", generation, ""),
)


def distinct(parts: Iterable[dict[str, Any]], key: str) -> str:
    """List the different values that the parts have for a key."""
    return "; ".join(dict.fromkeys(part[key] for part in parts))


def page(stored: dict[str, Any]) -> str:
    """Return the page."""
    blocks = [HEAD.format(commits=distinct(stored.values(), "commit"), machines=distinct(stored.values(), "machine"))]
    blocks.append(SUMMARY.format(table=summary_table(summary_ratios(stored))))
    for kind, section, where in SECTIONS:
        if parts := parts_of(stored, kind):
            blocks += section(where, {name: row for part in parts for name, row in part["found"].items()})
            blocks += [FOUR_RANKS] * ("2x2" in kind)
            tcp = f", and TCP's congestion control {congestion(parts)}" if "hosts" in kind else ""
            blocks.append(f"With {distinct(parts, 'versions')}{tcp}.")
    return "\n\n".join(blocks) + "\n"
