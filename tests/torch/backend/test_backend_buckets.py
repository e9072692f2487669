"""DDP's buckets go to memory that the node shares, on all ranks or on none, and nobody notices but by the time."""

from __future__ import annotations

import gc
import os
import resource
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import hpcdl.torch  # noqa: E402
from hpcdl import settings  # noqa: E402
from hpcdl.comm import memory as shared  # noqa: E402
from hpcdl.comm import progress  # noqa: E402
from hpcdl.comm.channel import channel  # noqa: E402
from hpcdl.torch.backend import buckets  # noqa: E402
from hpcdl.torch.backend import group as groups  # noqa: E402
from hpcdl.torch.backend.buckets import MOVED_BYTES  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.filterwarnings("ignore::FutureWarning")]

LENGTH = MOVED_BYTES // 4 + 3

# As DDP does: from C++, called by a function of this module.
all_reduce_as_ddp: Callable[[Any, Tensor], None] = eval(
    "lambda group, tensor: group.allreduce([tensor]).wait()", {"__name__": "torch.autograd.graph"}
)


def check(group: Any, bucket: Tensor, moved: bool) -> None:
    """Three sums, in each of which every element of every rank counts once."""
    size, view = group.size(), bucket[5:9]
    for step in range(3):
        bucket.copy_((torch.arange(LENGTH) + group.rank() * 7 + step) % 100)
        expected = sum(((torch.arange(LENGTH) + rank * 7 + step) % 100 for rank in range(size)), torch.zeros(LENGTH))
        all_reduce_as_ddp(group, bucket)
        assert torch.equal(bucket, expected)
        assert torch.equal(view, expected[5:9])
        assert bucket.untyped_storage().is_shared() == moved


@pytest.mark.parametrize("nodes", ["", "1+2"])
def test_a_bucket_moves_with_its_views_and_the_memory_goes_with_it(
    begin: Callable[[], Any], monkeypatch: pytest.MonkeyPatch, nodes: str
) -> None:
    def mapped() -> int:
        return Path("/proc/self/maps").read_text().count("/dev/shm/torch_")

    monkeypatch.setattr(settings, "NODES", nodes)
    world = begin()
    gc.collect()  # the buckets of earlier tests
    before = mapped()
    bucket = torch.zeros(LENGTH)
    check(world, bucket, moved=True)
    address = bucket.data_ptr()
    assert mapped() > before
    del bucket
    gc.collect()
    assert mapped() == before
    assert channel().find(address, 4) is None


def test_what_is_no_bucket_stays_and_what_numpy_sees_on_one_rank_on_all(world: Any) -> None:
    x, short, part = torch.ones(LENGTH), torch.ones(MOVED_BYTES // 4 - 1), torch.ones(2 * LENGTH)[:LENGTH]
    dist.all_reduce(x)
    for each in (short, part):
        all_reduce_as_ddp(world, each)
    assert not any(each.untyped_storage().is_shared() for each in (x, short, part))
    bucket = torch.zeros(LENGTH)
    seen = bucket[:10].numpy() if world.rank() == world.size() - 1 else None
    check(world, bucket, moved=False)
    assert seen is None or (seen == bucket[:10].numpy()).all()


def test_where_one_rank_cannot_all_stay_right(world: Any) -> None:
    def refuse(*_: object) -> None:
        raise OSError("planted")

    check(world, torch.zeros(LENGTH), moved=True)  # the group has its gate and its staging area
    for target in ((shared.os, "posix_fallocate"), (buckets, "announce_file")):  # no room, or not opened
        bucket = torch.ones(LENGTH)
        with pytest.MonkeyPatch.context() as patch:
            if world.rank() == 1:
                patch.setattr(*target, refuse)
            all_reduce_as_ddp(world, bucket)
        assert bucket.unique().tolist() == [3]
        all_reduce_as_ddp(world, bucket)
        assert bucket.unique().tolist() == [9]
        assert channel().find(bucket.data_ptr(), 4 * LENGTH) is None


def test_buckets_take_one_descriptor_each_and_leave_the_program_its_share(world: Any, monkeypatch: Any) -> None:
    def moved(count: int) -> list[Tensor]:
        made = [torch.zeros(LENGTH) for _ in range(count)]
        for bucket in made:
            for _ in range(2):
                all_reduce_as_ddp(world, bucket.fill_(1))
                assert (bucket == 3).all()
        return [bucket for bucket in made if bucket.untyped_storage().is_shared()]

    def files() -> int:
        return sum("/dev/shm/" in os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())

    gc.collect()
    before, kept = files(), moved(4)
    assert len(kept) == 4 and files() - before <= 4
    with monkeypatch.context() as patch:
        patch.setattr(buckets, "MOST_MAPPINGS", 6 * 3)
        assert len(moved(3)) == 2
    if world.rank() == 1:
        monkeypatch.setattr(resource, "getrlimit", lambda _: (6, 6))
    assert not moved(1)


@pytest.mark.parametrize("view", [False, True])
def test_ddp_is_recognised(world: Any, view: bool) -> None:
    model, size = nn.Linear(LENGTH, 1), world.size()
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=view)
    for step in range(4):
        ddp.zero_grad()
        ddp(torch.full((1, LENGTH), float(size * (world.rank() + step)))).backward()  # DDP divides by size
        assert model.weight.grad.unique().tolist() == [sum(range(size)) + size * step]
    storages = [each.untyped_storage() for each in gc.get_objects() if type(each) is Tensor and each.numel() > LENGTH]
    assert any(getattr(each, "hpcdl_memory", None) for each in storages)
    assert model.weight.grad.untyped_storage().is_shared() == view


@pytest.mark.parametrize(("nodes", "cores", "gives_way"), [("1+2", 1, True), ("1+2", 1024, False), ("", 1, False)])
def test_the_progress_thread_gives_way_to_backward_between_nodes_without_a_spare_core(
    begin, monkeypatch, nodes, cores, gives_way
):
    calls = []
    monkeypatch.setattr(settings, "NODES", nodes)
    monkeypatch.setattr(groups, "allowed_cores", lambda: range(cores))
    monkeypatch.setattr(groups, "note_computing", lambda: calls.append(None))
    world = begin()
    model = DistributedDataParallel(nn.Linear(2, 1, bias=False), process_group=world)
    dist.all_reduce(torch.ones(1), async_op=True).wait()
    assert not calls
    model(torch.full((2,), float(world.rank()))).sum().backward()
    assert len(calls) == gives_way
    assert model.module.weight.grad.tolist() == [[pytest.approx(1.0)] * 2]


def is_moved(group: Any) -> bool:
    """Sum a bucket of the least size that moves, and return whether it has."""
    all_reduce_as_ddp(group, bucket := torch.ones(MOVED_BYTES // 4))
    assert (bucket == group.size()).all()
    return bucket.untyped_storage().is_shared()


@pytest.mark.ranks(2)
def test_a_bucket_moves_only_if_the_group_sums_in_shared_memory(world, comm, monkeypatch):
    for algorithm, moves in {"auto": True, "shared": True, "by_node": True, "ring": False, "native": False}.items():
        world.set_algorithm(algorithm)
        assert is_moved(world) == moves, algorithm
    alone = dist.new_group([0])
    assert comm.rank or not is_moved(alone)
    monkeypatch.setattr(settings, "SHARED", False)
    assert not is_moved(dist.new_group())


@pytest.mark.ranks(2)
def test_a_bucket_moves_only_within_the_limits_of_dev_shm_and_of_descriptors(world, comm, monkeypatch):
    def room_for(nbytes):
        def refuse_more(file, offset, length):
            if length > nbytes:
                raise OSError("no space left")

        return "os.posix_fallocate", refuse_more

    def size_of(total):
        return "shutil.disk_usage", lambda _: SimpleNamespace(total=total)

    def limit_of(soft):
        """`soft` is a function of the descriptor that was opened last."""
        return "resource.getrlimit", lambda _: (soft(allocate.call_args.args[0]), 1 << 20)

    assert is_moved(world)  # the group has its gate and its staging area
    monkeypatch.setattr(os, "posix_fallocate", allocate := Mock(wraps=os.posix_fallocate))
    cases = [
        *((size_of(total), moves) for total, moves in [(0, True), (1 << 30, True), ((1 << 30) - 1, False)]),
        (room_for(2 * MOVED_BYTES), True),
        (room_for(2 * MOVED_BYTES - 1), False),
        (limit_of(lambda _: -1), True),  # no limit
        (limit_of(lambda file: 2 * file + 1), True),
        (limit_of(lambda file: 2 * file), False),
    ]
    for number, (change, moves) in enumerate(cases):
        with monkeypatch.context() as patch:
            if comm.rank:
                patch.setattr(*change)
            assert is_moved(world) == moves, number
    if comm.rank:
        monkeypatch.setattr(buckets, "open_announced", Mock(side_effect=OSError("planted")))
    is_moved(world)  # the sum is right all the same


@pytest.mark.ranks(2)
def test_the_progress_thread_gives_way_until_a_node_has_more_cores_than_threads(begin, monkeypatch):
    monkeypatch.setattr(settings, "NODES", "1+1")
    monkeypatch.setattr(torch, "get_num_threads", lambda: 4)
    model = DistributedDataParallel(nn.Linear(2, 1, bias=False), process_group=begin())
    for cores in (4, 5):
        monkeypatch.setattr(groups, "allowed_cores", lambda cores=cores: range(cores))
        monkeypatch.setattr(groups, "note_computing", note_computing := Mock())
        model(torch.ones(2)).sum().backward()
        assert note_computing.called == (cores == 4)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("wrapper", ["torch", "hpcdl"])
def test_a_rank_counts_as_computing_from_its_first_bucket_until_it_waits(begin, comm, monkeypatch, wrapper):
    """Else it would not code its gradients while it waits for them."""
    monkeypatch.setattr(settings, "NODES", "1+1")
    monkeypatch.setattr(groups, "allowed_cores", lambda: [0])
    monkeypatch.setattr(progress._CpuUsage, "is_computing", lambda _: True)
    monkeypatch.setattr(progress, "POLL_INTERVAL_NS", 0)
    layers = nn.Sequential(*(nn.Linear(600, 600, bias=False) for _ in range(2)))
    if wrapper == "torch":
        model = DistributedDataParallel(layers, process_group=begin(), bucket_cap_mb=1)
    else:
        model = hpcdl.torch.DistributedDataParallel(layers, comm.Dup(), bucket_cap_mb=1)
    for _ in range(2):  # both wrappers arrange their buckets after the first step
        model(torch.ones(600)).sum().backward()
    monkeypatch.setattr(progress.engine, "computing_ns", 0)
    reports = []

    def between_the_buckets(_):
        reports.append(progress.engine.computing_ns > 0)
        comm.Barrier()

    if comm.rank == 0:
        layers[0].register_forward_hook(lambda _, __, output: output.register_hook(between_the_buckets) and None)
    loss = model(torch.ones(600)).sum()
    if comm.rank:  # so that rank 0's first bucket is pending
        comm.Barrier()
    loss.backward()
    assert comm.bcast([*reports, progress.engine.computing_ns > 0]) == [True, False]
