"""What run.py starts on the hosts: times hpcdl's default and gloo in turns. hpcdl is told nothing of the trouble."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from mpi4py import MPI

import hpcdl
from hpcdl.comm.progress import in_flight

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

from cluster.hosts import Hosts

CASES = ("equal", "bfloat16", "broadcast", "late", "slow", "recovered")
UNSHAPED_CASES, ASLEEP_BYTES = ("equal", "asleep"), 64 << 20
LATE_S = 0.15
LEARNING_CALLS = {"late": 5, "slow": 8, "recovered": 5}
"""Untimed calls in which hpcdl can notice a change. In the slow case it must first see that the rank is not late."""

comm = MPI.COMM_WORLD.Dup()
is_last = comm.rank == comm.size - 1


def timed(call: Callable[[torch.Tensor], Any], x: torch.Tensor, late_s: float) -> float:
    """Return the seconds from the last rank's arrival until all have the result."""
    comm.Barrier()
    began = time.perf_counter()
    time.sleep(late_s * is_last)
    call(x)
    return comm.allreduce(time.perf_counter() - began - late_s, MPI.MAX)


def start_and_sleep(x: torch.Tensor) -> None:
    """Sum x by the progress thread alone. `Work.test` would help it."""
    work = hpcdl.iallreduce(x)
    while work in in_flight:
        time.sleep(1e-3)
    work.wait()


def race(case: str, nbytes: int, repeats: int) -> dict[str, Any]:
    """Return both libraries' times, and the checksum of our result, which is compared with a plain loop's."""
    dtype, late_s = torch.bfloat16 if case == "bfloat16" else torch.float32, LATE_S * (case == "late")

    def data_of(rank: int) -> torch.Tensor:
        return torch.randn(nbytes // dtype.itemsize, generator=torch.Generator().manual_seed(rank)).to(dtype)

    ours, theirs, data = hpcdl.allreduce, dist.all_reduce, data_of(comm.rank)
    if case == "broadcast":
        ours, theirs = hpcdl.broadcast, lambda x: dist.broadcast(x, 0)
    peer = "blocking" if case == "asleep" else "gloo"
    if case == "asleep":
        ours, theirs = start_and_sleep, hpcdl.allreduce
    for _ in range(LEARNING_CALLS.get(case, 1)):
        timed(ours, data.clone(), late_s)
    found: dict[str, Any] = {"hpcdl": [], peer: []}
    for _ in range(repeats):
        found["hpcdl"].append(timed(ours, result := data.clone(), late_s))
        found[peer].append(timed(theirs, data.clone(), late_s))
    found["crc"], *others = set(comm.allgather(zlib.crc32(result.view(torch.uint8).numpy())))
    if comm.rank == 0:
        expected = sum(data_of(rank).float() for rank in range(1 if case == "broadcast" else comm.size)).to(dtype)
        found["exact"] = not others and torch.equal(result, expected)
    return found


def main() -> None:
    """Measure the cases, and write them as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--mbit", "--bytes", "--repeats"):
        parser.add_argument(name, type=int, required=True)
    parser.add_argument("--cases", nargs="+", choices=[*CASES, "asleep"])
    parser.add_argument("--output", type=Path, required=True)
    options, found = parser.parse_args(), {}
    if not options.mbit:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[comm.rank % len(cores)]})
    dist.init_process_group("gloo", rank=comm.rank, world_size=comm.size)
    dist.all_reduce(torch.zeros(options.bytes // 4))  # TCP's windows open
    for case in options.cases or (CASES if options.mbit else UNSHAPED_CASES):
        if comm.rank == 0 and case in ("slow", "recovered"):
            Hosts(comm.size, both_ways=True).limit(comm.size, f"{options.mbit // (1 + (case == 'slow'))}mbit")
        found[case] = race(case, ASLEEP_BYTES if case == "asleep" else options.bytes, options.repeats)
    dist.destroy_process_group()
    if comm.rank == 0:
        options.output.write_text(json.dumps(found))


if __name__ == "__main__":
    main()
