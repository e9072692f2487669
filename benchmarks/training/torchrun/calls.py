"""A worker that times single calls on two ranks: calls.py SECONDS. Rank 0 prints a line of JSON."""

import itertools
import sys
import time
import warnings

import torch
import torch.distributed as dist
from groups import finish, largest, make_groups

import hpcdl

CALLS_A_ROUND = 20


def floats(kib):
    """Return a vector of that size."""
    return torch.zeros(int(kib * 256))


def forms(comm):
    """Yield each call's name, its function of a process group, and the same by hpcdl's own function if there is one."""
    for kib, size in ((0.5, "512 B"), (560, "560 KiB")):
        x = floats(kib)
        yield from all_reduces(f"`all_reduce`, {size}", x, comm)
    x, out = floats(0.25), floats(0.5)

    def allgather():
        hpcdl.allgather(x, out=out, comm=comm)

    def functional(group):
        calls = torch.ops._c10d_functional
        calls.wait_tensor(calls.all_gather_into_tensor(x, 2, group.group_name))

    yield "`all_gather` into a list, 256 B", lambda g: dist.all_gather([*out.chunk(2)], x, group=g), allgather
    x, out = floats(192), floats(384)
    yield "`all_gather_single`, 192 KiB", lambda g: dist.all_gather_into_tensor(out, x, group=g), allgather
    yield "`all_gather_single`, 192 KiB, functional", functional, None

    def all_to_all(group):
        dist.all_to_all_single(out, x, group=group)

    for kib, size in ((0.0625, "64 B"), (208, "208 KiB")):
        x, out = floats(kib), floats(kib)
        yield f"`all_to_all_single`, {size}", all_to_all, lambda: hpcdl.alltoall(x, out=out, comm=comm)  # noqa: B023
    x, out, lengths = floats(400), floats(400), itertools.cycle(range(50_000, 40_000, -7))

    def uneven(call):
        n = next(lengths)
        call(out[: 2 * n], x[: 2 * n], [n, n])

    yield (
        "`all_to_all_single`, about 350 KiB, new splits",
        lambda g: uneven(lambda into, mine, splits: dist.all_to_all_single(into, mine, splits, splits, group=g)),
        lambda: uneven(lambda into, mine, splits: hpcdl.alltoallv(mine, splits, out=into, comm=comm)),
    )
    x = floats(64)
    yield (
        "`broadcast`, 64 KiB, asynchronous",
        lambda g: dist.broadcast(x, 0, group=g, async_op=True).wait(),
        lambda: hpcdl.broadcast(x, comm=comm),
    )
    x, out, peer = floats(192), floats(192), 1 - comm.rank

    def swap(group):
        for work in [dist.irecv(out, peer, group=group), dist.isend(x, peer, group=group)]:
            work.wait()

    yield "`isend` and `irecv`, 192 KiB", swap, lambda: comm.Sendrecv(x.numpy(), peer, 0, out.numpy(), peer)


def all_reduces(name, x, comm):
    """Yield the three forms of an all-reduce."""
    yield name, lambda g: dist.all_reduce(x, group=g), lambda: hpcdl.allreduce(x, comm=comm)
    yield f"{name}, asynchronous", lambda g: dist.all_reduce(x, group=g, async_op=True).wait(), None
    yield f"{name}, by a future", lambda g: dist.all_reduce(x, group=g, async_op=True).get_future().wait(), None


def measure(call, seconds):
    """Return the 2nd percentile and the median of a call's microseconds."""
    times, until = [], time.monotonic() + seconds
    while not times or not largest(time.monotonic() > until)[0]:
        for _ in range(CALLS_A_ROUND):
            began = time.perf_counter_ns()
            call()
            times.append(time.perf_counter_ns() - began)
    times.sort()
    return [round(times[len(times) // share] / 1e3, 1) for share in (50, 2)]


def main():
    """Measure every form in every way."""
    warnings.simplefilter("ignore")
    groups, seconds, found = make_groups(), float(sys.argv[1]), {}
    for name, call, function in forms(groups["hpcdl"].comm.Dup()):
        found[name] = {}
        for way, group in groups.items():
            found[name][way] = measure(lambda: call(group), seconds / 5 if way == "none" else seconds)  # noqa: B023
        if function:
            found[name]["function"] = measure(function, seconds / 2)
    finish(found)


if __name__ == "__main__":
    main()
