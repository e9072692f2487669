"""What large jobs cost a rank: make bench NAME=scale

First one process plays a rank of 64 to 16,384 through every collective. Then 128 real ranks run every collective
under `ulimit -n 1024`, as one node and as four, arriving and leaving in seeded random order.
Exits with 1 if a set-up takes longer than its target, a result is wrong, or hpcdl reports anything.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from hpcdl.testing.launch import run_ranks
from hpcdl.tuning.units import show_bytes

sys.path.append(str(Path(__file__).resolve().parents[3]))


SHAPES = ("16x4", "4x128", "32x128", "1024x4", "31x128+125", "31x128+1", "4096x1", "128x128", "2047x8+5")
LENGTHS = (1 << 10, 25 << 20)
DESCRIPTORS = 1024


def sizes_of(shape: str) -> tuple[int, ...]:
    """The ranks of each node: 2x4+3 is (4, 4, 3)."""
    terms = [[1, *map(int, term.split("x"))][-2:] for term in shape.split("+")]
    sizes = tuple(each for count, each in terms for _ in range(count))
    if len(sizes) < 2 or min(sizes) < 1:
        raise ValueError(shape)
    return sizes


def target_s(size: int) -> float:
    """The most that a set-up under auto may take."""
    return 0.1 if size <= 4096 else 0.5 * max(1, size / 16_384)


def play(shapes: Sequence[str], lengths: Sequence[int], algorithm: str) -> bool:
    """Print the table; return whether all set-ups reach their target. Starts MPI."""
    from benchmarks.speed.scale.played import COLLECTIVES, ROOTED, first_use, measure, peak_bytes, played

    reached = True
    print("Each row is that of the slower of two ranks: the root, and a node's first rank. Times are processor time.\n")
    print("| nodes x ranks | call | algorithm | set-up s | memory KiB | messages | requests | descriptors |")
    print("|---" * 8 + "|")
    for shape in shapes:
        sizes = sizes_of(shape)
        root = sum(sizes) * 2 // 3
        with played(sizes, root) as one, played(sizes, sizes[0]) as other:
            row = max(first_use(one), first_use(other), key=lambda row: row.setup_s)
            print(f"| {shape} | first use | | {row.setup_s:.3f} | | | {row.requests} | {row.descriptors} |")
            for name in COLLECTIVES.split()[: None if algorithm == "auto" else 5]:
                for nbytes in (0,) if name == "barrier" else lengths:
                    rows = [measure(comm, name, nbytes, root * (name in ROOTED), algorithm) for comm in (one, other)]
                    row = max(rows, key=lambda row: row.setup_s)
                    slow = algorithm == "auto" and row.setup_s > target_s(sum(sizes))
                    reached &= not slow
                    print(
                        f"| {shape} | {name} {show_bytes(nbytes)} | {row.algorithm} | {row.setup_s:.3f}"
                        f"{' TOO SLOW' * slow} | {peak_bytes(row.compile) >> 10} | {row.messages} | {row.requests} "
                        f"| {row.descriptors} |",
                        flush=True,
                    )
    return reached


def run_real(ranks: int, nodes: int, seed: int, buffers: int, timeout_s: float) -> tuple[bool, str]:
    """Run real ranks on so many pretended nodes. Return whether all went well, and what they said."""
    sizes = "+".join(str(len(range(node, ranks, nodes))) for node in range(nodes))
    variables = {"HPCDL_NODES": sizes, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    program = str(Path(__file__).with_name("ranks.py"))
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(DESCRIPTORS, before[0]), before[1]))
    try:
        run = run_ranks(ranks, "-m", "mpi4py", program, str(seed), str(buffers), timeout_s=timeout_s, env=variables)
    except TimeoutError as error:
        return False, f"FAILED: {error}"
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    right = run.returncode == 0 and run.stdout.startswith("exact") and "hpcdl" not in run.stderr
    return right, run.stdout.strip() if right else f"FAILED with status {run.returncode}\n{run.stdout}{run.stderr}"


def main() -> int:
    """Run the parts that were asked for, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=("played", "real"), help="one of the two parts")
    parser.add_argument("--shapes", nargs="+", default=SHAPES, help="played nodes, such as 32x128 or 31x128+125")
    parser.add_argument("--bytes", nargs="+", type=int, default=LENGTHS, help="the lengths of the played calls")
    parser.add_argument("--algorithm", default="auto", help="of the played calls")
    parser.add_argument("--ranks", type=int, default=128, help="real ranks")
    parser.add_argument("--nodes", nargs="+", type=int, default=(1, 4), help="numbers of nodes for the real ranks")
    parser.add_argument("--buffers", type=int, default=64, help="shared buffers of the real ranks")
    parser.add_argument("--runs", type=int, default=1, help="of the real ranks on each number of nodes")
    parser.add_argument("--seed", type=int, default=0, help="of the first run; each further run takes the next")
    parser.add_argument("--timeout", type=float, default=1200, help="seconds for one run")
    given = parser.parse_args()
    if not 1 <= min(given.nodes) <= max(given.nodes) <= given.ranks or given.ranks < 2 or given.runs < 1:
        parser.error("--ranks must be at least 2, --nodes from 1 to --ranks, and --runs at least 1")
    for shape in given.shapes:
        try:
            sizes_of(shape)
        except ValueError:
            parser.error(f"a shape must be two nodes or more, such as 32x128 or 31x128+125, got {shape!r}")
    if given.only == "played":
        return int(not play(given.shapes, given.bytes, given.algorithm))
    # In another process: one that has started MPI cannot start mpiexec.
    failed = not given.only and subprocess.call([sys.executable, *sys.argv, "--only", "played"]) != 0
    for seed in range(given.seed, given.seed + given.runs):
        for nodes in given.nodes:
            began = time.monotonic()
            right, said = run_real(given.ranks, nodes, seed, given.buffers, given.timeout)
            failed |= not right
            where = f"{given.ranks} ranks on {nodes} node{'s' * (nodes > 1)}"
            print(f"{where}, seed {seed}, {time.monotonic() - began:.0f} s: {said}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
