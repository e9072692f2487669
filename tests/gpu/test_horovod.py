"""Horovod's calls give the CPU's results on a GPU, on any stream, though a thread of the library runs them."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from gpu_training import assert_same, late, network, numbers, train  # noqa: E402

import hpcdl  # noqa: E402
import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.torch.ddp.optimizer_reducer import StepReducer  # noqa: E402

pytestmark = pytest.mark.thorough


@pytest.fixture
def rank(comm, gpu):
    hvd.init(comm)
    yield comm.rank
    hvd.shutdown()


def polled(handle):
    while not hvd.poll(handle):
        pass
    return hvd.synchronize(handle)


def gradient(call):
    def of(a, b):
        result = call(a.requires_grad_())
        return torch.autograd.grad(result, a, result.detach() + 1)

    return of


def broadcast_parameters(a, b):
    hvd.broadcast_parameters({"a": a}, 1)
    hvd.broadcast_parameters(iter([("b", b)]), 0)
    return []


CALLS = {
    "allreduce": lambda a, b: [hvd.allreduce(a), hvd.allreduce(b.long()), hvd.allreduce(b.t(), op=hvd.Max)],
    "scaled": lambda a, b: hvd.allreduce(a, op=hvd.Sum, prescale_factor=2, postscale_factor=0.25),
    "compressed": lambda a, b: hvd.allreduce(a, compression=hvd.Compression.fp16),
    "in place": lambda a, b: [hvd.allreduce_(a), polled(hvd.allreduce_async_(b))],
    "asynchronous": lambda a, b: [*map(hvd.synchronize, [hvd.allreduce_async(a), hvd.allgather_async(b)])],
    "grouped": lambda a, b: [hvd.grouped_allreduce([a, b]), hvd.grouped_allreduce_([a, b])],
    "allgather": lambda a, b: hvd.grouped_allgather([a, b[: hvd.rank()]]),
    "broadcast": lambda a, b: [hvd.broadcast(a, 1), hvd.broadcast_(b, 0)],
    "alltoall": lambda a, b: [hvd.alltoall(a), hvd.alltoall(b, torch.tensor([1, 3], device=b.device))],
    "reducescatter": lambda a, b: [hvd.reducescatter(a[:3]), hvd.grouped_reducescatter([a, b], op=hvd.Sum)],
    "parameters": broadcast_parameters,
    "allreduce's gradient": gradient(hvd.allreduce),
    "allgather's gradient": gradient(hvd.allgather),
    "broadcast's gradient": gradient(lambda a: hvd.broadcast(a, 0)),
    "alltoall's gradient": gradient(hvd.alltoall),
    "reducescatter's gradient": gradient(hvd.reducescatter),
}


def outcome(call, rank, device):
    given = [late(numbers(4, 6, seed=2 * rank + each), device) for each in range(2)]
    return [call(*given), given]


def test_every_call_gives_the_cpus_result(rank, gpu, stream):
    for name, call in CALLS.items():
        assert_same(outcome(call, rank, gpu), outcome(call, rank, "cpu"), name)


def test_the_default_device_may_be_the_gpu(rank, gpu):
    for name, call in CALLS.items():
        right = outcome(call, rank, "cpu")
        with gpu:
            found = [outcome(call, rank, device) for device in (gpu, "cpu")]
        assert_same(found, [right, right], name)


def test_objects_hold_what_the_callers_kernels_wrote(rank, gpu, stream):
    x = late(torch.full((2,), rank + 1.0), gpu)
    assert [each.tolist() for each in hvd.allgather_object(x)] == [[1, 1], [2, 2]]
    assert hvd.broadcast_object({"x": x + 1}, 1)["x"].tolist() == [3, 3]


def test_a_handle_may_be_polled_on_one_stream_and_awaited_on_another(rank, gpu):
    handle = hvd.allreduce_async_(late(torch.full((2,), rank + 1.0), gpu))
    while not hvd.poll(handle):
        pass
    with torch.cuda.stream(torch.cuda.Stream()):
        assert hvd.synchronize(handle).tolist() == [1.5, 1.5]


def test_a_result_that_is_dropped_stays_whole_for_the_kernels_that_read_it(rank, gpu, stream):
    x, y = (late(torch.full((4, 2), value), gpu) for value in (1.0, 5.0))
    first = hvd.allgather_async(x)
    torch.cuda.synchronize()
    result = hvd.synchronize(first)
    with torch.cuda.stream(torch.cuda.Stream()):
        hvd.barrier()  # the thread has let go of the first
        doubled = late_double(result, stream)
        del result, first
        second = hvd.allgather(y)
        assert (second == 5).all()
    assert (doubled == 2).all()


def late_double(x, stream):
    with torch.cuda.stream(stream):
        return 2 * late(x, x.device)


def training(device, rank, **options):
    model = network(device, seed=rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    train(model, device, rank, optimizer, steps=1)
    hvd.broadcast_parameters(model.state_dict(), 0)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    return model, optimizer


@pytest.mark.parametrize("options", [{}, {"op": hvd.Sum, "compression": hvd.Compression.fp16}], ids=["mean", "sum"])
def test_the_optimizer_trains_to_the_cpus_weights(rank, gpu, stream, options):
    found = []
    for device in (gpu, "cpu"):
        model, optimizer = training(device, rank, **options)
        hvd.broadcast_optimizer_state(optimizer, 1)
        train(model, device, rank, optimizer, steps=1)
        found.append(train(model, device, rank, optimizer))
    assert_same(*found, tolerance=5e-4)  # a real GPU rounds otherwise; a gradient that is not reduced is 0.01 off


def test_sync_batch_norm_gives_the_cpus_result(rank, gpu, stream):
    found = []
    for device in (gpu, "cpu"):
        x, layer = late(numbers(4, 6, seed=rank), device).requires_grad_(), hvd.SyncBatchNorm(6).to(device)
        y = layer(x)
        found.append([y, torch.autograd.grad(y, x, x.detach().square() / 400), layer.running_var])
    assert_same(*found, tolerance=1e-4)


def joining(rank, device, *index):
    model, optimizer = training(device, rank)
    weights = train(model, device, rank, optimizer, steps=2 - rank)
    totals = [] if rank else hvd.grouped_allreduce([late(numbers(3, seed=0), device)] * 2)
    assert hvd.join(*index) == 0
    return [weights, totals]


def test_a_rank_that_has_joined_adds_zeros(rank, gpu, stream):
    assert_same(joining(rank, gpu, gpu.index), joining(rank, "cpu"), tolerance=5e-4)
    with pytest.raises(ValueError, match="got cuda:99"):
        hvd.join(99)


def test_a_rank_opens_its_own_gpu_only(rank, gpu, torchdevice):
    for call in CALLS.values():
        outcome(call, rank, gpu)
    joining(rank, gpu)
    assert torchdevice.contexts() == [gpu.index]


@pytest.mark.parametrize("named", [False, True])
def test_the_thread_reduces_zeros_on_the_gpu_that_join_names_or_the_current_one(rank, gpu, monkeypatch, named):
    seen, allreduce, index = [], hpcdl.allreduce, 0 if named else gpu.index

    def watched(x, *args, **options):
        seen.append((x.device.index, torch.cuda.current_device()))
        return allreduce(x, *args, **options)

    monkeypatch.setattr(hpcdl, "allreduce", watched)
    if rank == 0:
        assert hvd.allreduce(torch.ones(1, device=gpu), op=hvd.Sum) == 1
    hvd.join(index if named else -1)
    assert seen == [(index, index)]


def test_the_optimizer_is_wrapped_after_the_callers_kernels_on_its_gpu(rank, gpu, stream, monkeypatch):
    weight, seen = torch.nn.Parameter(late(torch.ones(2), gpu)), []

    def watched(*args, **options):
        seen.append((weight.tolist(), torch.cuda.current_device()))
        return StepReducer(*args, **options)

    monkeypatch.setattr("hpcdl.torch.ddp.synchronizer.StepReducer", watched)
    hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1))
    assert seen == [([1, 1], gpu.index)]
