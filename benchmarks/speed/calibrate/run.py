"""What the cost model is worth that `auto` goes by: make bench NAME=calibrate

Measures what messages cost on this machine and on four hosts in network namespaces (needs root), as `hpcdl tune` does,
then every all-reduce, and writes prediction.md: how far off the model is, and what its choice of an algorithm loses.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))
sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

from cluster.hosts import Hosts, missing

from benchmarks import launching
from benchmarks.reporting import commit
from hpcdl.cli.arguments import count
from hpcdl.collectives import Link
from hpcdl.tuning.choice import choose_for
from hpcdl.tuning.model import Shape, candidates, predict
from hpcdl.tuning.table import Rule, Table, sizes_of
from hpcdl.tuning.units import show_bytes, show_seconds

SIZES = tuple(1 << shift for shift in range(10, 25, 2))
"""From 1 KiB to 16 MiB; between hosts to 4 MiB, since at 1 Gbit/s longer ones tell nothing new and take minutes."""
LONG = 64 << 10
"""From here on a prediction is held to the bars."""
BLOCK_S, ROUNDS, LINKS_S = 10e-3, 3, 4.0
"""Calls are timed in blocks so long: where ranks share cores they leave a barrier up to a millisecond apart."""
CLOSE = 0.1
"""A choice that takes at most this much longer than the best counts as close."""


class Place(NamedTuple):
    """Where is measured: so many ranks on each host, or on this machine."""

    sizes: tuple[int, ...]
    delay_s: float = 0
    rate: str = "1gbit"

    @property
    def title(self) -> str:
        """For the report."""
        if len(self.sizes) == 1:
            return str(Shape(self.sizes, memory=True))
        late = f", {show_seconds(self.delay_s)} one way" if self.delay_s else ""
        return f"{Shape(self.sizes, memory=True)}, {self.rate.replace('gbit', ' Gbit/s')}{late}"


PLACES = (
    Place((2,)),
    Place((3,)),
    Place((4,)),
    Place((1, 1, 1)),
    Place((1, 1, 1, 1)),
    Place((2, 2, 2, 2)),
    Place((1, 1, 1, 1), 1e-3),
    Place((2, 2, 2, 2), 1e-3),
)


# ---- a rank's side ---------------------------------------------------------------------------------------------------


def measure(passes: int, output: Path) -> None:
    """In every pass the links, and then every all-reduce; rank 0 writes what was found."""
    from mpi4py import MPI

    import hpcdl
    from hpcdl.cli.bench import surroundings
    from hpcdl.cli.tune import fit_links
    from hpcdl.comm.channel import channel

    comm = MPI.COMM_WORLD
    hpcdl.zeros(1, "float32", comm)  # whether memory can be shared is known only once it was tried
    own = channel(comm)
    able = candidates("allreduce", own.shape, "private")
    sizes = SIZES[: None if len(own.nodes) == 1 else -1]
    found: list[dict[str, Any]] = []
    for _ in range(passes):
        links = fit_links(comm, own, "float32", sizes[-1], LINKS_S)
        found.append({"links": links, "seconds": {n: all_reduces(comm, able, n) for n in sizes}})
    header = surroundings(comm)
    if comm.rank == 0:
        output.write_text(json.dumps({"header": header, "passes": found}))


def all_reduces(comm: Any, able: Sequence[str], nbytes: int) -> dict[str, float]:
    """The seconds of each algorithm, in turns, in the median."""
    import numpy as np

    import hpcdl
    from hpcdl.cli.bench.measure import Competitor, measure

    x = np.zeros(nbytes // 4, np.float32)  # stays 0, sum after sum
    plans = {name: hpcdl.plan_allreduce(x, comm, algorithm=name) for name in able}
    competitors = {name: Competitor(plan) for name, plan in plans.items()}
    once = measure(comm, competitors, rounds=1, repeat=1, warm_up=1)
    repeat = {name: max(1, round(BLOCK_S / min(found.seconds))) for name, found in once.items()}
    timed = measure(comm, competitors, rounds=ROUNDS, repeat=repeat, warm_up=0)
    for plan in plans.values():
        plan.close()
    return {name: median(found.seconds) for name, found in timed.items()}


# ---- the prediction --------------------------------------------------------------------------------------------------


class Case(NamedTuple):
    """All algorithms at one size: what they took in each pass, and what the model had said, which knew the links."""

    nbytes: int
    measured: dict[str, list[float]]
    predicted: dict[str, list[float]]
    taken: list[str]
    """By `auto` with a tuning table, in each pass."""
    untuned: list[str]
    """By `auto` that knows what the links cost, and no more."""

    @property
    def best(self) -> str:
        """Which was the quickest; times are compared within a pass, as the machine is another one in the next."""
        least = [min(times) for times in zip(*self.measured.values(), strict=True)]
        return min(self.measured, key=lambda name: ratio(self.measured[name], least))

    def loss(self, names: Sequence[str]) -> float:
        """How much longer than the best these take that are taken in the passes."""
        taken = [self.measured[name][number] for number, name in enumerate(names)]
        return ratio(taken, self.measured[self.best]) - 1

    def error(self, name: str) -> float:
        """Of an algorithm's prediction; above 0 where it was quicker."""
        return ratio(self.predicted[name], self.measured[name]) - 1


def ratio(times: Sequence[float], others: Sequence[float]) -> float:
    """How many times as long as the others, in the median of the passes."""
    return median(mine / other for mine, other in zip(times, others, strict=True))


def cases(place: Place, found: dict[str, Any]) -> Iterator[Case]:
    """One for each size."""
    shape, passes = Shape(place.sizes, memory=True), found["passes"]
    links = [Table({name: Link(*link) for name, link in one["links"].items()}) for one in passes]
    tuned = [tuned_by([one for one in passes if one is not this] or passes, place) for this in passes]
    for size, names in passes[0]["seconds"].items():
        nbytes = int(size)
        yield Case(
            nbytes,
            {name: [one["seconds"][size][name] for one in passes] for name in names},
            {
                name: [predict(name, "allreduce", nbytes, shape, "private", one.links) for one in links]
                for name in names
            },
            [choose_for("allreduce", nbytes, shape, table=table) for table in tuned],
            [choose_for("allreduce", nbytes, shape, table=table) for table in links],
        )


def tuned_by(passes: Sequence[dict[str, Any]], place: Place) -> Table:
    """What `hpcdl tune` makes of these passes: it has seen another one than it is tried in."""
    names, sizes = next(iter(passes[0]["seconds"].values())), passes[0]["seconds"]
    times = {name: [(int(n), median(one["seconds"][n][name] for one in passes)) for n in sizes] for name in names}
    rule = Rule("allreduce", place.sizes, "float32", "private", sizes_of(times), times)
    return Table(rules=[rule], made={"date": "", "mpi": "", "host": ""})


# ---- the report ------------------------------------------------------------------------------------------------------

OPENING = """# Prediction against measurement

Measured by `make bench NAME=calibrate`.
For each node layout it measures the cost of a message, a byte sent and a byte added, as
`hpcdl tune` does. From these [the cost model](../../docs/collectives/algorithms.md#the-cost-model)
predicts every all-reduce, and
`auto` chooses one, except where a fixed rule takes `radix` or `stream`.
The measured times are of float32 in place, in turns on the same ranks: the median over blocks on
the slowest rank. A shared machine's speed varies, so links and all-reduces are compared within passes of a few seconds,
and each figure is a median over the passes. Between hosts both ends of each link are limited to its bandwidth.
[prediction.json](prediction.json) has the links' costs, and each algorithm's predicted and measured time.

{machine}
"""


REMARKS = """Where ranks outnumber cores, a barrier takes as long as the scheduler lets ranks wait, and link costs vary
from run to run. The fit may also confuse sending with adding: a bandwidth above the link's own shows this, and
long arrays are then predicted badly. A tuning table measures the all-reduces themselves, and has neither problem.
"""


def report(results: Sequence[tuple[Place, dict[str, Any] | str]]) -> str:
    """prediction.md."""
    every = [(place, found, list(cases(place, found))) for place, found in results if not isinstance(found, str)]
    header = every[0][1]["header"]["mpi"] if every else ""
    machine = f"{launching.machine()}; {header}; commit {commit()}, {time.strftime('%Y-%m-%d')}."
    parts = [OPENING.format(machine=machine)]
    parts += [f"{place.title}: not measured: {found}" for place, found in results if isinstance(found, str)]
    parts += [REMARKS, "## What auto chooses\n", choices([(place, case) for place, _, mine in every for case in mine])]
    return "\n".join(parts).rstrip() + "\n"


def choices(every: Sequence[tuple[Place, Case]]) -> str:
    """Say how often `auto` chooses well, and list the other cases."""

    def close(losses: Sequence[float]) -> str:
        near = sum(loss <= CLOSE for loss in losses)
        return f"{near} of {len(losses)} cases ({near / max(1, len(losses)):.0%})"

    tuned, untuned = [case.loss(case.taken) for _, case in every], [case.loss(case.untuned) for _, case in every]
    errors = [abs(case.error(case.untuned[0])) for _, case in every if case.nbytes >= LONG]
    lines = [
        f"With a tuning table of the other passes, the choice of `auto` is within {CLOSE:.0%} of the best measured "
        f"time in {close(tuned)}. From link costs alone it is in {close(untuned)}, and from {show_bytes(LONG)} on the "
        f"median error of its predicted time is {median(errors):.0%}.",
        "",
        "The other cases, chosen from link costs alone:",
        "",
        "| where | bytes | chosen | best | longer by | with a table |",
        "|---|---|---|---|---|---|",
    ]
    for (place, case), mine, without in zip(every, tuned, untuned, strict=True):
        if max(mine, without) > CLOSE:
            cells = show_bytes(case.nbytes), case.untuned[0], case.best, f"{without:.0%}", f"{mine:.0%}"
            lines.append(f"| {place.title} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def data(results: Sequence[tuple[Place, dict[str, Any] | str]]) -> str:
    """Return prediction.json: a line for each place's links and for each case, with medians over the passes."""

    def middle(values: Sequence[float]) -> float:
        return float(f"{median(values):.3g}")

    rows: list[dict[str, Any]] = []
    for place, found in results:
        if isinstance(found, str):
            continue
        every = [one["links"] for one in found["passes"]]
        for name in every[0]:
            costs = map(middle, zip(*(links[name] for links in every), strict=True))
            rows.append({"where": place.title, "link": name, **dict(zip(Link._fields, costs, strict=False))})
        rows += [
            {"where": place.title, "bytes": case.nbytes, "algorithm": name}
            | {"predicted_s": middle(case.predicted[name]), "measured_s": middle(case.measured[name])}
            for case in cases(place, found)
            for name in case.measured
        ]
    return "[\n" + ",\n".join(map(json.dumps, rows)) + "\n]\n"


def found_at(place: Place, passes: int) -> dict[str, Any] | str:
    """What the ranks there have found, or why they have not."""
    limit = 60 + 60 * passes
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "found.json"
        python = launching.ROOT / launching.FOLDERS["mpich"] / "bin" / "python"
        python = python if python.exists() else Path(sys.executable)
        words = [str(python), str(Path(__file__).resolve()), "--passes", str(passes), "--measure", str(output)]
        if len(place.sizes) == 1:
            line = [str(python.with_name("mpiexec")), "-n", str(sum(place.sizes)), *words]
            problem = launching.run(line, launching.variables("mpich"), limit)
        elif problem := missing():
            return problem
        else:
            with Hosts(len(place.sizes), place.rate, place.delay_s, both_ways=True) as hosts:
                line = hosts.mpiexec("mpich", python.parent, place.sizes[0], words)
                problem = launching.run(line, launching.variables("mpich"), limit)
        return problem or dict(json.loads(output.read_text()))


def main() -> None:
    """Measure everywhere, and write the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option(
        "--passes", type=count, default=3, help="how often the links and then the all-reduces are timed (%(default)s)"
    )
    option("--keep", type=Path, metavar="FILE", help="the raw numbers: written, or read if the file is there")
    option("--output", type=Path, default=launching.RESULTS / "prediction.md", metavar="FILE", help="(%(default)s)")
    option("--measure", type=Path, metavar="FILE", help=argparse.SUPPRESS)  # the ranks' side
    arguments = parser.parse_args()
    if arguments.measure:
        measure(arguments.passes, arguments.measure)
        return
    data_file = arguments.output.with_suffix(".json")
    files = [file.resolve() for file in (arguments.keep, arguments.output, data_file) if file]
    if len(set(files)) < len(files):
        parser.error(f"--keep, --output and its data file {data_file} are three files: give them different names")
    for file in files:
        if not file.parent.is_dir():  # known now, and not in a quarter of an hour
            parser.error(f"there is no folder {file.parent} to write {file.name} to")
    if arguments.keep and arguments.keep.exists():
        told = json.loads(arguments.keep.read_text())
        results = [(Place(tuple(sizes), *rest), found) for (sizes, *rest), found in told]
    else:
        results = []
        for place in PLACES:
            began = time.monotonic()
            found = found_at(place, arguments.passes)
            results.append((place, found))
            said = found if isinstance(found, str) else f"{len(found['passes'])} passes"
            print(f"{time.monotonic() - began:6.0f} s  {place.title}: {said}", flush=True)
        if arguments.keep:
            arguments.keep.write_text(json.dumps(results))
    text = report(results)
    arguments.output.write_text(text)
    data_file.write_text(data(results))
    print(text)


if __name__ == "__main__":
    main()
