"""Write standard.md from the measurements, and standard.json with all times."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, groupby
from operator import sub
from statistics import median
from textwrap import fill
from typing import Any, NamedTuple

from hpcdl.cli.bench.host_cases import Row
from hpcdl.cli.bench.report import format_cell, label
from hpcdl.tuning.units import show_bytes, show_seconds

MPIS = {"mpich": "MPICH", "openmpi": "Open MPI", "impi": "Intel MPI"}
MIB = 1 << 20

type Who = tuple[str, str]
"""An algorithm, and the kind of buffers."""

SHARED = ("shared", "shared")
NATIVE, AUTO = ("native", "private"), ("auto", "private")


class Outcome(NamedTuple):
    """What came of one measurement: a header and rows, or a problem."""

    set: str
    mpi: str
    ranks: str
    variant: str
    problem: str
    machine: str
    header: dict[str, Any]
    rows: Sequence[Row]

    @property
    def name(self) -> str:
        """What its files are called."""
        return file_name(*self[:4])

    @property
    def plotted(self) -> bool:
        """Is there a picture of it?"""
        return bool(self.rows) and (self.set in ("shared", "private") or self.variant == "plan multiple")


def file_name(*parts: str) -> str:
    """Of a set, an MPI, a number of ranks and a variant."""
    return "-".join(filter(None, parts)).replace(" ", "-")


type Outcomes = Sequence[Outcome]


class Found(NamedTuple):
    """A value, and where it was found."""

    value: float
    where: str


# ---- reading what was measured ---------------------------------------------------------------------------------------


def rounds(outcome: Outcome, size: int, who: Who) -> list[float]:
    """The time of every round, in us."""
    rows = [row for row in outcome.rows if (row["size"], row["algorithm"], row["buffers"]) == (size, *who)]
    times: list[float] = rows[0]["rounds_us"] if rows else []
    return times


def sizes(outcome: Outcome) -> list[int]:
    """From the smallest."""
    return sorted({row["size"] for row in outcome.rows})


def everybody(outcomes: Outcomes) -> dict[Who, str]:
    """All that competed, and what to call them."""
    return {(row["algorithm"], row["buffers"]): label(row) for outcome in outcomes for row in outcome.rows}


def compare(outcome: Outcome, size: int, one: Who, other: Who) -> float | None:
    """The median of the rounds' ratios, since two times of one round have met the same noise; None if untimed."""
    pairs = list(zip(rounds(outcome, size, one), rounds(outcome, size, other), strict=False))
    return median(mine / theirs for mine, theirs in pairs) if pairs else None


def added(outcome: Outcome, model: str) -> dict[str, float]:
    """By how many us each way to synchronise prolongs a step: the best repeat's median difference to the step alone."""
    repeats = {row["algorithm"]: row["repeats_us"] for row in outcome.rows if row["model"] == model}
    alone = repeats.pop("local", [])
    return {
        who: min(median(map(sub, *pair)) for pair in zip(times, alone, strict=True)) for who, times in repeats.items()
    }


def backend_us(outcome: Outcome, size: int, who: str) -> float:
    """What an all_reduce of torch.distributed takes: the best repeat's median."""
    (row,) = (row for row in outcome.rows if (row["size"], row["model"], row["algorithm"]) == (size, "", who))
    return min(median(times) for times in row["repeats_us"])


def backend_sizes(outcome: Outcome) -> list[int]:
    """What was all-reduced, from the smallest."""
    return sorted({row["size"] for row in outcome.rows if not row["model"]})


# ---- the summary -----------------------------------------------------------------------------------------------------

type Find = Callable[[Outcome], list[Found]]


def place(outcome: Outcome, size: int) -> str:
    """Say where a value was measured: 64 KiB, 2 ranks, single."""
    return ", ".join(filter(None, (show_bytes(size), f"{outcome.ranks} ranks", outcome.variant.partition(" ")[2])))


def against_mpi(who: Who, form: str = "") -> Find:
    """Find a competitor's time over MPI_Allreduce's at each size, in the variants of the given form."""

    def find(outcome: Outcome) -> list[Found]:
        ratios = {size: compare(outcome, size, who, NATIVE) for size in sizes(outcome)}
        found = [Found(ratio, place(outcome, size)) for size, ratio in ratios.items() if ratio is not None]
        return found if outcome.variant.startswith(form) else []

    return find


def added_against_gloo(ours: str, model: str = "mlp") -> Find:
    """Find the time that hpcdl adds to a step of the model over the time that gloo adds."""

    def find(outcome: Outcome) -> list[Found]:
        costs = added(outcome, model)
        return [Found(costs[ours] / costs["gloo"], f"{outcome.ranks} ranks")] if costs.get("gloo", 0) > 0 else []

    return find


def backend_against_gloo(outcome: Outcome) -> list[Found]:
    """Find the time of the backend's all_reduce over gloo's at each size."""
    return [
        Found(backend_us(outcome, size, "hpcdl") / backend_us(outcome, size, "gloo"), place(outcome, size))
        for size in backend_sizes(outcome)
    ]


def shortest_against_gloo(outcome: Outcome) -> list[Found]:
    """Find the same for the shortest all_reduce alone."""
    return backend_against_gloo(outcome)[:1]


COMPARISONS: tuple[tuple[str, str, Find], ...] = (
    ("shared", "`shared` on shared arrays / MPI", against_mpi(SHARED)),
    *(
        ("private", f"`{name}` on private arrays / MPI", against_mpi((name, "private")))
        for name in ("ring", "binary_blocks")
    ),
    ("small", "a plan of `auto`, short messages / MPI", against_mpi(AUTO, "plan")),
    ("small", "a call of `auto`, short messages / MPI", against_mpi(AUTO, "call")),
    *(
        ("training", f"added to a step of `{model}` by hpcdl's DDP / by gloo", added_against_gloo("ours", model))
        for model in ("mlp", "cnn")
    ),
    ("backend", "the backend's all_reduce / gloo's", backend_against_gloo),
    ("backend", "the backend's all_reduce of 8 bytes / gloo's", shortest_against_gloo),
    ("backend", "added to a step under torch's DDP by the backend / by gloo", added_against_gloo("hpcdl")),
)


def summary(outcomes: Outcomes) -> Iterator[str]:
    """Yield a table with the best and the worst ratio of each comparison, under each MPI."""
    yield from ("## Where hpcdl is faster, and where slower", "", "Ratios of times: below 1, hpcdl is faster.", "")
    yield from (line("what", "under", "best", "worst", "slower in"), "|---" * 5 + "|")
    for kind, what, find in COMPARISONS:
        for mpi, name in MPIS.items():
            found = sorted(each for one in outcomes if (one.set, one.mpi) == (kind, mpi) for each in find(one))
            if found:
                ends = [f"{each.value:.2f} ({each.where})" for each in (found[0], found[-1])]
                slower = sum(round(each.value, 2) > 1 for each in found)
                yield line(what, name, *ends, f"{slower} of {len(found)}")


# ---- the sets --------------------------------------------------------------------------------------------------------


def ratio_tables(outcomes: Outcomes) -> Iterator[str]:
    """MPI's time and the others' as multiples of it, a table for each MPI and variant."""
    for (mpi, variant), group in groupby(outcomes, key=lambda outcome: (outcome.mpi, outcome.variant)):
        mine = list(group)
        names = {who: name for who, name in everybody(mine).items() if who != NATIVE}
        form, _, level = variant.partition(" ")
        said = f", as a {form}, thread level {level}" if variant else ""
        yield f"**{MPIS[mpi]}**{said}:\n"
        yield from head("ranks", "bytes", "MPI_Allreduce", *names.values())
        for outcome in mine:
            for size in sizes(outcome):
                native = rounds(outcome, size, NATIVE)
                ratios = [compare(outcome, size, who, NATIVE) for who in names]
                yield line(outcome.ranks, show_bytes(size), show_seconds(1e-6 * median(native)), *ratios)
        yield ""


def plot_links(outcomes: Outcomes) -> Iterator[str]:
    """Yield a line of links to the pictures for each MPI."""
    for mpi, group in groupby((each for each in outcomes if each.plotted), key=lambda outcome: outcome.mpi):
        links = (f"[{one.ranks} ranks](plots/{one.name}.svg)" for one in group)
        yield f"- Plots for {MPIS[mpi]}: {', '.join(links)}"


def memory_table(outcomes: Outcomes) -> Iterator[str]:
    """By how much each algorithm raised the ranks' peak memory."""
    yield from head("", "ranks", "bytes", "algorithm", "grew by, the least", "the most")
    for outcome in outcomes:
        for row in outcome.rows:
            ends = [f"{end(row['growth_bytes']) / MIB:.1f} MiB" for end in (min, max)]
            yield line(MPIS[outcome.mpi], outcome.ranks, show_bytes(row["size"]), row["algorithm"], *ends)


def overlap_table(outcomes: Outcomes) -> Iterator[str]:
    """What of an all-reduce hides behind a computation that takes about as long."""
    yield from head(
        "", "ranks", "bytes", "algorithm", "alone", "computation", "both, asked", "hidden", "never asked", "hidden"
    )
    for outcome in outcomes:
        for row in outcome.rows:
            cells = [show_seconds(1e-6 * row[f"{what}_us"]) for what in ("communication", "computation")]
            for how in ("asked", "unasked"):
                cells += [show_seconds(1e-6 * row[f"{how}_us"]), f"{row[f'{how}_overlap']:.0f} %"]
            yield line(MPIS[outcome.mpi], outcome.ranks, show_bytes(row["size"]), label(row), *cells)


def training_table(outcomes: Outcomes) -> Iterator[str]:
    """A step alone, and what synchronising it adds."""
    yield from head("", "ranks", "network", "parameters", "a step alone", "gloo adds", "ours adds", "ours / gloo")
    for outcome in outcomes:
        for row in outcome.rows:
            if row["algorithm"] == "local":
                costs = added(outcome, row["model"])
                alone = show_seconds(1e-6 * median([*chain(*row["repeats_us"])]))
                cells = [f"{1e-3 * costs[who]:.2f} ms" for who in ("gloo", "ours")]
                ratio = f"{costs['ours'] / costs['gloo']:.2f}" if costs["gloo"] > 0 else "-"
                yield line(MPIS[outcome.mpi], outcome.ranks, row["model"], f"{row['size']:,}", alone, *cells, ratio)


def hooks_table(outcomes: Outcomes) -> Iterator[str]:
    """What synchronising adds to a step for each parameter tensor."""
    yield from head("", "ranks by node", "gloo adds", "ours adds", "ours / gloo")
    for outcome in outcomes:
        costs, tensors = added(outcome, "tiny"), outcome.rows[0]["size"]
        cells = [f"{costs[who] / tensors:.1f} us" for who in ("gloo", "ours")]
        ratio = f"{costs['ours'] / costs['gloo']:.2f}" if costs["gloo"] > 0 else "-"
        yield line(MPIS[outcome.mpi], outcome.variant, *cells, ratio)


def backend_tables(outcomes: Outcomes) -> Iterator[str]:
    """Each size over either backend, and what synchronising adds to a step."""
    ways = ("hpcdl", "hpcdl, a work", "gloo", "gloo, a work")
    yield from head("", "ranks", "bytes", *ways, "gloo / hpcdl")
    for outcome in outcomes:
        for size in backend_sizes(outcome):
            times = [backend_us(outcome, size, who) for who in ways]
            cells = [show_seconds(1e-6 * time) for time in times]
            yield line(MPIS[outcome.mpi], outcome.ranks, show_bytes(size), *cells, f"{times[2] / times[0]:.2f}")
    yield ""
    yield from head("", "ranks", "a step alone", "gloo adds", "hpcdl adds", "hpcdl / gloo")
    for outcome in outcomes:
        costs = added(outcome, "mlp")
        (alone,) = (row["repeats_us"] for row in outcome.rows if row["algorithm"] == "local")
        cells = [show_seconds(1e-6 * median([*chain(*alone)])), *(f"{1e-3 * costs[who]:.1f} ms" for who in ways[2::-2])]
        yield line(MPIS[outcome.mpi], outcome.ranks, *cells, f"{costs['hpcdl'] / costs['gloo']:.2f}")


def head(*names: str) -> list[str]:
    """The first two lines of a table."""
    return [line(*names), "|---:" * len(names) + "|"]


def line(*cells: object) -> str:
    """A line of a table."""
    return f"| {' | '.join(cell if isinstance(cell, str) else format_cell(cell) for cell in cells)} |"


class Section(NamedTuple):
    """What is said of a set."""

    title: str
    text: str
    tables: Callable[[Outcomes], Iterator[str]]


SECTIONS = {
    "shared": Section(
        "Shared arrays",
        "`shared` as a plan on arrays of `hpcdl.empty` (`shared@shared`), in place. `floor` is the same adds and "
        "copies without synchronisation, times ranks / cores where ranks outnumber cores, plus two barriers; `gloo` "
        "is torch.distributed's all_reduce in the same ranks. Once the buffers do not fit the last-level cache, memory "
        "bandwidth is the limit, and `shared` takes what `floor` takes. With more ranks than cores, times include the "
        "scheduler's; `floor` is timed without it, and cannot be reached there.",
        ratio_tables,
    ),
    "private": Section("Private arrays", "Plain calls on ordinary NumPy arrays, in place.", ratio_tables),
    "small": Section(
        "Short messages",
        "On ordinary arrays, bound once as a plan, and as plain calls with their agreement; under MPI's thread levels, "
        "which change its speed. On more ranks than cores `single` is not measured: MPICH then takes milliseconds.",
        ratio_tables,
    ),
    "hosts": Section(
        "Between hosts",
        "Four hosts in network namespaces of one machine, 1 or 2 ranks each, whose links carry 1 Gbit/s; plans, in "
        "place. `@shared` is on arrays of `hpcdl.empty`.",
        ratio_tables,
    ),
    "memory": Section(
        "Memory",
        "By how much the first all-reduce of a private array raises a rank's peak resident size.",
        memory_table,
    ),
    "overlap": Section(
        "Overlap",
        "An all-reduce in flight, a computation that takes about as long, and both at once; while it computes, the "
        "program asks for the all-reduce's end some 50 times, or never.",
        overlap_table,
    ),
    "training": Section(
        "Training steps",
        "A step of SGD on a batch of 64 a rank: alone, under torch's DistributedDataParallel over gloo and under ours, "
        "in turns in the same ranks, one thread each. What synchronising adds is the median difference to the step "
        "alone, the best of three repeats. `mlp` is 784-2048-2048-2048-10, `cnn` 60 small convolutions.",
        training_table,
    ),
    "hooks": Section(
        "Host time for a parameter tensor",
        "What synchronising adds to a step of a network of 600 tensors so small that only the host's work counts, "
        "divided by their number. A step alone, under torch's DistributedDataParallel over gloo and under ours take "
        "turns in the same ranks; a figure is the median difference to the step alone, the best of three repeats. "
        "With `HPCDL_NODES=1+1` the two ranks act as two nodes, and the buckets overlap backward. The model fills one "
        "bucket; with several, the hooks also poll and cost more. Both wrappers have `gradient_as_bucket_view=True`, "
        "which saves a copy.",
        hooks_table,
    ),
    "backend": Section(
        "The backend of torch.distributed",
        "dist.all_reduce of float32 over the backend `hpcdl` and over gloo, called and as a work that is waited for, "
        "in turns in the same ranks: medians, the best of three repeats; short ones up to 20 times in a row. And a "
        "step of the network `mlp` as above under torch's own DistributedDataParallel over either.",
        backend_tables,
    ),
}


PUBLISHED = ("memory", "hooks")
"""The sets of the page in results/. What the others measure, speed.md, steps.md and torchrun.md have."""

SCOPE = (
    "What does hpcdl cost on one node, in memory and in the host's time? For its speed, read [speed against MPI]"
    "(speed.md), [training steps between hosts](steps.md) and [under torchrun](torchrun.md). "
    "[standard.json](standard.json) has each case."
)
READING = (
    "A sum of float32. The competitors take turns in one run; a ratio is the median of the rounds' ratios, a time the "
    "median of the slowest rank's. MPI_Allreduce is called through mpi4py, at its default thread level, `multiple`, "
    "and the better of its in-place and out-of-place forms counts. Every result is checked, element by element. "
    "Calls are timed in blocks of about 20 ms. Ranks that share cores leave the barrier before a block up to a "
    "millisecond apart, which would dominate a shorter one."
)


def data(outcomes: Outcomes) -> str:
    """Return standard.json: a line for each case, with the median in place of its rounds."""
    lines = []
    for outcome in outcomes:
        for row in outcome.rows:
            case = {"set": outcome.set, "mpi": outcome.mpi, "ranks": outcome.ranks, "variant": outcome.variant, **row}
            if times := case.pop("rounds_us", None) or [*chain(*case.pop("repeats_us", ()))]:
                case["time_us"] = median(times)
            lines.append(json.dumps({name: round(v, 3) if isinstance(v, float) else v for name, v in case.items()}))
    return "[\n" + ",\n".join(lines) + "\n]\n"


def write(outcomes: Outcomes, remarks: str, *, short: bool = False) -> str:
    """Return standard.md. The `short` one has only the `PUBLISHED` sets, and no summary."""
    outcomes = [outcome for outcome in outcomes if outcome.set in PUBLISHED or not short]
    measured = [outcome for outcome in outcomes if outcome.rows]
    if short:
        lines = ["# Memory and host time", "", wrapped(SCOPE), "", *introduction(measured)]
    else:
        lines = ["# All-reduce algorithms and training steps", "", *introduction(measured)]
        lines += [wrapped(READING), "", *summary(measured), ""]
    for name in PUBLISHED if short else SECTIONS:
        section = SECTIONS[name]
        mine = [outcome for outcome in outcomes if outcome.set == name]
        some = [outcome for outcome in mine if outcome.rows]
        effort = dict.fromkeys(outcome.header["rounds"] for outcome in some if "rounds" in outcome.header)
        text = f"{section.text} Rounds: {'; '.join(effort)}." if effort else section.text
        lines += [f"## {section.title}", "", wrapped(text), "", *failures(mine)]
        if some:
            lines += [*section.tables(some), "", *plot_links(some), ""]
    lines += ["## Notes", "", remarks.strip()]
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).rstrip() + "\n"


def updated_page(page: str, outcomes: Outcomes) -> str:
    """Return the short standard.md with the sections of these outcomes' sets replaced."""
    sets = {outcome.set for outcome in outcomes}
    old, new = (_by_title(text) for text in (page, write(outcomes, "", short=True)))
    for name in sets:
        run = next((each for each in outcomes if each.set == name and each.rows), None)
        when = f"\nMeasured on {run.header['date']}, at commit {run.header['commit']}: {run.machine}.\n" if run else ""
        old[SECTIONS[name].title] = new[SECTIONS[name].title] + when
    return "\n## ".join(old[title] for title in new if title in old)


def _by_title(page: str) -> dict[str, str]:
    """Return the page's parts in order, each beginning with its title."""
    return {part.partition("\n")[0]: part for part in page.split("\n## ")}


def updated_data(text: str, outcomes: Outcomes) -> str:
    """Return standard.json with the cases of these outcomes' sets replaced."""
    sets = {outcome.set for outcome in outcomes}
    cases = [case for case in json.loads(text) if case["set"] not in sets] + json.loads(data(outcomes))
    return "[\n" + ",\n".join(map(json.dumps, sorted(cases, key=lambda case: PUBLISHED.index(case["set"])))) + "\n]\n"


def introduction(measured: Outcomes) -> Iterator[str]:
    """When, where, and with what."""
    headers = [outcome.header for outcome in measured]
    if not headers:
        yield "Nothing was measured.\n"
        return
    dates = sorted(header["date"] for header in headers)
    commits = ", ".join(sorted({header.get("commit", "unknown") for header in headers}))
    yield f"Made by `make bench NAME=standard` from {dates[0]} to {dates[-1]}, at commit {commits}.\n"
    machines = dict.fromkeys(outcome.machine for outcome in measured)
    versions = {name: version for header in headers for name, version in header["versions"].items()}
    software = [*dict.fromkeys(header["mpi"] for header in headers), *(f"{name} {versions[name]}" for name in versions)]
    yield wrapped(f"{'; '.join(machines)}. {', '.join(software)}; no tuning table.") + "\n"


def wrapped(text: str, indent: str = "") -> str:
    """In lines of 120 characters; the later ones indented."""
    return fill(text, 120, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


def failures(outcomes: Outcomes) -> Iterator[str]:
    """What was not measured, and why."""
    if not outcomes:
        yield "This set was not run.\n"
    reasons: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.problem:
            which = f"{MPIS[outcome.mpi]} on {outcome.ranks} ranks {outcome.variant}".strip()
            reasons.setdefault(outcome.problem, []).append(which)
    for problem, those in reasons.items():
        yield wrapped(f"Not measured: {', '.join(those)}: {problem}.") + "\n"
