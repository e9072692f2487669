"""One of torchrun's workers, for run.py: ranks.py BACKEND [BYTES...]. Rank 0 prints a line of JSON."""

import json
import sys
import time
from statistics import median

import torch
import torch.distributed as dist

ROUNDS, ROUND_BYTES = 15, 1 << 26


def slowest(value):
    """The largest of the ranks' values."""
    values = torch.tensor(value, dtype=torch.float64)
    dist.all_reduce(values, dist.ReduceOp.MAX)
    return values.item()


def allreduce_s(nbytes, groups):
    """The median time of each group. They take turns, so a slow moment of the machine meets both."""
    x, calls, times = torch.zeros(nbytes // 4), ROUND_BYTES // nbytes, {name: [] for name in groups}
    for _ in range(1 + ROUNDS):
        for name, group in groups.items():
            dist.barrier(group)
            began = time.perf_counter()
            for _ in range(calls):
                dist.all_reduce(x, group=group)
            times[name].append(slowest(time.perf_counter() - began) / calls)
    return {name: median(each[1:]) for name, each in times.items()}


def main():
    """Time the start from the last rank's call to the end of the first barrier, and then the all-reduces."""
    began = time.time()
    dist.init_process_group(sys.argv[1])
    dist.barrier()
    found = {"start": slowest(time.time()) - slowest(began)}
    if sizes := sys.argv[2:]:
        groups = {"gloo": dist.new_group(backend="gloo"), "hpcdl": dist.group.WORLD}
        assert all(group.name() == name for name, group in groups.items())
        found |= {size: allreduce_s(int(size), groups) for size in sizes}
    if dist.get_rank() == 0:
        print(json.dumps(found))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
