"""A worker that times training steps: programs.py SECONDS NAME... Rank 0 prints a line of JSON."""

import gc
import random
import statistics
import sys
import time
import warnings

import torch
import torch.distributed as dist
from groups import finish, largest, make_groups
from workloads import MICROBATCHES, WORKLOADS

BLOCK_S, FEWEST_ROUNDS = 0.25, 5


def block(step, count):
    """Return the mean seconds of a step on the slowest rank, after one that warms the caches."""
    dist.barrier()
    step()
    began = time.perf_counter()
    for _ in range(count):
        step()
    return largest((time.perf_counter() - began) / count)[0]


def weights(model):
    """Return this rank's parameters as one vector."""
    return torch.cat([getattr(each, "to_local", each.detach)().detach().flatten() for each in model.parameters()])


def calls_of(groups):
    """Return how many operations gloo's group and hpcdl's have begun."""
    ours = groups["hpcdl"].channel
    return groups["gloo"]._get_sequence_number_for_group(), ours.last_number + ours.sent.total() + ours.received.total()


def measure(name, groups, seconds):
    """Return each way's step in every round, and whether gloo and hpcdl end with the same weights."""
    models, steps, calls = {}, {}, {}
    for way, group in groups.items():
        torch.manual_seed(0)
        models[way], steps[way] = WORKLOADS[name](group, way)
        for _ in range(2):  # DDP rebuilds its buckets in the second
            steps[way]()
        before = calls_of(groups)
        steps[way]()
        calls[way] = [after - each for each, after in zip(before, calls_of(groups), strict=True)]
    if not (calls["gloo"][1] == calls["hpcdl"][0] == 0 < calls["hpcdl"][1] and calls["none"] == [0, 0]):
        raise RuntimeError(f"a way of {name} has used another's group: {calls}")
    gc.collect()
    gc.freeze()  # or full collections would walk the other ways' objects too
    count = max(2, round(BLOCK_S / statistics.mean(block(step, 1) for step in steps.values())))
    times, until = {way: [] for way in groups}, time.monotonic() + seconds
    while len(times["gloo"]) < (FEWEST_ROUNDS if seconds else 2) or not largest(time.monotonic() > until)[0]:
        for way in random.Random(len(times["gloo"])).sample([*groups], len(groups)):
            times[way].append(block(steps[way], count if seconds else 1))
    gc.unfreeze()
    if name == "pipeline":  # a perfect backend has the bubble too
        times["none"] = [each * (MICROBATCHES + dist.get_world_size() - 1) / MICROBATCHES for each in times["none"]]
    differs = largest(not torch.equal(weights(models["gloo"]), weights(models["hpcdl"])))[0]
    ms = {way: [round(1e3 * each, 3) for each in rounds] for way, rounds in times.items()}
    return {"about": WORKLOADS[name].__doc__, "ms": ms, "equal": not differs}


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    made = make_groups()
    finish({name: measure(name, made, float(sys.argv[1])) for name in sys.argv[2:]})
