"""hpcdl bench: the all-reduce algorithms against MPI's own, in one run, with every result checked."""

from __future__ import annotations

import argparse
import json
import os
import platform
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

import numpy as np

import hpcdl
from hpcdl.arrays.host import INTEGERS
from hpcdl.choosing.table import mpi
from hpcdl.choosing.units import show_bytes
from hpcdl.cli.agreed import Refused, begin, complain, refuse_if, same, versions
from hpcdl.cli.arguments import OWN, count, duration, named, parse_bytes
from hpcdl.cli.bench.compete import Asked, Row, compete_at
from hpcdl.cli.bench.measure import LEAST_ROUNDS, MOST_ROUNDS, UFUNCS
from hpcdl.cli.launch import progress
from hpcdl.errors import HpcdlError

if TYPE_CHECKING:
    from mpi4py import MPI

EPILOG = """\
The competitors take turns: in each round a block of calls each, in place, behind a barrier, and the slowest rank's mean
counts. Every block starts from rewritten buffers, and every element of its result is compared with the exact one. The
ratio is the median of the rounds' ratios to native, MPI's own (in place or out of place, whichever is faster).
Exit status: 0 if all is well; 1 if a result was wrong; 2 if it could not begin: a wrong argument, a missing library.
"""

TYPES = ("float16", "float32", "float64", *INTEGERS)
"""What can be timed. Others take as long as those of their size."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """What hpcdl bench can be told."""
    parser.description = "Time all-reduce algorithms. Run it as: mpiexec -n 4 hpcdl bench --max 1MiB"
    parser.epilog = EPILOG
    option = parser.add_argument
    option("--min", type=parse_bytes, default="16", metavar="SIZE", help="the smallest buffer (%(default)s bytes)")
    option("--max", type=parse_bytes, default="64MiB", metavar="SIZE", help="the largest buffer (%(default)s)")
    option("--factor", type=count, default=4, metavar="N", help="from size to size, up to and with --max (%(default)s)")
    option(
        "--algorithms",
        "--algorithm",
        type=names,
        default="ring,binary_blocks,shared,auto,native",
        metavar="NAMES",
        help=f"what is timed (%(default)s), {OWN}; native is mpi4py's own Allreduce, called directly",
    )
    option("--dtype", choices=TYPES, default="float32", help="(%(default)s)")
    option("--op", choices=tuple(UFUNCS), default="sum", help="(%(default)s)")
    option("--form", choices=("plan", "call"), default="plan", help="bound once, or plain calls (%(default)s)")
    option(
        "--buffers",
        choices=("private", "shared", "both"),
        default="private",
        help="ordinary arrays, hpcdl.empty, or both (%(default)s); native has private ones",
    )
    option("--time", dest="seconds", type=duration, default="1s", metavar="TIME", help="for each size (%(default)s)")
    option("--format", choices=("table", "csv", "json"), default="table", help="(%(default)s)")
    option("--output", metavar="FILE", help="where the results go (standard output)")


def names(text: str) -> list[str]:
    """Names with commas between them."""
    found = [name.strip() for name in text.split(",")]
    if not all(map(named, found)):
        raise argparse.ArgumentTypeError(f"{text!r} is no list of names such as ring,shared,native")
    return list(dict.fromkeys(found))


def run(arguments: argparse.Namespace, at: Callable[[MPI.Intracomm, Asked, int], Sequence[Row]] = compete_at) -> int:
    """Measure on all ranks, print on rank 0; the exit status is the same on all of them."""
    from mpi4py import MPI

    comm, form = MPI.COMM_WORLD, arguments.format
    prepare(comm, arguments)
    asked = Asked(**{name: getattr(arguments, name) for name in Asked._fields if name in arguments})
    rounds = f"{LEAST_ROUNDS} to {MOST_ROUNDS}, for about {asked.seconds:g} s a size"
    header = surroundings(comm) | {"type": asked.dtype, "redop": asked.op, "form": asked.form, "rounds": rounds}
    with ExitStack() as stack:
        speaks = comm.rank == 0
        file = stack.enter_context(open(arguments.output, "w")) if speaks and arguments.output else None

        def say(text: str) -> None:
            if speaks:
                print(text, file=file, flush=True)

        if form == "table":
            say("\n".join(f"# {name}: {value}" for name, value in header.items()))
        rows: list[Row] = []
        steps = list(sizes(arguments.min, arguments.max, arguments.factor))
        with progress(len(steps), on=speaks) as advance:
            for nbytes in steps:
                advance(show_bytes(nbytes))
                found = at(comm, asked, nbytes)
                if form != "json":
                    say("\n".join(lines(found, form, titles=not rows)))
                rows += found
        if form == "json":
            results = ",\n  ".join(map(json.dumps, rows))
            say(f'{{"header": {json.dumps(header)},\n "results": [\n  {results}\n ]}}')
    wrong = [f"{row['wrong']} elements of {label(row)} at {show_bytes(row['size'])}" for row in rows if row["wrong"]]
    if wrong:
        complain(comm, f"{len(wrong)} of {len(rows)} results are wrong; the first: {wrong[0]}")
    return 1 if wrong else 0


def prepare(comm: MPI.Intracomm, arguments: argparse.Namespace) -> None:
    """Refuse what can be wrong before anything is measured, on all ranks alike."""
    begin(comm)
    same(comm, arguments, "output")
    check_sizes(arguments)
    if arguments.factor < 2:
        raise Refused(f"--factor {arguments.factor}: sizes grow by 2 at least")
    for name in arguments.algorithms:
        try:
            # The library says itself which names there are and what each can serve.
            hpcdl.allreduce(np.zeros(1, arguments.dtype), comm, op=arguments.op, algorithm=named(name))
        except (TypeError, ValueError, HpcdlError) as error:
            raise Refused(f"--algorithms {name}: {' '.join(str(error).split())}") from error
    problem = None
    try:
        if comm.rank == 0 and arguments.output:
            open(arguments.output, "a").close()
    except OSError as error:
        problem = f"{arguments.output} cannot be written: {error.strerror}"
    refuse_if(comm, problem)


def check_sizes(arguments: argparse.Namespace) -> None:
    """Refuse sizes that do not go up."""
    smallest, largest, item = arguments.min, arguments.max, np.dtype(arguments.dtype).itemsize
    if not item <= smallest <= largest:
        given = f"--min {show_bytes(smallest)} --max {show_bytes(largest)}"
        raise Refused(f"{given}: sizes go up, from one {arguments.dtype} of {item} B")


def sizes(smallest: int, largest: int, factor: int) -> Iterator[int]:
    """From the smallest by the factor up to the largest, which is always the last."""
    while smallest < largest:
        yield smallest
        smallest *= factor
    yield largest


def surroundings(comm: MPI.Intracomm) -> Row:
    """When and where this is, and on what software."""
    from mpi4py import MPI

    mine = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))
    every = comm.allgather((platform.node(), mine))
    levels = {MPI.THREAD_SINGLE: "single", MPI.THREAD_FUNNELED: "funneled", MPI.THREAD_SERIALIZED: "serialized"}
    return {
        "date": time.strftime("%Y-%m-%d %H:%M"),
        "mpi": mpi(),
        "thread_level": levels.get(MPI.Query_thread(), "multiple"),
        "versions": versions(),
        "machine": platform.machine(),
        "ranks": comm.size,
        "ranks_per_host": dict(Counter(host for host, _ in every)),
        "cores": len({(host, core) for host, cores in every for core in cores}),
        "cores_per_rank": min(len(cores) for _, cores in every),
    }


# ---- printing --------------------------------------------------------------------------------------------------------


def lines(rows: Sequence[Row], form: str, titles: bool) -> Iterator[str]:
    """One a row, below the names of the columns: a table, or with commas. The rounds are left to json."""
    names = [name for name in rows[0] if name != "rounds_us"]
    widths = [22 if name == "algorithm" else max(9, len(name)) for name in names]
    for cells in [names] * titles + [[row[name] for name in names] for row in rows]:
        if form == "csv":
            yield ",".join(str("" if cell is None else cell) for cell in cells)
        else:
            yield " ".join(map(str.rjust, map(shown, cells), widths))


def shown(value: object) -> str:
    """A cell: of a number as many digits as mean something."""
    if isinstance(value, float):
        return f"{value:.{2 if value < 100 else 1 if value < 10_000 else 0}f}"
    return "-" if value is None else str(value)


def label(row: Row) -> str:
    """An algorithm, and what it works on where that is not the usual."""
    return row["algorithm"] if row["buffers"] == "private" else f"{row['algorithm']}@{row['buffers']}"
