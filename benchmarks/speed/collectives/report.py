"""Write the page speed.md from the entries of results/speed.json."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import MPIS, Summary, congestion, summary_table, wrapped
from benchmarks.speed.collectives.picture import Band, Cells, show_ratio
from benchmarks.speed.collectives.rows import (
    FABRIC_RUNS,
    LONG_BYTES,
    LONG_ONLY,
    MAP,
    OWN,
    RAGGED,
    SUMS,
    TRANSPOSE_BYTES,
    TRANSPOSES,
    WITH_OUT,
)
from benchmarks.speed.scale.run import sizes_of
from hpcdl.tuning.units import show_bytes

Entry = Mapping[str, Any]
CODING = "../../docs/collectives/algorithms.md#lossless-coding"
MIB = 1 << 20
SMALL = 16 << 10
SUMMARY = ("geometric mean", "cells slower", "worst")
MARGIN = 1.1
"""The factor from which a difference between two launches is listed."""

NAMED_ALGORITHMS = ("ring", "halving", "binary_blocks")
AUTO = "Collectives by the default algorithm / MPI's own"
SHORT = f"Ring, halving and binary blocks below {show_bytes(LONG_BYTES)} / MPI's all-reduce, which takes fewer rounds"
LONG = f"Ring, halving and binary blocks from {show_bytes(LONG_BYTES)} / MPI's all-reduce"
GIGABIT = "Long collectives by the default algorithm at 1 Gbit/s / MPI's own"
FUNNELED = "Collectives by the default algorithm / MPICH at the thread level `funneled`"
"""The rows of the summary."""
SUMMARY_METHOD = (
    "Each figure is a geometric mean. Two nodes are hosts that talk by plain TCP, with no limit on the rate unless the "
    "row names one. Two ranks have a core each. Four ranks share the two cores, which can slow an MPI that spins more "
    "than hpcdl. The default thread level of mpi4py turns off MPICH's shared-memory "
    "collectives, and `funneled` turns them on. "
    "A case is one call at one size under one MPI. The summary counts the calls of the maps below and those of "
    "[Other calls](#other-calls) that are compared with MPI, and keeps the named algorithms apart, so its means "
    "differ from those of the maps. Between hosts `halving` was not timed; on 2 or 4 ranks `binary_blocks` sends the "
    "same messages."
)
FURTHER_PARTS = {
    "pair": "`auto` and `ring` over MPI's all-reduce between 2 hosts of 1 rank, at many sizes from 16 KiB to 32 MiB",
    "over_equal": "the `v` calls over hpcdl's own calls with equal pieces, of 64 B to 32 KiB each",
    "spellings": "calls on 8 bytes as mpi4py programs spell them, over their plainest spelling",
}
THREAD_LEVEL = (
    "Unless marked, this page has mpi4py's default level, `multiple`, which turns off MPICH's shared-memory "
    'collectives. `make bench ARGS="--only funneled"` times MPICH with them.'
)
METHOD = (
    "hpcdl and MPI (through mpi4py) take turns in the same processes, in blocks of up to 200 calls. A time is the "
    "median over at least three blocks, on the slowest rank. Data is non-zero, finite and never denormal, and is "
    "refilled outside the timing. In float32 it is normally distributed, as gradients are. "
    "Every element is checked after the first call and after the last block. A size is "
    "that of the whole array, in float32 unless stated. MPI has no 16-bit sums, so float32 of as many bytes stands in. "
    "A new (`fresh`) array is a new view at each call; a new tensor is a clone, and cloning is timed on both sides."
)


def table(titles: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (titles, ["---"] * len(titles), *rows))


def of(entries: Sequence[Entry], *parts: str) -> list[Entry]:
    """Return the entries of these parts that have results."""
    return [entry for entry in entries if entry["part"] in parts and "results" in entry]


def suffix(entry: Entry) -> str:
    """Return what marks a figure that was measured without the native kernel."""
    return ", `HPCDL_KERNEL=0`" if entry["code"] == "no kernel" else ""


def mean(cells: Cells) -> str:
    """Return the geometric mean of the cells' ratios."""
    return show_ratio(geometric_mean(cell["ratio"] for cell in cells))


def listed(cells: Cells) -> str:
    """List cells by row, with their sizes and ratios."""
    rows = [
        f"`{row.removeprefix('rotating_')}` "
        + ", ".join(f"{show_bytes(cell['size'])} ({show_ratio(cell['ratio'])})" for cell in some)
        for row, some in groupby(cells, lambda cell: cell["row"])
    ]
    return "; ".join(rows) or "none"


def summary(cells: Cells) -> list[str]:
    """Return the columns of `SUMMARY`."""
    slower = sum(cell["ratio"] > 1 for cell in cells)
    return [mean(cells), f"{slower} of {len(cells)}", listed([max(cells, key=lambda cell: cell["ratio"])])]


def call_of(cell: Entry) -> str:
    """Return the call or algorithm that a cell times, whatever its arrays and its root."""
    return str(cell["row"]).removeprefix("rotating_").removeprefix("fresh_")


def summary_label(cell: Entry) -> str:
    """Return the row of the summary to which a cell belongs, or "" if it compares two calls of hpcdl."""
    if cell["row"] in OWN:
        return ""
    if call_of(cell) not in NAMED_ALGORITHMS:
        return AUTO
    return SHORT if cell["size"] < LONG_BYTES else LONG


def ratios_of(entries: Sequence[Entry], label: str) -> list[float]:
    """Return the ratios of the cells that belong to a row of the summary."""
    return [cell["ratio"] for entry in entries for cell in entry["results"] if summary_label(cell) == label]


def summary_ratios(entries: Sequence[Entry]) -> Summary:
    """Return the cases of the summary's layouts without added latency, over all MPIs and then for each."""
    current = [entry for entry in entries if entry["code"] == "current"]

    def by_layout(label: str, some: Sequence[Entry]) -> list[list[float]]:
        return [ratios_of([each for each in some if each["ranks"] == ranks], label) for ranks in ("2", "2x1", "2x2")]

    maps = [entry for entry in of(current, "map", "hosts") if entry["variant"] in ("", "TCP")]
    rows = {label: by_layout(label, maps) for label in (AUTO, SHORT, LONG)}
    rows[GIGABIT] = by_layout(AUTO, of(current, "long"))
    for mpi, name in MPIS.items():
        rows[AUTO.replace("MPI's own", name)] = by_layout(AUTO, [entry for entry in maps if entry["mpi"] == mpi])
    return rows | {FUNNELED: by_layout(AUTO, of(current, "funneled"))}


def overview(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the picture and its summary."""
    rows = []
    for entry in of(entries, "funneled", "map"):
        cells = [cell for cell in entry["results"] if cell["row"] in MAP]
        auto = [cell for cell in cells if cell["row"] not in ("ring", "binary_blocks")]
        gaps = [cell["us"] - cell["baseline_us"] for cell in auto if cell["size"] < SMALL]
        large = sorted((cell for cell in auto if cell["size"] >= SMALL), key=lambda cell: cell["ratio"])
        slower, gap = sum(cell["ratio"] > 1 for cell in cells), f"{max(gaps):+.1f} us" if gaps else "-"
        peer = f"{MPIS[entry['mpi']]}, `{entry['header']['thread_level']}`"
        rows.append([peer, mean(cells), len(cells) - slower, slower, gap, listed(large[-1:])])
    if rows:
        yield "## Two ranks on one host"
        yield "![hpcdl's time over MPI's, by call and size](speed-map.svg)"
        worst = [f"worst of `auto` {side} {show_bytes(SMALL)}" for side in ("below", "from")]
        yield table(["against, at thread level", "geometric mean", "cells faster", "cells slower", *worst], rows)
        yield wrapped(THREAD_LEVEL)


def is_in_map(cell: Entry) -> bool:
    """Return whether a cell between hosts counts in the map."""
    return cell["row"].removesuffix("_out") not in LONG_ONLY or cell["size"] >= LONG_BYTES


def layout(*entries: Entry) -> str:
    """Return in words the hosts and the link that these entries share."""
    ranks, link = entries[0]["ranks"], entries[0]["variant"]
    sizes = sizes_of(ranks)
    each = f"{sizes[0]} rank{'s' * (sizes[0] > 1)}" if len(set(sizes)) == 1 else f"{ranks} ranks"
    return f"{len(sizes)} hosts of {each}, {'plain TCP' if link == 'TCP' else f'{link} apart'} ({congestion(entries)})"


def between_hosts(entries: Sequence[Entry], ranks: str, link: str) -> Band:
    """Return the map of one layout."""
    found = [each for each in of(entries, "hosts") if (each["ranks"], each["variant"]) == (ranks, link)]
    panels = [(MPIS[each["mpi"]], [*filter(is_in_map, each["results"])]) for each in found]
    return layout(*found) if found else "", panels


def hosts(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the picture between hosts, and a line for each layout and MPI."""
    rows = []
    for entry in of(entries, "hosts"):
        cells = [*filter(is_in_map, entry["results"])]
        named = [cell for cell in entry["results"] if not is_in_map(cell)]
        where = layout(entry), show_bytes(max(cell["size"] for cell in cells))
        rows.append([*where, MPIS[entry["mpi"]], *summary(cells), mean(named) if named else "-"])
    if rows:
        yield "## Between hosts"
        yield "![hpcdl's time over MPI's between hosts, by layout, call and size](speed-hosts.svg)"
        yield table(["hosts", "up to", "against", *SUMMARY, "short by name"], rows)
        yield wrapped(
            "Hosts are network namespaces on one machine, so all ranks share its cores, and with them the switch that "
            "delays each frame. CUBIC and BBR name TCP's congestion control: CUBIC is Linux's usual one, and under BBR "
            "hpcdl's long messages can stall. "
            "The root of the broadcast rotates. MPI's root does not wait for the other ranks, "
            "whereas hpcdl's waits for the consistency check; "
            "`benchmarks/speed/collectives/broadcast_floor.c` measures the least "
            "that this can cost. The last column is the geometric mean of "
            f"`ring` and `binary_blocks` below {show_bytes(LONG_BYTES)}, which are not in the map: they take "
            "[more rounds than MPI's choice](named.md)."
        )


def on_fabric(entries: Sequence[Entry]) -> list[tuple[str, Cells]]:
    """Return each MPI's map on the stand-in for a fabric: the median of each cell over the runs."""
    ratios: dict[str, dict[tuple[str, int], list[float]]] = {}
    for entry in of(entries, "fabric"):
        for cell in filter(is_in_map, entry["results"]):
            ratios.setdefault(entry["mpi"], {}).setdefault((cell["row"], cell["size"]), []).append(cell["ratio"])
    return [
        (MPIS[mpi], [{"row": row, "size": size, "ratio": median(runs)} for (row, size), runs in cells.items()])
        for mpi, cells in ratios.items()
    ]


def fabric(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the picture of the stand-in for a fabric, and its summary."""
    rows = []
    for mpi, every in on_fabric(entries):
        for sums, left_out in (("with `out`", SUMS), ("in place", WITH_OUT)):
            cells = [cell for cell in every if cell["row"] not in left_out]
            long = sorted((cell for cell in cells if cell["size"] >= LONG_BYTES), key=lambda cell: cell["ratio"])
            rows.append([mpi, sums, *summary(cells), listed(long[-1:])])
    if rows:
        yield "## A stand-in for a fast fabric"
        yield wrapped(
            "No real fabric has been timed. MPI's transport inside a node stands in for one, with a microsecond of "
            "latency and one copy of a long message; hpcdl may use only messages (`HPCDL_NODES=1+1 HPCDL_RDMA=1`). "
            f"Unlike an adapter, the receiver's core makes that copy. A cell is the median of {FABRIC_RUNS} launches."
        )
        yield "![hpcdl's time over MPI's on the stand-in, by call and size](speed-fabric.svg)"
        yield table(["against", "sums", *SUMMARY, f"worst from {show_bytes(LONG_BYTES)}"], rows)


def by_call(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield a caption and a table of the rows that are not in the picture, with all MPIs in each cell."""
    ratios = {
        (f"`{cell['row']}`{suffix(entry)}", cell["size"], entry["mpi"]): cell["ratio"]
        for entry in entries
        for cell in entry["results"]
        if cell["row"] not in MAP
    }
    if not ratios:
        return
    rows, sizes, mpis = (list(dict.fromkeys(axis)) for axis in zip(*ratios, strict=True))

    def shown(row: str, size: int) -> str:
        return " / ".join(show_ratio(ratios[row, size, mpi]) if (row, size, mpi) in ratios else "-" for mpi in mpis)

    yield f"Ratios on 2 ranks under {' / '.join(MPIS[mpi] for mpi in mpis)}:"
    yield table(["call", *map(show_bytes, sizes)], ([row, *(shown(row, size) for size in sizes)] for row in rows))


def other_calls(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the rows of the map that are not in the picture."""
    if found := [*by_call(of(entries, "map", "fresh"))]:
        yield from ("## Other calls", *found)
        yield "A row `a/b` compares two calls of hpcdl: `fresh/kept` is a new view at each call against one array."


def further_parts(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield a line for each part whose single cells are left to speed.json."""
    rows = []
    for part, description in FURTHER_PARTS.items():
        if cells := [cell for entry in of(entries, part) for cell in entry["results"]]:
            by_tcp = [entry for entry in of(entries, part) if not entry["ranks"].isdigit()]
            tcp = f" ({congestion(by_tcp)} between hosts)" if by_tcp else ""
            rows.append([f"`{part}`", description + tcp, *summary(cells)])
    if rows:
        yield "## Further comparisons"
        yield "[The data](speed.json) has each cell of these parts. A row counts all MPIs and layouts."
        yield table(["part", "ratio", *SUMMARY], rows)


def coded(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the cells between two hosts in which the lossless code was on."""
    if found := [entry for entry in of(entries, "hosts", "pair") if entry["ranks"] == "2x1"]:
        launches = [
            f"under {MPIS[entry['mpi']]}, {listed(cells)}"
            for entry in found
            if (cells := [cell for cell in entry["results"] if cell.get("coded")])
        ]
        yield wrapped(
            f"A slow spell of the machine can turn [the lossless code]({CODING}) on, which costs time on so fast a "
            f"link. Between 2 hosts of 1 rank it was on in these cells: {'; '.join(launches) or 'none'}."
        )


def limited(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the long all-reduces that name an algorithm, on a link with a limited rate."""
    if found := of(entries, "limited"):
        link = f"{found[0]['variant']} ({congestion(found)})"
        yield f"Named all-reduces over MPI's default, between hosts of 1 rank that send {link}:"
        titles = [f"`{cell['row'].removeprefix('fresh_')}` {show_bytes(cell['size'])}" for cell in found[0]["results"]]
        rows = (
            [len(sizes_of(each["ranks"])), MPIS[each["mpi"]], *(show_ratio(cell["ratio"]) for cell in each["results"])]
            for each in found
        )
        yield table(["hosts", "against", *titles], rows)


def long_calls(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the long calls by `auto` on a link with a limited rate, with a row for each layout, call and size."""
    found = of(entries, "long")
    rows: dict[tuple[str, str, str], dict[str, str]] = {}
    for entry in found:
        for cell in entry["results"]:
            case = entry["ranks"], f"`{call_of(cell)}`", show_bytes(cell["size"])
            times = f"{cell['us'] / 1e3:.1f} / {cell['baseline_us'] / 1e3:.1f}"
            rows.setdefault(case, {})[entry["mpi"]] = f"{show_ratio(cell['ratio'])} ({times})"
    if rows:
        yield "## Long calls at 1 Gbit/s"
        yield wrapped(
            f"The default algorithm against MPI's own call, between hosts that send 1 Gbit/s ({congestion(found)}). "
            f"In brackets are the milliseconds of hpcdl and of MPI. Sums use [lossless compression]({CODING}) where it "
            "pays. The counts of `allgatherv` change at every call, from half to one and a half times an even share."
        )
        lines = ([*case, *(row.get(mpi, "-") for mpi in MPIS)] for case, row in rows.items())
        yield table(["hosts x ranks", "call", "size", *MPIS.values()], lines)


def with_counts(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the summary and the rows of the calls with counts."""
    rows = []
    for entry in of(entries, "counts"):
        ragged = [cell for cell in entry["results"] if cell["row"] in RAGGED]
        long = [cell for cell in entry["results"] if cell["row"] in TRANSPOSES and cell["size"] >= TRANSPOSE_BYTES]
        groups = ("blocking `v` calls", ragged), (f"`alltoallw` from {show_bytes(TRANSPOSE_BYTES)}", long)
        rows += [[name, MPIS[entry["mpi"]], *summary(cells)] for name, cells in groups if cells]
    if rows:
        yield "## Calls with counts"
        yield wrapped(
            "On one host. The counts of the `v` calls change at every call, from half to one and a half times an even "
            "share; MPI is given all of them, and hpcdl only those that it needs. `alltoallw` transposes a block of "
            "complex128 as a 3-D FFT on slabs or pencils does: MPI with subarray types that are made once, hpcdl with "
            "views that are made at each call."
        )
        yield table(["calls", "against", *SUMMARY], rows)
        yield from by_call(of(entries, "counts"))
    if between := [*by_call(of(entries, "counts_hosts"))]:
        link = f"plain TCP ({congestion(of(entries, 'counts_hosts'))})"
        yield f"The same calls between 2 hosts, by {link}. MPI's gather and scatter wait for no reply."
        yield from between


def figures(entry: Entry) -> Iterator[tuple[str, str]]:
    """Yield the label and value of each figure of a job that is not a map."""
    (row,) = entry["results"]
    if entry["part"] == "lengths":
        first, *_, last = (each / MIB for each in row["growth_bytes"])
        count = row["lengths"]
        yield "sum of a length not seen before, up to 4 KiB", f"{row['us']:.1f} us"
        yield f"memory added after {count // 10:,} / {count:,} lengths", f"{first:.1f} / {last:.1f} MiB"
    elif entry["part"] == "memory":
        label = f"extra peak memory of a {show_bytes(row['size'])} bfloat16 sum, `{row['algorithm']}`"
        yield label, f"{row['growth_bytes'] / MIB:.1f} MiB"
    elif entry["part"] == "instructions":
        label = f"instructions of a 16 B sum, planned / plain, {entry['variant'] or 'one host'}"
        yield label, f"{row['plan']:,.0f} / {row['plain']:,.0f} = {row['plan'] / row['plain']:.2f}"
    elif entry["part"] == "once":
        yield "`Split`, one sum and `Free`: hpcdl / MPI", "{us:.0f} / {baseline_us:.0f} us".format(**row)
    else:
        yield "`fully_shard` step without communication", f"{row['step_ms']:.0f} ms"
        yield "time added to it by hpcdl / by gloo", "{hpcdl_ms:.1f} / {gloo_ms:.1f} ms = {share:.2f}".format(**row)


def costs(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the table of new lengths, memory and sharded training."""
    rows: dict[str, dict[str, str]] = {}
    for entry in of(entries, "lengths", "memory", "once", "fully_shard", "instructions"):
        for label, value in figures(entry):
            rows.setdefault(label + suffix(entry), {})[entry["mpi"]] = value
    if rows:
        yield "## Sharded training, new lengths and memory"
        yield wrapped(
            "On 2 ranks. The step trains 10 million parameters; without communication it runs over torch's fake "
            "process group, which fills outputs by local copies. Memory is resident memory, the most of any rank."
        )
        yield table(["", *MPIS.values()], ([name, *(row.get(mpi, "-") for mpi in MPIS)] for name, row in rows.items()))


def changes(current: Cells, release: Cells) -> Iterator[Entry]:
    """Yield the cells that both have: `ratio` is the change in hpcdl's time, `relative` that in its ratio to MPI."""
    before = {(cell["row"], cell["size"]): cell for cell in release}
    for cell in current:
        if old := before.get((cell["row"], cell["size"])):
            yield {**cell, "ratio": cell["us"] / old["us"], "relative": cell["ratio"] / old["ratio"]}


def against_release(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield a line for each comparison with the release.

    That runs in a separate launch, so single cells are noisy. One is listed if both its time and its ratio to MPI rose.
    """
    runs = {(each["ranks"], each["mpi"], each["code"]): each["results"] for each in of(entries, "ranks")}
    for (ranks, mpi, code), cells in runs.items():
        if code == "current" and (changed := list(changes(cells, runs.get((ranks, mpi, "release"), [])))):
            slower = [cell for cell in changed if min(cell["ratio"], cell["relative"]) > MARGIN]
            yield f"{ranks} ranks, {MPIS[mpi]}: {mean(changed)} of the release's time; slower: {listed(slower)}"


def more_ranks(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the summary of the map on more ranks."""
    rows = []
    for entry in of(entries, "ranks"):
        if entry["code"] == "current":
            cells = entry["results"]
            longest = show_bytes(max(cell["size"] for cell in cells))
            rows.append([entry["ranks"], longest, MPIS[entry["mpi"]], *summary(cells)])
    if rows:
        yield "## More ranks on one host"
        yield "The calls of the map, on ranks that share the machine's cores."
        yield table(["ranks", "up to", "against", *SUMMARY], rows)


def setting(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the dates, hardware and software."""
    if measured := [entry for entry in entries if "results" in entry and entry["code"] != "release"]:
        headers = [entry["header"] for entry in measured]
        days = ", ".join(sorted({header["date"].split()[0] for header in headers}))
        machines = "; ".join(dict.fromkeys(entry["machine"] for entry in measured))
        software = [header["mpi"] for header in headers]
        packages = [package for header in headers for package in header["versions"].items()]
        software += [f"{name} {version}" for name, version in packages if name != "hpcdl"]  # the commits name that
        commits = ", ".join(sorted({entry.get("commit", "unknown") for entry in measured}))
        versions = ", ".join(dict.fromkeys(software))
        yield wrapped(f"Measured on {days} at commit {commits}: {machines}. {versions}; no tuning table.")


def page(entries: Sequence[Entry]) -> str:
    """Return the whole page."""
    failed = [each for each in entries if "problem" in each]
    paragraphs = [
        "# Speed against MPI",
        wrapped(
            "A ratio is hpcdl's time over MPI's: below 1, hpcdl is faster. `make bench` writes this page and "
            "[its data](speed.json); `mpiexec -n 2 python benchmarks/speed/collectives/map.py` prints one map."
        ),
        *setting(entries),
        *(wrapped("Failed: {part}, {mpi}, {ranks} ranks, {code}: {problem}.".format(**each)) for each in failed),
        "## Summary",
        summary_table(summary_ratios(entries)),
        wrapped(SUMMARY_METHOD),
        *overview(entries),
        *hosts(entries),
        *coded(entries),
        *limited(entries),
        *long_calls(entries),
        *fabric(entries),
        *with_counts(entries),
        *other_calls(entries),
        *further_parts(entries),
        *costs(entries),
        *more_ranks(entries),
        "## Method",
        wrapped(METHOD),
    ]
    return "\n\n".join(paragraphs) + "\n"
