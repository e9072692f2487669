"""What `auto` takes on 64 to 2,048 nodes, simulated by SimGrid: python benchmarks/speed/racks/run.py

Writes benchmarks/results/racks.md and .json. Needs smpirun (Debian: libsimgrid-dev), no MPI and no quiet machine.
The whole map takes about ten minutes of one core. Each simulation is cached by its input, so a second run only repeats
those whose schedule has changed.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import subprocess
import sys
from functools import lru_cache
from itertools import product
from pathlib import Path
from statistics import geometric_mean
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit
from hpcdl import collectives
from hpcdl.cli.arguments import count, list_of, parse_bytes
from hpcdl.collectives import Link, Topology
from hpcdl.collectives.timing.topology import SWITCH, Dragonfly, FatTree, Torus
from hpcdl.simulate import simgrid
from hpcdl.tuning.choice import choose_for
from hpcdl.tuning.model import BUILT_IN, Shape, predict
from hpcdl.tuning.table import Table
from hpcdl.tuning.units import show_bytes, show_seconds

HERE = Path(__file__).parent
CABLE_S, BYTE_S = 1e-6, 1e-10
WITHOUT_TOPOLOGY = Table({"between": Link(4 * CABLE_S, BYTE_S, BUILT_IN.between.gamma)})
"""What --latency 4us --bandwidth 10GB/s says."""
RIVALS = ("ring", "circulant", "binary_blocks", "folded", "bine", "bisection", "rings")


class Case(NamedTuple):
    """One cell of the map, with times in seconds."""

    ranks: int
    nbytes: int
    topology: str
    open_mpi: float
    rabenseifner: bool
    """Whether that is the time of Rabenseifner's algorithm, because SimGrid aborted in Open MPI's choice."""
    blind: str
    """What auto takes without the topology."""
    blind_simulated: float
    informed: str
    informed_simulated: float
    informed_predicted: float


def topologies(ranks: int) -> list[Topology]:
    """Return the four networks. SimGrid's dragonfly has no more groups than a chassis has routers."""
    return [SWITCH, FatTree(), Dragonfly(routers=12 if ranks <= 12 * Dragonfly().group else 16), Torus()]


def cluster_of(ranks: int, topology: Topology) -> simgrid.Cluster:
    """Return one rank a node, with free additions: SimGrid does not charge Open MPI's."""
    link = Link(CABLE_S * topology.cables, BYTE_S, 0)
    return simgrid.Cluster((1,) * ranks, topology, link, link)


class Cache(NamedTuple):
    """A folder of simulated times, and whether a missing one is simulated."""

    folder: Path
    fills: bool = True


def cached(replay: simgrid.Replay, cache: Cache) -> float:
    """Return the simulated seconds of a replay. FileNotFoundError if the cache lacks them and does not fill."""
    file = cache.folder / hashlib.sha256(repr(tuple(replay)).encode()).hexdigest()
    if cache.fills and not file.exists():
        file.write_text(repr(simgrid.seconds(replay)))
    return float(file.read_text())


@lru_cache(maxsize=8)
def traces(name: str, ranks: int, nbytes: int) -> simgrid.Replay:
    """Return a replay on one switch, whose traces serve every topology."""
    whole = collectives.schedule(name, ranks, nbytes // simgrid.ITEMSIZE)
    return simgrid.replay_of(whole, cluster_of(ranks, SWITCH))


def simulated(name: str, nbytes: int, cluster: simgrid.Cluster, cache: Cache) -> float:
    """Return the seconds of one of our algorithms."""
    return cached(traces(name, len(cluster.sizes), nbytes)._replace(platform=simgrid.platform(cluster)), cache)


def open_mpi(nbytes: int, cluster: simgrid.Cluster, cache: Cache) -> tuple[float, bool]:
    """Return the seconds of Open MPI's choice, or of its algorithm for long vectors where SimGrid aborts; and which."""
    replay = simgrid.native_replay(nbytes, cluster)
    try:
        return cached(replay, cache), False
    except simgrid.SimGridError, FileNotFoundError:  # an abort is not cached
        return cached(replay._replace(settings=(*simgrid.SETTINGS, "smpi/allreduce:rab_rdb")), cache), True


def measure(ranks: int, nbytes: int, topology: Topology, cache: Cache) -> Case:
    """Simulate Open MPI's all-reduce, and auto's choices without the topology and with it."""
    cluster, shape = cluster_of(ranks, topology), Shape((1,) * ranks, memory=True)
    table = Table({"inside": cluster.intra_node, "between": cluster.inter_node}, topology=topology)
    blind, informed = (choose_for("allreduce", nbytes, shape, table=each) for each in (WITHOUT_TOPOLOGY, table))
    times = {name: simulated(name, nbytes, cluster, cache) for name in {blind, informed}}
    peer = open_mpi(nbytes, cluster, cache)
    predicted = predict(informed, "allreduce", nbytes, shape, "private", table.links)
    return Case(ranks, nbytes, topology.kind, *peer, blind, times[blind], informed, times[informed], predicted)


def table_of(header: list[str], rows: list[list[str]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def rivals(counts: list[int], sizes: list[int], cache: Cache) -> str:
    """Return a table of the fastest algorithm in each case, with its lead over the second."""
    rows = []
    for ranks, nbytes in product(counts, sizes):
        rows.append([str(ranks), show_bytes(nbytes)])
        for topology in topologies(ranks):
            cluster, able = cluster_of(ranks, topology), [name for name in RIVALS if name in collectives.names(ranks)]
            (least, name), (second, _), *_ = sorted((simulated(each, nbytes, cluster, cache), each) for each in able)
            rows[-1].append(f"`{name}` {least / second:.2f}")
    return table_of(["ranks", "size", *(each.kind for each in topologies(1))], rows)


def page(cases: list[Case], missing: list[str], fastest: str, version: str) -> str:
    """Return the results as Markdown."""
    blind = [case.blind_simulated / case.open_mpi for case in cases]
    informed = [case.informed_simulated / case.open_mpi for case in cases]
    errors = [case.informed_simulated / case.informed_predicted for case in cases]
    summary = [
        ["`auto` without the topology / Open MPI: geometric mean", f"{geometric_mean(blind):.2f}"],
        ["the same, worst", f"{max(blind):.2f}"],
        [
            "`auto` with the topology / Open MPI: geometric mean; worst",
            f"{geometric_mean(informed):.2f}; {max(informed):.2f}",
        ],
        ["simulated / predicted, with the topology", f"{min(errors):.2f} to {max(errors):.2f}"],
    ]
    kinds = [each.kind for each in topologies(1)]
    without, with_it = [], []
    for first in range(0, len(cases), len(kinds)):
        row, last = cases[first : first + len(kinds)], first + len(kinds)
        where = [str(row[0].ranks), show_bytes(row[0].nbytes) + " \\*" * any(case.rabenseifner for case in row)]
        cells = [
            f"{ratio:.2f} ({show_seconds(case.blind_simulated)})"
            for case, ratio in zip(row, blind[first:last], strict=True)
        ]
        without.append([*where, f"`{row[0].blind}`", *cells])
        with_it.append(
            [*where, *(f"`{case.informed}` {error:.2f}" for case, error in zip(row, errors[first:last], strict=True))]
        )
    return (
        (HERE / "template.md")
        .read_text(encoding="utf-8")
        .format(
            version=version,
            commit=commit(),
            missing=f"\nNot simulated, and not in these figures: {', '.join(missing)}.\n" if missing else "",
            summary=table_of([f"{len(cases)} cases", "simulated"], summary),
            without=table_of(["ranks", "size", "`auto`", *kinds], without),
            informed=table_of(["ranks", "size", *kinds], with_it),
            fastest=fastest,
        )
    )


def main() -> None:
    """Simulate the map, and write the page and the numbers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=list_of(count), default="64,96,251,600,1019,2048")
    parser.add_argument("--bytes", type=list_of(parse_bytes), default="64KiB,1MiB,25MiB,100MiB")
    parser.add_argument(
        "--rival-ranks", type=list_of(count), default="64,96", help="where all algorithms are simulated"
    )
    parser.add_argument("--rival-bytes", type=list_of(parse_bytes), default="64KiB,1MiB,25MiB")
    parser.add_argument("--cached-only", action="store_true", help="leave out the rows of the map that are not cached")
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache" / "hpcdl-benchmarks" / "racks")
    parser.add_argument("--output", type=Path, default=HERE.parents[1] / "results" / "racks.md")
    arguments = parser.parse_args()
    simgrid.check_installed()
    said = subprocess.run(["smpirun", "-version"], capture_output=True, text=True, check=True).stdout
    version = re.findall(r"\d+(?:\.\d+)+", said)[0]
    (folder := arguments.cache / version).mkdir(parents=True, exist_ok=True)
    cases, missing = [], []
    for ranks, nbytes in product(arguments.ranks, arguments.bytes):
        print(where := f"{show_bytes(nbytes)} on {ranks} ranks", file=sys.stderr, flush=True)
        try:
            cases += [
                measure(ranks, nbytes, each, Cache(folder, not arguments.cached_only)) for each in topologies(ranks)
            ]
        except FileNotFoundError:
            missing.append(where)
    fastest = rivals(arguments.rival_ranks, arguments.rival_bytes, Cache(folder))
    arguments.output.write_text(page(cases, missing, fastest, version), encoding="utf-8")
    rows = ",\n".join(json.dumps(case._asdict() | {"commit": commit()}) for case in cases)
    arguments.output.with_suffix(".json").write_text(f"[\n{rows}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    main()
