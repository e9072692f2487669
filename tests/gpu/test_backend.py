"""The backend of torch.distributed gives the CPU's results on a GPU, on any stream, and does not hold the host up."""

import threading
import time
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from gpu_training import assert_same, late, network, numbers, train  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import hpcdl.torch  # noqa: E402  # makes the backend known
from hpcdl.arrays.device import device_of  # noqa: E402
from hpcdl.comm.cuda import mpi_reads_devices  # noqa: E402
from hpcdl.comm.progress import engine  # noqa: E402

pytestmark = [pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning"), pytest.mark.thorough]


@pytest.fixture
def world(comm, folder, gpu):
    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    yield dist.group.WORLD
    dist.destroy_process_group()


def calls(world, rank):
    """Every call, by name. Each takes four tensors of 4 x 6 and starts without waiting."""
    root, other, later, Op = rank == 0, 1 - rank, {"async_op": True}, dist.ReduceOp

    def both_ways(a, b, *_):
        return dist.batch_isend_irecv([dist.P2POp(dist.irecv, a, other), dist.P2POp(dist.isend, b, other)])

    return {
        "all_reduce": lambda a, *_: dist.all_reduce(a, **later),
        "gather_single": lambda a, b, *_: world.gather_single(
            b if root else b.new_empty(0), a[:2], dist.GatherOptions()
        ),
        "mean": lambda a, *_: dist.all_reduce(a, Op.AVG, **later),
        "coalesced": lambda a, b, *_: world.allreduce_coalesced([a, b]),
        "reduce": lambda a, *_: dist.reduce(a, 1, Op.MAX, **later),
        "broadcast": lambda a, *_: dist.broadcast(a, 1, **later),
        "all_gather": lambda a, b, c, _: dist.all_gather([b, c], a, **later),
        "all_gather uneven": lambda a, b, c, _: dist.all_gather([b[:1], c[:2]], a[: 1 + rank], **later),
        "all_gather into one": lambda a, b, *_: dist.all_gather_into_tensor(b, a[:2], **later),
        "all_gather in place": lambda a, *_: dist.all_gather_into_tensor(a, a.chunk(2)[rank], **later),
        "all_gather coalesced": lambda a, b, c, d: world.allgather_into_tensor_coalesced([a, b], [c[:2], d[:2]]),
        "reduce_scatter": lambda a, b, c, _: dist.reduce_scatter(a, [b, c], **later),
        "reduce_scatter of one": lambda a, b, *_: dist.reduce_scatter_tensor(a[:2], b, Op.AVG, **later),
        "reduce_scatter uneven": lambda a, b, c, _: dist.reduce_scatter(a[: 1 + rank], [b[:1], c[:2]], **later),
        "gather": lambda a, b, c, _: dist.gather(a, [b, c] if root else None, 0, **later),
        "scatter": lambda a, b, c, _: dist.scatter(a, [b, c] if root else None, 0, **later),
        "all_to_all": lambda a, b, c, d: dist.all_to_all([a, b], [c, d], **later),
        "all_to_all_single": lambda a, b, *_: dist.all_to_all_single(a, b, **later),
        "all_to_all in place": lambda a, *_: dist.all_to_all_single(a, a, **later),
        "all_to_all uneven": lambda a, b, *_: dist.all_to_all_single(
            a[: 4 * rank], b[:2], [2 * rank] * 2, [0, 2], **later
        ),
        "message": lambda a, *_: dist.isend(a, 1) if root else dist.irecv(a),
        "empty message": lambda a, *_: dist.isend(a[:0], 1) if root else dist.irecv(a[:0], 0),
        "messages": both_ways,
    }


MOVING = ("broadcast", "all_gather", "gather", "scatter", "all_to_all", "message", "empty")
KINDS = {
    "float32": lambda x: x,
    "transposed integers": lambda x: x.long().t().contiguous().t(),
    "uint16": lambda x: x.to(torch.int16).view(torch.uint16),
}


def wait(works):
    for work in works if isinstance(works, list) else [works]:
        work.wait()


def through_futures(works):
    for work in works if isinstance(works, list) else [works]:
        work.get_future().wait()


def outcome(call, rank, device, kind="float32", finish=wait):
    given = [KINDS[kind](late(numbers(4, 6, seed=4 * rank + each), device)) for each in range(4)]
    finish(call(*given))
    return [each.view(torch.int16) if kind == "uint16" else each for each in given]


@pytest.mark.parametrize(("kind", "finish"), [*zip(KINDS, (through_futures, wait, wait), strict=True)], ids=[*KINDS])
@pytest.mark.exhaustive(only=["default-float32", "side-transposed integers"])
def test_every_call_gives_the_cpus_result(world, comm, gpu, stream, kind, finish):
    for name, call in calls(world, comm.rank).items():
        if kind != "uint16" or name.startswith(MOVING):
            assert_same(outcome(call, comm.rank, gpu, kind, finish), outcome(call, comm.rank, "cpu", kind), name)


def test_a_rank_with_a_gpu_meets_one_without(world, comm, gpu):
    for name, call in calls(world, comm.rank).items():
        assert_same(outcome(call, comm.rank, gpu if comm.rank else "cpu"), outcome(call, comm.rank, "cpu"), name)


def test_the_default_device_may_be_the_gpu(world, comm, gpu):
    for name, call in calls(world, comm.rank).items():
        right = outcome(call, comm.rank, "cpu")
        with gpu:
            found = [outcome(call, comm.rank, device) for device in (gpu, "cpu")]
        assert_same(found, [right, right], name)
    with gpu:
        dist.all_gather_object(objects := [None, None], comm.rank)
        dist.barrier()
    assert objects == [0, 1]


def test_a_blocking_call_and_a_completed_one_are_over_for_every_stream(world, comm, gpu, stream):
    x, y = (late(torch.full((3,), comm.rank + 1.0), gpu).t() for _ in range(2))
    dist.all_reduce(x)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert x.tolist() == [3] * 3
    work = world.allreduce_coalesced([y])
    while not work.is_completed():
        time.sleep(1e-4)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert y.tolist() == [3] * 3


def test_whoever_waits_for_a_future_sees_what_its_callback_computed(world, comm, gpu, stream):
    def halved(future):
        return future.value()[0].div_(2)

    def coalesced(x):
        world._start_coalescing(gpu)
        dist.all_reduce(x, async_op=True)
        return world._end_coalescing(gpu)

    for start in (partial(dist.all_reduce, async_op=True), coalesced):
        x = late(torch.full((3,), comm.rank + 1.0), gpu)
        if comm.rank:
            comm.Barrier()
        future = start(x).get_future().then(halved)
        if not comm.rank:
            comm.Barrier()  # so that here the progress thread calls it
        assert future.wait().tolist() == [1.5] * 3


def test_messages_keep_their_order_between_gpu_and_host_tensors(world, comm, gpu, stream):
    places = [gpu, "cpu", gpu, gpu, "cpu"]
    tensors = [late(torch.full((2,), n + 1.0 if comm.rank else 0.0), place) for n, place in enumerate(places)]
    wait([dist.isend(each, 0) if comm.rank else dist.irecv(each, 1) for each in tensors])
    assert [each[0].item() for each in tensors] == [1, 2, 3, 4, 5]


def test_a_receive_does_not_overwrite_what_kernels_still_read(world, comm, gpu, stream):
    x = torch.full((2,), comm.rank + 1.0).to(gpu)
    torch.cuda.synchronize()
    before = late(x, gpu)
    dist.send(x, 0) if comm.rank else dist.recv(x, 1)
    assert x.tolist() == [2, 2] and before.tolist() == [comm.rank + 1] * 2


@pytest.mark.parametrize("pooled_bytes", [16, 1 << 20])
def test_a_message_in_pieces_keeps_its_pinned_memory_until_it_is_copied(world, comm, gpu, monkeypatch, pooled_bytes):
    pool, given = world.channel.pinned, []
    give = pool.give

    def overwritten(piece):
        piece.host[:] = 0  # as by the next message
        given.append(give(piece))

    monkeypatch.setattr(pool, "give", overwritten)
    monkeypatch.setattr("hpcdl.torch.backend.mailbox.POOLED_BYTES", pooled_bytes)
    monkeypatch.setattr("hpcdl.torch.backend.messages.MESSAGE_BYTES", 16)
    with torch.inference_mode():
        x = late(torch.arange(9.0) * comm.rank, gpu)
    through_futures(dist.isend(x, 0) if comm.rank else dist.irecv(x))
    assert x.tolist() == [*range(9)] and len(given) == (pooled_bytes > 16 and not mpi_reads_devices())


@contextmanager
def idle_thread(monkeypatch):
    """Keep the backend's thread from driving anything, so that all that happens is the caller's doing."""
    with monkeypatch.context() as patch:
        asked = threading.Event()
        patch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: asked.set())
        engine.alert()
        assert asked.wait(HANG_S)  # its last turn is over
        yield


def test_an_asynchronous_call_does_not_wait_for_the_compute_stream(world, comm, gpu, stream, torchdevice, monkeypatch):
    for name, call in calls(world, comm.rank).items():
        given = [numbers(4, 6, seed=each).to(gpu) for each in range(4)]
        with idle_thread(monkeypatch):
            for _ in range(20):
                given[0].add_(1)
            before = torchdevice.waits_for(stream)
            works = call(*given)
            assert torchdevice.pending(stream) > 10, name
        wait(works)
        # As any later call, the second of two messages polls for its data instead of holding up the first.
        assert torchdevice.waits_for(stream) - before <= (name == "messages"), name


def test_only_what_travels_is_copied_and_pinned_memory_is_used_again(world, comm, gpu, torchdevice, by_mpi):
    every, part = calls(world, comm.rank), 4 * 10_000 * 4  # short arrays go through the host whole
    travels = {"gather": (comm.rank, 1 - comm.rank), "scatter": (1 - comm.rank, comm.rank), "all_to_all": (1, 1)}
    for name, parts in (travels | {"message": (1 - comm.rank, comm.rank), "messages": (1, 1)}).items():
        given = [numbers(10_000, 4, seed=each).to(gpu).t() for each in range(4)]
        wait(every[name](*given))
        before = torchdevice.counts()
        wait(every[name](*given))
        counts = torchdevice.counts(before)
        right = [0, 0] if mpi_reads_devices() else [part * each for each in parts]
        assert [counts["bytes_down"], counts["bytes_up"]] == right and not counts["pinned_bytes"], (name, counts)


def test_a_rank_opens_its_own_gpu_only(world, comm, gpu, torchdevice):
    seen = []
    for call in calls(world, comm.rank).values():
        outcome(call, comm.rank, gpu, finish=through_futures)
    if not comm.rank:
        comm.Barrier()
    future = dist.all_reduce(torch.ones(1, device=gpu), async_op=True).get_future()
    future = future.then(lambda _: seen.append(torch.cuda.current_device()))
    if comm.rank:
        comm.Barrier()
    future.wait()
    train(DistributedDataParallel(network(gpu)), gpu, comm.rank)
    assert torchdevice.contexts() == seen == [gpu.index]


def ddp(device, rank, hook=None, **options):
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    model = DistributedDataParallel(network(device), bucket_cap_mb=1e-4, **options)
    if hook:
        model.register_comm_hook(None, getattr(default_hooks, hook))
    return train(model, device, rank)


def zero(device, rank):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(network(device))
    return train(
        model, device, rank, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1, momentum=0.5)
    )


def sharded(device, rank):
    from torch.distributed.fsdp import fully_shard

    model, mesh = network(device), dist.init_device_mesh(torch.device(device).type, (2,))
    for each in (model[0], model):
        fully_shard(each, mesh=mesh)
    return [each.full_tensor() for each in train(model, device, rank)]


TRAININGS = {
    "ddp": ddp,
    "views": partial(ddp, gradient_as_bucket_view=True, find_unused_parameters=True),
    "fp16_compress_hook": partial(ddp, hook="fp16_compress_hook"),
    "zero": zero,
    "fully_shard": sharded,
}


@pytest.mark.parametrize("name", TRAININGS)
@pytest.mark.exhaustive(only=["default-zero", "default-views", "default-fp16_compress_hook"])
def test_torchs_wrappers_train_to_the_cpus_weights(world, comm, gpu, stream, name):
    found, right = (TRAININGS[name](device, comm.rank) for device in (gpu, "cpu"))
    # A real GPU rounds its products otherwise, by 16 bits with the hook. A gradient that is not reduced is 0.01 off.
    assert_same(found, right, name, tolerance=5e-4)


def test_later_messages_do_not_make_a_call_wait_for_later_kernels_and_keep_their_order(comm, world, gpu):
    x, y, on_host = torch.ones(100_003, device=gpu), torch.ones(5, device=gpu), torch.full((5,), 3.0)
    hpcdl.allreduce(torch.ones(1, device=gpu), comm)
    if comm.rank:  # so that rank 0 starts its messages before the call can begin
        comm.Barrier()
    first = hpcdl.iallreduce(x, comm)
    torch.cuda._sleep(60 * 10**9)  # polls see it running for 30 s
    y *= 2
    computed = device_of(y).record(torch.cuda.current_stream())
    received = [torch.zeros(5, device=gpu), torch.zeros(5)]
    works = [dist.irecv(each, 0) for each in received] if comm.rank else [dist.isend(each, 1) for each in (y, on_host)]
    if not comm.rank:
        comm.Barrier()
    first.wait()
    waited = computed.query()
    comm.Barrier()
    torch.cuda.current_stream().synchronize()
    for work in works:
        work.wait()
    assert not waited and [each[0].item() for each in received] == [2 * comm.rank, 3 * comm.rank]
