"""Count the instructions of a short plan and of the plain call.

    mpiexec -n 2 python benchmarks/speed/collectives/instructions.py

Rank 0 runs under valgrind's callgrind. That makes it so much slower than its peer that it never waits.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3]))

from hpcdl.comm.launch import classify

CALLS, BLOCKS = 200, 9


def counted(call: Callable[[], object], dumps: Path | None) -> float:
    """Return the instructions of one call, in the block with the fewest; 0 on a rank that is not counted."""
    for _ in range(BLOCKS):
        for _ in range(CALLS):
            call()
        os.getpgrp()  # at which callgrind writes a file
    totals = []
    for file in dumps.glob("out.*") if dumps else ():
        totals += map(int, re.findall(r"(?m)^totals: (\d+)", file.read_text()))
        file.unlink()
    return min(totals, default=0) / CALLS


def main() -> None:
    """Measure and print both counts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", metavar="FILE", help="also write JSON")
    parser.add_argument("--dumps", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not classify().rank and not options.dumps:
        folder = tempfile.mkdtemp()
        tool = "valgrind", "-q", "--tool=callgrind", "--dump-before=getpgrp", f"--callgrind-out-file={folder}/out"
        os.execvp(tool[0], [*tool, f"--log-file={folder}/log", sys.executable, *sys.argv, "--dumps", folder])

    import numpy as np
    from mpi4py import MPI

    import hpcdl
    from benchmarks.speed.collectives.output import save

    x = np.zeros(4, "f4")
    with hpcdl.plan_allreduce(x) as plan:
        calls = {"plan": lambda: plan(), "plain": lambda: hpcdl.allreduce(x)}
        found = {name: counted(call, options.dumps) for name, call in calls.items()}
    save(MPI.COMM_WORLD, [found], options.output)
    if options.dumps:
        print("plan {plan:.0f} instructions, plain call {plain:.0f}".format(**found), flush=True)
        MPI.Finalize()
        shutil.rmtree(options.dumps)
        os.execvp("true", ["true"])  # else callgrind would write once more


if __name__ == "__main__":
    main()
