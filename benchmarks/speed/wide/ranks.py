"""Time each interface beside its peer: mpiexec -n 2 python benchmarks/speed/wide/ranks.py [--groups ...] [WORD ...]

Rank 0 prints a line for each cell as it is measured.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import shutil
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from statistics import geometric_mean, median
from time import perf_counter
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from mpi4py import MPI

import hpcdl.horovod as hvd
from hpcdl.cli.bench import surroundings

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.speed.collectives.timing import require
from benchmarks.speed.wide import arrays, backend, objects, training
from benchmarks.speed.wide.cases import Call, Contest, comm, rank, size

GROUPS = {"arrays": arrays.CASES, "objects": objects.CASES, "backend": backend.CASES, "training": training.CASES}
INPUTS = ("small", "large")
WARM_UPS = 3
"""torch's wrapper rebuilds its buckets, and its PowerSGD begins, in the first steps."""
BLOCKS, MOST_CALLS = 22, 300
"""A block takes about this part of a cell's time."""
FEWEST_ROUNDS, MOST_ROUNDS = 5, 15


def block_s(call: Call, calls: int) -> float:
    """Return the slower rank's seconds for each call of a block."""
    comm.Barrier()
    began = perf_counter()
    for _ in range(calls):
        call()
    return comm.allreduce(perf_counter() - began, op=MPI.MAX) / calls


def race(contest: Contest, seconds: float, name: str) -> tuple[float, float]:
    """Return hpcdl's and the peer's median seconds for a call, over alternating blocks. Raise WrongResultError."""
    ours, theirs, results = contest
    if results:
        ours()
        theirs()
        require(comm, np.array_equal(*results), name)
    for _ in range(WARM_UPS):
        our_s, their_s = block_s(ours, 1), block_s(theirs, 1)
    our_calls, their_calls = (max(1, min(MOST_CALLS, int(seconds / BLOCKS / each))) for each in (our_s, their_s))
    round_s = our_calls * our_s + their_calls * their_s
    rounds = max(FEWEST_ROUNDS, min(MOST_ROUNDS, int(seconds / round_s)))
    times = [(block_s(ours, our_calls), block_s(theirs, their_calls)) for _ in range(rounds)]
    our_times, their_times = zip(*times, strict=True)
    return median(our_times), median(their_times)


def software() -> list[str]:
    """Return the name and version of MPI and of each library (a collective call). The commit names hpcdl's."""
    header = surroundings(comm)
    versions = header["versions"] | {"torch": torch.__version__}
    return [header["mpi"], *(f"{name} {version}" for name, version in versions.items() if name != "hpcdl")]


def cells(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Measure the chosen cases."""
    libraries = software()
    for group in options.groups:
        for case in GROUPS[group]:
            if not any(word in case.name for word in options.words):
                continue
            for label in options.inputs:
                our_s, peer_s = race(case.make(case.inputs[INPUTS.index(label)]), options.seconds, case.name)
                gc.collect()
                yield {
                    "group": group,
                    "name": case.name,
                    "peer": case.peer,
                    "input": label,
                    "our_s": our_s,
                    "peer_s": peer_s,
                    "software": libraries,
                }


def main() -> None:
    """Measure in a temporary folder, beside a default process group of gloo."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="only the cases whose name has one of these")
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=[*GROUPS])
    parser.add_argument("--inputs", nargs="+", choices=INPUTS, default=INPUTS)
    parser.add_argument("--seconds", type=float, default=0.4, help="for each cell")
    parser.add_argument("--output", type=os.path.abspath, help="a file for the cells, as JSON")
    options = parser.parse_args()

    warnings.simplefilter("ignore")
    np.seterr(all="ignore")  # repeated sums overflow
    torch.set_num_threads(1)
    folder = comm.bcast(None if rank else tempfile.mkdtemp())
    os.chdir(folder)
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=size)
    hvd.init()

    measured = []
    for cell in cells(options):
        measured.append(cell)
        if rank == 0:
            ratio = cell["our_s"] / cell["peer_s"]
            print(f"{cell['name']:32}{cell['input']:6}{ratio:7.2f}{1e6 * cell['our_s']:12.1f} us", flush=True)
    dist.destroy_process_group()
    comm.Barrier()
    if rank == 0:
        shutil.rmtree(folder)
        print(f"geometric mean {geometric_mean(cell['our_s'] / cell['peer_s'] for cell in measured):.2f}")
        if options.output:
            Path(options.output).write_text(json.dumps(measured))


if __name__ == "__main__":
    main()
