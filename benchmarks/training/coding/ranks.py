"""What run.py starts on the hosts: times all-reduces in turns, and writes the results as JSON."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from mpi4py import MPI
from torch import Tensor

import hpcdl.torch
from hpcdl import settings
from hpcdl.diagnostics.record import traffic

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.training.coding import workloads

UNTIMED_CALLS = 3

comm = MPI.COMM_WORLD
coding_off = partial(patch.object, settings, "CODING", False)
"""A communicator that is first used inside this context never codes."""


def timed(call: Callable[[], object]) -> tuple[float, int]:
    """Return the slowest rank's seconds, and the bytes that the code has saved on all ranks together."""
    comm.Barrier()
    before, began = traffic.saved_bytes, perf_counter()
    call()
    return comm.allreduce(perf_counter() - began, MPI.MAX), comm.allreduce(traffic.saved_bytes - before)


def race(ways: Mapping[str, Callable[[], tuple[float, int, bool]]], rounds: int, nbytes: int) -> dict[str, Any]:
    """Run the ways in turns. Each returns what `timed` does, and whether it has given the uncoded bits."""
    found: dict[str, list[tuple[float, int, bool]]] = {name: [] for name in ways}
    for number in range(rounds):
        for name in [*ways][:: -1 if number % 2 else 1]:
            found[name].append(ways[name]())
    raw_bytes = 2 * (comm.size - 1) * nbytes  # what all ranks send in an all-reduce
    return {
        "seconds": {name: [round(seconds, 6) for seconds, _, _ in each] for name, each in found.items()},
        "saved": {name: sum(saved for _, saved, _ in each) / rounds / raw_bytes for name, each in found.items()},
        "same_bits": all(same for each in found.values() for _, _, same in each),
    }


def sums(data: Tensor, peer: str, rounds: int) -> dict[str, Any]:
    """Time the default all-reduce of `data` beside the peer, which is gloo or our own without the code."""
    x = data.clone()
    calls = {name: partial(hpcdl.allreduce, x, comm.Dup()) for name in ("hpcdl", "uncoded")}
    calls["gloo"] = partial(dist.all_reduce, x)
    with coding_off():
        calls["uncoded"]()
    uncoded = x.view(torch.int32).clone()

    def once(name: str) -> tuple[float, int, bool]:
        x.copy_(data)
        seconds, saved = timed(calls[name])
        return seconds, saved, name == "gloo" or comm.allreduce(torch.equal(x.view(torch.int32), uncoded), MPI.LAND)

    for name in ["hpcdl", "uncoded"][: 1 + (peer == "uncoded")] * UNTIMED_CALLS:
        once(name)
    if peer == "gloo":
        dist.all_reduce(x[: 4 << 20])  # TCP's windows open
    found = race({name: partial(once, name) for name in ("hpcdl", peer)}, rounds, data.nbytes)
    return found | {"zeros": float((data == 0).sum() / len(data))}


def main() -> None:
    """Measure the cases."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=("resnet18", "distilgpt2", "tiny"))
    parser.add_argument("cases", nargs="+", choices=("autocast", "float32", "random"))
    parser.add_argument("--peer", choices=("gloo", "uncoded"), default="gloo")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--cache", type=Path, default=workloads.CACHE)
    parser.add_argument("--output", type=Path, required=True)
    options, found = parser.parse_args(), {}
    if comm.size <= len(cores := sorted(os.sched_getaffinity(0))):
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), {cores[comm.rank]})
    torch.set_num_threads(1)
    dist.init_process_group("gloo", rank=comm.rank, world_size=comm.size)
    for case in options.cases:
        data = workloads.gradients(options.model, comm.rank, case != "float32", options.cache)
        if case == "random":
            data.view(torch.int32).random_(-(1 << 31), 1 << 31, generator=torch.Generator().manual_seed(comm.rank))
        found[case] = sums(data, "uncoded" if case == "random" else options.peer, options.rounds)
    dist.destroy_process_group()
    if comm.rank == 0:
        options.output.write_text(json.dumps(found))


if __name__ == "__main__":
    main()
