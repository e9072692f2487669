"""Time short all-reduces by ring, halving and binary_blocks between hosts, and write results/named.md. Needs root.

Each job replaces its own entry in results/named.json, so jobs can be measured separately.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple
from unittest.mock import patch

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import MPIS, congestion, table
from benchmarks.speed.collectives.run import LAYOUTS, Job, measure, unavailable
from benchmarks.speed.named.rounds import calls, nodes_of, rounds
from benchmarks.speed.scale.run import sizes_of
from hpcdl.tuning.units import show_bytes

HERE = Path(__file__).resolve().parent
ROWS = {"ring": "ring", "fresh_halving": "halving", "binary_blocks": "binary_blocks"}
"""The rows of speed/map.py, with their algorithms."""
SIZES, LONGER = (16, 1 << 10, 16 << 10), 64 << 10
"""The sizes of the speed map below 256 KiB, over which the means are taken; and one more for the same algorithm."""
SAME = {"ring": ["ring"], "rabenseifner": ["fresh_halving", "binary_blocks"]}
"""Open MPI's algorithms, with our rows that send the same messages on 4 ranks."""
PEERS = ("mpich", "openmpi")


class Race(NamedTuple):
    """A job, and the algorithm that Open MPI must take in it; empty for MPI's own choice."""

    job: Job
    forced: str = ""

    @property
    def key(self) -> str:
        """The name of its entry in the results."""
        return f"{self.job.mpi} {self.job.ranks} {self.forced or 'default'}"

    @property
    def variables(self) -> dict[str, str]:
        """Open MPI's settings. `han` has a higher priority than `tuned`, and would ignore the algorithm."""
        settings = {"coll": "^han", "coll_tuned_use_dynamic_rules": "1", "coll_tuned_allreduce_algorithm": self.forced}
        return {f"OMPI_MCA_{name}": value for name, value in settings.items() if self.forced}


def races() -> Iterator[Race]:
    """Yield the complete set."""

    def command(rows: Iterable[str], sizes: Iterable[int], seconds: float) -> str:
        return f"map.py --rows {','.join(rows)} --sizes {','.join(map(str, sizes))} --seconds {seconds}"

    for forced, rows in SAME.items():
        yield Race(Job("hosts", "openmpi", command(rows, (*SIZES, LONGER), 1), "4x1", variant="500 us"), forced)
    for ranks, link in LAYOUTS:
        for mpi in PEERS:
            yield Race(Job("hosts", mpi, command(ROWS, SIZES, 0.25), ranks, variant=link))


def ratios(entry: Mapping[str, Any]) -> list[float]:
    """Return an entry's ratios at the sizes of the speed map."""
    return [cell["ratio"] for cell in entry["results"] if cell["size"] in SIZES]


def mean(entries: Iterable[Mapping[str, Any]]) -> str:
    """Format the geometric mean over these entries."""
    found = [ratio for entry in entries for ratio in ratios(entry)]
    return f"{geometric_mean(found):.2f}" if found else "not measured"


def cells(entry: Mapping[str, Any]) -> Iterator[list[str]]:
    """Yield a row for each algorithm: its name, its counted rounds, and the ratio with our time at each size."""
    sizes = sizes_of(entry["ranks"])
    for row, name in ROWS.items():
        found = [f"{cell['ratio']:.2f} ({cell['us']:.0f})" for cell in entry["results"] if cell["row"] == row]
        if found:
            checked, alone = rounds(*calls(name, nodes_of(sizes), max(SIZES) // 4))
            yield [f"`{name}`", f"{checked} / {alone}", *found]


def page(entries: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the text of named.md."""
    measured = {race: entries[race.key] for race in races() if "results" in entries.get(race.key, {})}
    same = {race: entry for race, entry in measured.items() if race.forced}
    default = [entry for race, entry in measured.items() if not race.forced]
    by_mpi = {mpi: [entry for entry in default if entry["mpi"] == mpi] for mpi in PEERS}
    groups = [("Open MPI's same algorithm, 4 hosts 500 us apart", [*same.values()])]
    groups += [(f"{MPIS[mpi]}'s default, all layouts", found) for mpi, found in by_mpi.items()]
    groups += [("both defaults", default)]
    summary = []
    for name, found in groups:
        each = [ratio for entry in found for ratio in ratios(entry)]
        summary += [[name, mean(found), f"{sum(r > 1 for r in each)} of {len(each)}", f"{max(each, default=0):.2f}"]]
    head = ["algorithm", "rounds", *map(show_bytes, SIZES)]
    missing = (race.key for race in races() if race not in measured)
    problems = [f"- {key}: {entries.get(key, {}).get('problem', 'not measured')}\n" for key in missing]
    return (
        (HERE / "template.md")
        .read_text(encoding="utf-8")
        .format(
            commit=", ".join(sorted({entry["commit"] for entry in measured.values()})),
            machine="; ".join(sorted({entry["machine"] for entry in measured.values()})),
            congestion=congestion(measured.values()),
            summary=table(["against", "geometric mean", "cells slower", "worst"], summary),
            problems="".join(["\n", *problems]) if problems else "",
            same=table(
                ["Open MPI's", *head, show_bytes(LONGER)],
                ([f"`{race.forced}`", *row] for race, entry in same.items() for row in cells(entry)),
            ),
            default=table(
                ["hosts", "link", "against", *head],
                ([each["ranks"], each["variant"], MPIS[each["mpi"]], *row] for each in default for row in cells(each)),
            ),
        )
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Measure the chosen jobs, and write the page. Return 1 if one has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    keys = [race.key for race in races()]
    parser.add_argument("--only", nargs="*", choices=keys, default=keys, help="these jobs; none only writes the page")
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where to write")
    options = parser.parse_args(argv)
    options.folder.mkdir(parents=True, exist_ok=True)
    file, failed = options.folder / "named.json", False
    entries = json.loads(file.read_text()) if file.exists() else {}
    for race in (race for race in races() if race.key in options.only):
        if reason := unavailable(race.job):
            print(f"{race.key}: skipped, {reason}", flush=True)
            continue
        with tempfile.TemporaryDirectory() as scratch, patch.dict(os.environ, race.variables):
            entries[race.key] = entry = measure(race.job, [], Path(scratch))
        failed |= "problem" in entry
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(entries.items()))
        file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        print(f"{race.key}: {entry.get('problem') or mean([entry])}", flush=True)
    file.with_suffix(".md").write_text(page(entries), encoding="utf-8")
    print(f"wrote {file.with_suffix('.md')}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
