"""The three process groups that the workers of this study compare."""

import json
import os

import torch
import torch.distributed as dist


def make_groups():
    """Return gloo's group, hpcdl's as `HPCDL_REPLACE_GLOO=1` makes it, and one that does not communicate."""
    os.environ["HPCDL_REPLACE_GLOO"] = "1"
    dist.init_process_group("gloo")
    del os.environ["HPCDL_REPLACE_GLOO"]
    import torch.testing._internal.distributed.fake_pg  # noqa: F401  (it registers the backend)

    groups = {"gloo": dist.new_group(backend="gloo"), "hpcdl": dist.group.WORLD, "none": dist.new_group(backend="fake")}
    if [groups[way].name() for way in ("gloo", "hpcdl")] != ["gloo", "hpcdl"]:
        raise RuntimeError("HPCDL_REPLACE_GLOO=1 has had no effect")
    return groups


def largest(*numbers):
    """Return the ranks' maximum of each number."""
    dist.all_reduce(every := torch.tensor(numbers, dtype=torch.float64), dist.ReduceOp.MAX)
    return every.tolist()


def finish(found):
    """Print rank 0's results as a line of JSON, and destroy the groups."""
    if dist.get_rank() == 0:
        print(json.dumps(found), flush=True)
    dist.barrier()
    dist.destroy_process_group()
