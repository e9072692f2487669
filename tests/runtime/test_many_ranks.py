"""What a rank pays in a large job grows with its own messages. Counts are asserted, and never times."""

import gc
import mmap
import os
import random
import re
import resource
import sys
import time
import warnings
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from cases import call
from pretended import on_nodes

import hpcdl
from hpcdl import collectives
from hpcdl.comm import descriptors, memory
from hpcdl.comm.channel import channel

sys.path.append(str(Path(__file__).resolve().parents[2]))

pytestmark = pytest.mark.ranks(2, 3)

MOST_REQUESTS = 1000


def check_counts(sizes, rank, root, cases):
    from benchmarks.speed.scale.played import first_use, function_calls, measure, played

    hpcdl.barrier()  # a process's first call opens more, whatever the job's size
    # On a busy machine a call lasts long enough for the watchdog to open a connection of its own.
    with patch("hpcdl.diagnostics.watch.Watch._tick"), played(sizes, rank) as comm:
        assert first_use(comm).descriptors <= 1  # the watch's socket
        for name, nbytes, algorithm in cases:
            row = measure(comm, name, nbytes, root, algorithm)
            assert row.requests <= MOST_REQUESTS, (name, row)
            assert row.descriptors <= 1, (name, row)  # another rank may be asking the watch
            # Choosing looks at each node, and a routine in shared memory at each rank of this one.
            allowed = 3000 + 120 * row.messages + 40 * (len(sizes) + max(sizes))
            assert function_calls(row.compile) <= allowed, (name, row)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "sizes",
    [
        (32,) * 31 + (29,),
        *(pytest.param(each, marks=pytest.mark.thorough) for each in ((128,) * 32, (4,) * 1023 + (1,))),
    ],
    ids=sum,
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="1021")
def test_set_up_grows_with_a_ranks_own_messages(comm, sizes):
    from benchmarks.speed.scale.played import COLLECTIVES

    root = sum(sizes) * 2 // 3
    cases = [(name, nbytes, "auto") for name in COLLECTIVES.split() for nbytes in (1 << 10, 4 << 20)]
    check_counts(sizes, (root, sizes[0])[comm.rank], root, cases)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_every_algorithm_has_bounded_requests_and_a_set_up_that_grows_with_its_messages(comm):
    sizes = (16,) * 43 + (13,)
    names = [name for name in collectives.names(sum(sizes), "reduce") if name != "by_node"] + ["by_node:folded"]
    cases = [(("allreduce", "broadcast")[comm.rank], 1 << 20, name) for name in names]
    check_counts(sizes, 77, 400, cases)


@pytest.mark.ranks(3, 5, 8)
@pytest.mark.parametrize("peers", [1, 2])
@pytest.mark.thorough(but="np3")
@pytest.mark.exhaustive(but=["np3", "2-np5"])
def test_wide_rounds_in_batches_give_the_same_bits(comm, monkeypatch, peers):
    """Messages are so long that MPI does not buffer them, and so many that they wait for the window."""
    size, chance = comm.size, random.Random(1)
    x = np.random.default_rng(comm.rank).normal(size=size * 30_000).astype("f4")
    counts = [(comm.rank + 2 * other) % 3 * 10_000 for other in range(size)]
    roots = {name: chance.randrange(size) for name in ("reduce", "broadcast", "gather", "scatter")}

    def results(on):
        found = [hpcdl.alltoallv(x[: sum(counts)], counts, on)[0], hpcdl.allgatherv(x[: counts[0]], on)]
        found += [hpcdl.alltoall(x, on), hpcdl.gather(x, on, root=roots["gather"])]
        found += [hpcdl.scatter(x, on, root=roots["scatter"]), hpcdl.allreduce(x.astype("f2"), on, algorithm="direct")]
        for algorithm in ("direct", "binary_blocks", "folded", "by_node:direct", "by_master:direct"):
            for name in collectives.COLLECTIVES:
                root = {"root": roots[name]} if name in roots else {}
                found.append(call(name, "plain", x.copy(), on, algorithm=algorithm, **root))
        return [each if each is None else each.tobytes() for each in found]

    monkeypatch.setattr("hpcdl.settings.SHARED", False)
    monkeypatch.setattr("hpcdl.runtime.compile.messages.SEGMENT_BYTES", 32 << 10)
    with on_nodes(comm, ",".join(str(rank % 2) for rank in range(size))) as on:
        whole = results(on)
        channel(on).clear_plan_cache()
        monkeypatch.setattr("hpcdl.runtime.compile.messages.PEERS", peers)
        assert results(on) == whole


@pytest.mark.ranks(2)
@pytest.mark.parametrize("enabled", [True, False])
def test_compiling_leaves_the_garbage_collector_as_it_was(comm, enabled):
    (gc.enable if enabled else gc.disable)()
    try:
        hpcdl.allreduce(np.ones(5), comm, algorithm="ring")
        with pytest.raises(ValueError, match="nonsense"):
            hpcdl.allreduce(np.ones(5), comm, algorithm="nonsense")
        assert gc.isenabled() == enabled
    finally:
        gc.enable()


def test_a_disagreement_is_told_in_few_messages():
    from benchmarks.speed.scale.played import played
    from hpcdl.comm.agreement import texts_of_all
    from hpcdl.runtime.plan import finish

    with played((32,) * 30, 5) as comm:
        own, before = channel(comm), comm.messages
        assert finish(texts_of_all(own, 1, "mine"))[5] == "mine"
        assert comm.messages - before == 2 * 10


@pytest.mark.parametrize("start", ["iallreduce", "ibarrier"])
def test_the_comparison_of_calls_between_nodes_keeps_its_buffer(comm, start):
    """Arrays of its size are made and overwritten while it is in flight, and a rank is late."""
    with on_nodes(comm, f"{comm.size - 1}+1") as on:
        hpcdl.barrier(on)
        for late in range(comm.size):
            time.sleep(0.02 * (comm.rank == late))
            works = [hpcdl.ibarrier(on) if start == "ibarrier" else hpcdl.iallreduce(np.ones(n), on) for n in (9, 17)]
            others = [np.array([0.25, 0.75]) for _ in range(16)]
            assert all(work.wait() is None for work in works)
            assert all(each.tolist() == [0.25, 0.75] for each in others)


# ---- wide nodes


def resident_bytes(array):
    """How much of the mapping that holds an array is in this process's page tables."""
    address = array.__array_interface__["data"][0]
    for lo, hi, kib in re.findall(r"(?ms)^(\w+)-(\w+) .*?^Rss: +(\d+)", Path("/proc/self/smaps").read_text()):
        if int(lo, 16) <= address < int(hi, 16):
            return int(kib) << 10
    raise LookupError(address)


def test_a_rank_allocates_its_own_pages_and_maps_of_the_others_only_what_it_sums(comm, monkeypatch):
    part, reserve, found = 12 << 20, os.posix_fallocate, []

    def late(file, offset, length):
        time.sleep(0.2)
        found.append(os.fstat(file).st_blocks * 512)
        reserve(file, offset, length)

    hpcdl.barrier(comm)
    if comm.rank == comm.size - 1:
        monkeypatch.setattr(os, "posix_fallocate", late)
    x = hpcdl.empty(part, "uint8", comm)
    assert all(nbytes <= (comm.size - 1) * part for nbytes in found)
    assert resident_bytes(x) == part
    hpcdl.allreduce(x, comm)
    assert resident_bytes(x) <= 2 * part


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("ranks", "limits", "set_to"),
    [
        (128, (1024, 9999), []),
        (4096, (1024, -1), [(9216, -1)]),
        (4096, (1024, 5000), [(5000, 5000)]),
        (9, (-1, -1), []),
    ],
)
def test_rank_0_gets_a_descriptor_for_each_rank(monkeypatch, ranks, limits, set_to):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: calls.append(new))
    descriptors.raise_open_file_limit(ranks)
    assert calls == set_to


def without_memory(on, reason):
    """All goes through messages, after one warning on rank 0."""
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        for x in (np.ones(5), np.ones(50_000), hpcdl.empty(50_000, "float64", on)):
            x[:] = 1
            with hpcdl.plan_allreduce(hpcdl.allreduce(x, on), on) as plan:
                assert (plan() == on.size**2).all()
    assert [reason in str(each.message) for each in told] == [True] * (on.rank == 0)


@pytest.mark.parametrize("apart", ["all", "the last"])
@pytest.mark.parametrize("nodes", ["", "2+1"])
@pytest.mark.ranks(3)
def test_ranks_in_containers_of_their_own_have_the_local_ranks_of_their_node(comm, monkeypatch, apart, nodes):
    readlink, container = os.readlink, comm.rank if apart == "all" else comm.rank // 2
    monkeypatch.setattr(os, "readlink", lambda path: f"pid:[{container}]" if "/ns/pid" in path else readlink(path))
    with on_nodes(comm, nodes) as on:
        if (apart, nodes) == ("the last", "2+1"):
            assert not channel(on).no_memory
        else:
            without_memory(on, "several containers")
        right = [(0, 2), (1, 2), (0, 1)][comm.rank] if nodes else (comm.rank, 3)
        assert (hpcdl.local_rank(on), hpcdl.local_size(on)) == right


@pytest.mark.parametrize(
    "missing", [(os, "O_TMPFILE"), (os, "posix_fallocate"), (mmap, "MAP_POPULATE")], ids=lambda m: m[1]
)
def test_without_linuxs_calls_ranks_use_messages(comm, monkeypatch, missing):
    monkeypatch.delattr(*missing)
    for nodes in ("", "+".join("1" * comm.size)):
        with on_nodes(comm, nodes) as on:
            without_memory(on, missing[1])


def test_a_refused_descriptor_names_the_user_namespace(comm, monkeypatch):
    open_file = os.open

    def refusing(path, *more, **named):
        if re.fullmatch(r"/proc/\d+/fd/\d+", str(path)):
            raise PermissionError(13, "Permission denied", path)
        return open_file(path, *more, **named)

    monkeypatch.setattr(os, "open", refusing)
    without_memory(comm, "apptainer instance")


def test_an_announcement_fits_its_row():
    longest = str([2**22, 2**31 - 1, 2**64 - 1, 2**62 - 1])
    assert len(longest) <= memory.ANNOUNCEMENT_BYTES
