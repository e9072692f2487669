"""Time long all-reduces and broadcasts on even and uneven links beside gloo, and write results/stream.md. Needs root.

Each job replaces its own entry in results/stream.json, so jobs can be measured separately.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from benchmarks.reporting import commit, table  # noqa: E402
from benchmarks.speed.standard.report import MPIS  # noqa: E402
from benchmarks.speed.standard.run import FOLDERS, ROOT, Hosts, machine_with_hosts, missing, run, variables  # noqa: E402

GLOO = {"MASTER_ADDR": "10.77.0.1", "MASTER_PORT": "29611", "GLOO_SOCKET_IFNAME": "eth0"}
UNSHAPED = 0
LINKS = {100: (2, 5), 1000: (25, 3), UNSHAPED: (44, 21)}
"""For each rate in Mbit/s: the vector's MiB, and the timed calls."""
CASES = {
    "equal": "equal links",
    "bfloat16": "bfloat16",
    "slow": "one host at half rate",
    "late": "one rank 150 ms late, from its arrival",
    "recovered": "equal links again, after the slow host",
    "broadcast": "broadcast",
    "asleep": "`iallreduce` of 64 MiB while the rank sleeps, over hpcdl's blocking call",
}
INTRODUCTION = """# Long vectors on even and uneven links

hpcdl's default all-reduce and broadcast beside gloo's, in turns in the same processes, with one rank on each host.
The hosts are **emulated**: network namespaces on one machine, joined by TCP, with each link limited both ways by
a token bucket of 128 KiB. All ranks share the machine's cores. Unshaped links are as fast as the cores can run TCP, and
there each rank is bound to a core of its own. hpcdl gets no hint, and has 5 to 8 untimed calls to notice a change.
The data is normally distributed, which [the lossless code](coding.md) shortens a little.
Written by `make bench NAME=stream` (root).

Each cell is hpcdl's median time over gloo's, with both in milliseconds. Less than 1 is faster than gloo.
"""


def measure(mbit: int, count: int, mpi: str, more: list[str]) -> dict[str, Any]:
    """Run one job, and return its entry. Raise RuntimeError if it fails."""
    (mebibytes, repeats), bin_dir = LINKS[mbit], ROOT / FOLDERS[mpi] / "bin"
    with tempfile.TemporaryDirectory() as folder, Hosts(count, f"{mbit}mbit" * bool(mbit), both_ways=True) as hosts:
        output = Path(folder) / "found.json"
        line = [str(bin_dir / "python"), "-m", "mpi4py", str(HERE / "ranks.py"), f"--output={output}"]
        line += [f"--mbit={mbit}", f"--bytes={mebibytes << 20}", f"--repeats={repeats}", *more]
        line = hosts.mpiexec(
            mpi, bin_dir, 1, line, extra=["--bind-to", "none"] * (mpi == "openmpi"), own_cores=not mbit
        )
        if problem := run(line, variables(mpi) | GLOO | {"PYTHONPATH": str(ROOT / "src")}):
            raise RuntimeError(problem)
        cases = json.loads(output.read_text())
    return {
        "mbit": mbit,
        "hosts": count,
        "mpi": mpi,
        "machine": machine_with_hosts(),
        "commit": commit(),
        "cases": cases,
    }


def cell(found: dict[str, Any] | None) -> str:
    """Format one case of one job."""
    if found is None:
        return ""
    ours, theirs = median(found["hpcdl"]), median(found.get("gloo") or found["blocking"])
    return f"**{ours / theirs:.2f}** ({1e3 * ours:.0f} / {1e3 * theirs:.0f})"


def has_right_bits(entry: dict[str, Any]) -> bool:
    """Return whether all results are the plain loop's, and those of float32 sums the same in all cases."""
    sums = {found["crc"] for case, found in entry["cases"].items() if case not in ("bfloat16", "broadcast", "asleep")}
    return len(sums) <= 1 and all(found["exact"] for found in entry["cases"].values())


def page(entries: list[dict[str, Any]]) -> str:
    """Return the text of stream.md."""
    parts = [INTRODUCTION]
    for mbit, (mebibytes, repeats) in LINKS.items():
        if jobs := [entry for entry in entries if entry["mbit"] == mbit]:
            rows = [[name, *(cell(job["cases"].get(case)) for job in jobs)] for case, name in CASES.items()]
            rows = [row for row in rows if any(row[1:])]
            bits = ["yes" if has_right_bits(job) else "**no**" for job in jobs]
            rows.append(["always the bits of a float32 loop over the ranks, rounded once", *bits])
            head = ["case", *(f"{job['hosts']} hosts, {MPIS[job['mpi']]}" for job in jobs)]
            link = f"at {mbit} Mbit/s" if mbit else "on unshaped links"
            parts.append(f"## {mebibytes} MiB {link}, medians of {repeats}\n\n{table(head, rows)}\n")
    where = sorted({f"{entry['machine']}, at commit {entry['commit']}" for entry in entries})
    return "\n".join([*parts, f"Measured on {'; '.join(where)}.\n"])


def main() -> int:
    """Measure the chosen jobs and write the page. Return 1 if any result has other bits than it should."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", nargs="+", type=int, choices=LINKS, default=[*LINKS], help="0: unshaped")
    parser.add_argument("--hosts", nargs="+", type=int, help="(4 and 6; 2 on unshaped links)")
    parser.add_argument("--mpi", nargs="+", choices=FOLDERS, default=["mpich", "openmpi"])
    parser.add_argument("--cases", nargs="+", choices=CASES)
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where to write")
    options = parser.parse_args()
    if reason := missing():
        parser.error(reason)
    file = options.folder / "stream.json"
    entries = json.loads(file.read_text()) if file.exists() else {}
    layouts = [(mbit, count) for mbit in options.mbit for count in options.hosts or ([4, 6] if mbit else [2])]
    for (mbit, count), mpi in product(layouts, options.mpi):
        key = f"{f'{mbit} Mbit/s' if mbit else 'unshaped'}, {count} hosts, {mpi}"
        entries[key] = entry = measure(mbit, count, mpi, ["--cases", *options.cases] if options.cases else [])
        print(f"{key}:", "; ".join(f"{case} {cell(found)}" for case, found in entry["cases"].items()), flush=True)
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(entries.items()))
        file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    known = [entries[key] for key in sorted(entries)]
    file.with_suffix(".md").write_text(page(known), encoding="utf-8")
    return int(not all(map(has_right_bits, known)))


if __name__ == "__main__":
    sys.exit(main())
