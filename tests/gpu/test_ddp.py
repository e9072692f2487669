"""DistributedDataParallel gives the CPU's results on any streams, overlaps with backward, and stays on its GPU."""

import threading
from collections import namedtuple
from contextlib import nullcontext

import pytest
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from gpu_training import as_on_the_cpu, batch, network, train  # noqa: E402
from pretended import on_nodes  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils.rnn import pack_sequence  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.torch import (  # noqa: E402
    DistributedDataParallel,
    GradScaler,
    broadcast_optimizer_state,
    check_consistent,
)
from hpcdl.torch.ddp.hooks import allreduce_hook  # noqa: E402

pytestmark = pytest.mark.thorough

SMALL = {"bucket_cap_mb": 0}  # a bucket for each parameter


@pytest.fixture(params=["auto", False], ids=["overlap", "at the end"])
def overlap(request):
    return request.param


def normed(device):
    return network(device).insert(1, nn.BatchNorm1d(8, device=device))


class TwoBranches(nn.Module):
    """The first gradient to arrive is computed on a side stream, and the last on the caller's."""

    def __init__(self, device):
        super().__init__()
        self.stem, self.main, self.branch = (nn.Linear(1, 1, bias=False, device=device) for _ in range(3))
        self.side = torch.cuda.Stream(device)
        for each in self.parameters():
            nn.init.ones_(each)

    def forward(self, x):
        # The branches share no node, so autograd does not order their streams.
        one = self.main(self.stem(x))
        self.side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self.side):
            other = self.branch(x)
        torch.cuda.current_stream().wait_stream(self.side)
        return one + other


def signal_first_bucket(model):
    """Return an event that is set whenever the first bucket has been reduced."""
    reduced, allreduce = threading.Event(), model.reducer.hook
    model.reducer.hook = lambda bucket: (allreduce(bucket), bucket.index or reduced.set())
    return reduced


# ---- the CPU's results ---------------------------------------------------------------------------------------------


def buffers(comm, device, **options):
    model = DistributedDataParallel(normed(device), comm, **options)
    return train(model, device, comm.rank), [*model.buffers()]


def summed_in_small_buckets(comm, device, **options):
    return buffers(comm, device, average=False, algorithm="ring", **SMALL, **options)


def no_sync(comm, device, **options):
    model, gradients = DistributedDataParallel(network(device), comm, **SMALL, **options), []
    for step in range(6):
        with nullcontext() if step % 2 else model.no_sync():
            model(batch(step, comm.rank, device)).sum().backward()
        gradients += [each.grad.clone() for each in model.parameters()]
        if step % 2:
            model.zero_grad(set_to_none=step == 1)
    return gradients


def comm_hook(comm, device, **options):
    model = DistributedDataParallel(network(device), comm, **SMALL, **options)
    model.register_comm_hook(comm, lambda comm, bucket: allreduce_hook(comm, bucket).clamp(-0.05, 0.05))
    return train(model, device, comm.rank)


def join(comm, device, **options):
    model = DistributedDataParallel(normed(device), comm, **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    with model.join(divide_by_initial_world_size=False):
        train(model, device, comm.rank, optimizer, steps=3 * comm.rank)
    return train(model, device, comm.rank, optimizer, steps=1), [*model.buffers()]


def unfrozen(comm, device, **options):
    net = network(device)
    net[0].requires_grad_(False)
    model = DistributedDataParallel(net, comm, **options)
    train(model, device, comm.rank, steps=2)
    net[0].requires_grad_(True)
    return train(model, device, comm.rank)


def unused(comm, device, **options):
    net = network(device)
    net.never, net.once = (nn.Parameter(torch.ones(2, device=device)) for _ in range(2))
    model, gradients = DistributedDataParallel(net, comm, **SMALL, **options), []
    for step in range(3):
        model.zero_grad()
        (model(batch(step, comm.rank, device)) * (net.once if step == comm.rank == 1 else 1)).sum().backward()
        gradients += [None if each.grad is None else each.grad.clone() for each in net.parameters()]
    assert model.unused_parameters == ["never", "once"]
    return gradients


def moved_after_wrapping(comm, device, **options):
    model = DistributedDataParallel(normed("cpu"), comm, **options)
    train(model, "cpu", comm.rank, steps=1)
    weights = train(model.to(device), device, comm.rank)
    assert device == "cpu" or model.reducer.overlap == bool(options["overlap"])
    return weights, train(model.cpu(), "cpu", comm.rank, steps=1)


def layers_on_both(comm, device, **options):
    net = network(device)
    net[0].cpu().register_forward_hook(lambda *call: call[-1].to(device))
    return train(DistributedDataParallel(net, comm, **options), "cpu", comm.rank)


def wrapped_twice(comm, device, **options):
    net = network(device)
    net[2] = DistributedDataParallel(net[2], comm, **SMALL, **options)
    return train(DistributedDataParallel(net, comm, **SMALL, **options), device, comm.rank)


FEATURES = buffers, summed_in_small_buckets, no_sync, comm_hook, join, unfrozen, unused, moved_after_wrapping


@pytest.mark.parametrize("feature", [*FEATURES, layers_on_both, wrapped_twice])
def test_the_result_is_the_cpus(comm, gpu, stream, overlap, feature):
    as_on_the_cpu(lambda device: feature(comm, device, overlap=overlap), gpu)


def test_gradients_travel_as_16_bits(comm, gpu, stream, overlap):
    with on_nodes(comm, "1+1") as apart:
        layer = nn.Linear(3, 1, bias=False, device=gpu)
        model = DistributedDataParallel(layer, apart, wire_dtype=torch.bfloat16, overlap=overlap)
        for step in range(3):
            model.zero_grad()
            model(torch.full((1, 3), 1.001 + step + comm.rank, device=gpu)).sum().backward()
            assert layer.weight.grad.tolist() == [[1.5 + step] * 3]


def test_same_result_follows_a_move(comm, gpu):
    def trained(device):
        return train(DistributedDataParallel(network("cpu"), comm, same_result=True).to(device), device, comm.rank)

    as_on_the_cpu(trained, gpu)


def test_a_gpu_may_be_the_default_device(comm, gpu):
    def trained(device):
        with torch.device(gpu):
            return join(comm, device), unused(comm, device)

    as_on_the_cpu(trained, gpu)


def test_device_ids_move_the_inputs(comm, gpu, stream):
    seen, pair = [], namedtuple("Pair", "x name")
    layer = nn.Linear(2, 1, device=gpu)
    layer.forward = lambda *args, **kwargs: seen.append((args, kwargs))
    x, untouched = torch.ones(2), {"n": [1]}
    model = DistributedDataParallel(layer, comm, device_ids=[gpu.index], output_device=gpu)
    model(x, pair(x, "a"), untouched, more={"list": [x, None]}, packed=pack_sequence([x]))
    (first, second, third), named = seen[0]
    assert first.device == second.x.device == named["more"]["list"][0].device == named["packed"].data.device == gpu
    assert second.name == "a" and third is untouched and named["packed"].batch_sizes.is_cpu
    DistributedDataParallel(layer, comm)(x)
    assert seen[1][0][0] is x
    with pytest.raises(ValueError, match="for a module on one device"):
        DistributedDataParallel(nn.Sequential(layer, nn.Linear(1, 1)), comm, device_ids=[gpu])


# ---- streams -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("scaled", "views"), [(False, False), (True, False), (False, True)])
def test_a_bucket_waits_for_every_stream_that_fills_it(comm, gpu, stream, scaled, views):
    net, scaler = TwoBranches(gpu), GradScaler(comm, init_scale=1.0, enabled=scaled)
    options = {"scaler": scaler, "gradient_as_bucket_view": views}
    model = DistributedDataParallel(net, comm, bucket_cap_mb=128 / 2**20, **options)  # branch and main share one
    reduced, optimizer = signal_first_bucket(model), torch.optim.SGD(net.parameters(), 0)
    net.stem.weight.register_hook(lambda _: None if step == 0 or reduced.wait(HANG_S) else pytest.fail("no overlap"))
    for step in range(3):
        model.zero_grad(), reduced.clear()
        scaler.scale(model(torch.full((1, 1), step + comm.rank + 1.0, device=gpu)).sum()).backward()
        assert [each.grad.item() for each in net.parameters()] == [step + 1.5] * 3
    if scaled:
        net.branch.weight.register_hook(lambda gradient: gradient / (comm.rank != 1))
        model.zero_grad(), reduced.clear()
        scaler.scale(model(torch.ones(1, 1, device=gpu)).sum()).backward()
        scaler.step(optimizer)
        assert scaler.culprit == (0, 1, "branch.weight")


def test_gradients_that_are_no_views_are_copied_after_every_stream_that_writes_them(comm, gpu, stream):
    net, kept = TwoBranches(gpu), []
    model = DistributedDataParallel(net, comm, bucket_cap_mb=128 / 2**20, gradient_as_bucket_view=False)
    for step in range(3):
        model.zero_grad()
        model(torch.full((1, 1), step + comm.rank + 1.0, device=gpu)).sum().backward()
        kept += [each.grad for each in net.parameters()]
    assert [each.item() for each in kept] == [step + 1.5 for step in range(3) for _ in range(3)]


def test_forward_may_have_another_stream_than_backward(comm, gpu, stream, overlap):
    layer, other = nn.Linear(1, 1, bias=False, device=gpu), torch.cuda.Stream(gpu)
    model = DistributedDataParallel(layer, comm, overlap=overlap)
    for step in range(3):
        model.zero_grad()
        other.wait_stream(stream)
        with torch.cuda.stream(other):
            loss = model(torch.full((1, 1), step + comm.rank + 1.0, device=gpu)).sum()
        stream.wait_stream(other)
        loss.backward()
        assert layer.weight.grad.item() == step + 1.5


def test_new_buckets_are_cleared_before_any_stream_writes_to_them(comm, gpu, stream, torchdevice):
    layer = nn.Linear(1, 1, device=gpu).requires_grad_(False)
    model = DistributedDataParallel(layer, comm)
    layer.requires_grad_(True)
    model.reducer.on_change = lambda _: None  # its broadcast would wait too
    assert model.reducer.refresh() and not torchdevice.pending(stream)


def test_a_bucket_is_on_the_wire_while_later_backward_kernels_are_pending(comm, gpu, stream, torchdevice):
    weights = nn.ParameterList(torch.ones(100_000, device=gpu) for _ in range(2))
    net = nn.ModuleList([weights])
    net.forward = lambda x: x * weights[0] * weights[1]
    model = DistributedDataParallel(net, comm, **SMALL)
    x = torch.full((100_000,), comm.rank + 1.0, device=gpu)
    model(x).sum().backward()
    launched, sent, allreduce, seen = threading.Event(), threading.Event(), model.reducer.hook, []

    def last_kernels(gradient):
        gradient = gradient.clone().add_(2)
        launched.set(), sent.wait(HANG_S)
        return gradient

    def hook(bucket):
        launched.wait(HANG_S)
        before = hpcdl.sent_bytes()
        allreduce(bucket)
        seen.append((hpcdl.sent_bytes() - before, torchdevice.pending(stream)))
        sent.set()

    weights[0].register_hook(last_kernels)
    model.reducer.hook = hook
    model.zero_grad()
    model(x).sum().backward()
    assert seen[0][0] >= x.nbytes and seen[0][1] > 0
    assert [each.grad.unique().tolist() for each in weights] == [[3.5], [1.5]]


# ---- costs ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("scaled", [False, True])
def test_a_step_waits_once_for_the_compute_stream_and_a_scaler_once(comm, gpu, stream, overlap, scaled, torchdevice):
    net, scaler = normed(gpu), GradScaler(comm, init_scale=4.0, enabled=scaled)
    net.never = nn.Parameter(torch.ones(2, device=gpu))
    model = DistributedDataParallel(net, comm, overlap=overlap, scaler=scaler, **SMALL)
    optimizer, x = torch.optim.SGD(net.parameters(), 0.01), batch(0, comm.rank, gpu)
    for _ in range(3):
        before = torchdevice.waits_for(stream)
        optimizer.zero_grad()
        scaler.scale(model(x).sum()).backward()
        scaler.step(optimizer), scaler.update()
        assert torchdevice.waits_for(stream) - before <= 1 + scaled and not scaler.skipped


def test_buffers_are_copied_by_few_calls_while_backwards_kernels_are_pending(
    comm, gpu, stream, auto_by_nccl, torchdevice, monkeypatch
):
    net = nn.Sequential(*(nn.BatchNorm1d(2, device=gpu) for _ in range(53)))  # as many as ResNet-50 has
    model, calls, copy = DistributedDataParallel(net, comm), [], torch._foreach_copy_
    addresses = {each.data_ptr() for each in net.buffers()}

    def noting(targets, sources):
        if copied := sum(each.data_ptr() in addresses for each in targets):
            calls.append((copied, torchdevice.waits_for(stream), torchdevice.pending(stream) > 0))
        copy(targets, sources)

    x = torch.arange(8.0, device=gpu).view(4, 2) * (comm.rank + 1)
    model(x).sum().backward()
    monkeypatch.setattr(torch, "_foreach_copy_", noting)
    loss = model(x).sum()
    waits = torchdevice.waits_for(stream)
    loss.backward()
    assert calls == ([(106, waits, True), (53, waits, True)] if comm.rank else [])
    assert torchdevice.waits_for(stream) == waits and check_consistent(net, comm) is None


def test_a_training_pass_gets_rank_0s_buffers_without_a_wait(comm, gpu, stream, auto_by_nccl, torchdevice):
    layer, x = nn.Linear(3, 1, device=gpu), torch.ones(3, device=gpu)
    layer.register_buffer("scale", torch.ones(3, device=gpu))
    layer.register_forward_pre_hook(lambda _, inputs: inputs[0] * layer.scale)
    model = DistributedDataParallel(layer, comm)
    model(x).sum().backward()
    for step, evaluates in enumerate([False, True, False]):
        model.zero_grad()
        layer.scale.fill_(step + 10 * comm.rank)
        waits = torchdevice.waits_for(stream)
        if evaluates:
            with torch.no_grad():
                model(x)
        loss = model(x).sum()
        assert torchdevice.waits_for(stream) == waits
        loss.backward()
        assert layer.weight.grad.tolist() == [[step] * 3]


@pytest.mark.parametrize("when", ["before forward", "through data", "during backward"])
def test_ranks_whose_parameters_differ_are_found(comm, gpu, stream, when):
    layer, x = nn.Linear(3, 1, bias=False, device=gpu), torch.ones(3, device=gpu)
    model = DistributedDataParallel(layer, comm)

    @torch.no_grad()
    def change(*_):
        (layer.weight.data if when == "through data" else layer.weight).add_(comm.rank)

    model(x).sum().backward()
    layer.weight.register_post_accumulate_grad_hook(change) if when == "during backward" else change()
    with pytest.raises(hpcdl.MismatchError, match="as weight shows"):
        model(x).sum().backward()
    model.reducer.scheduler.wait()  # or a rank could free `comm` while its peer waits in a started bucket


def test_weight_noise_that_backward_removes_is_no_mismatch(comm, gpu, stream):
    layer = nn.Linear(3, 1, bias=False, device=gpu)
    model, clean = DistributedDataParallel(layer, comm), layer.weight.detach().clone()

    def restore(_):
        layer.weight.data.copy_(clean)

    layer.weight.register_hook(restore)
    layer.weight.data.add_(comm.rank)
    model(torch.ones(3, device=gpu)).sum().backward()
    assert layer.weight.grad.tolist() == [[1, 1, 1]]


def test_no_bucket_is_reduced_after_one_has_failed(comm, gpu):
    """A rank that went on would wait in the next bucket's call, while its peers wait in the one that it has missed."""
    seen = []

    def reduce(bucket):
        seen.append(bucket.index)
        raise RuntimeError("out of memory")

    ddp = DistributedDataParallel(nn.Linear(2, 2, device=gpu), comm, overlap=True, **SMALL)
    ddp.reducer.hook = reduce
    with pytest.raises(RuntimeError, match="out of memory"):
        ddp(torch.ones(1, 2, device=gpu)).sum().backward()
    assert seen == [0] and len(ddp.reducer.buckets) > 1


def test_pinned_memory_does_not_grow_with_the_buckets(comm, gpu, torchdevice):
    def pinned(buckets):
        before = torchdevice.counts()
        weights = nn.ParameterList(torch.ones(100_000, device=gpu) for _ in range(buckets))
        model = DistributedDataParallel(weights, comm, **SMALL)
        assert len(model.reducer.buckets) == buckets
        for _ in range(2):
            sum(weights).sum().backward()
        return torchdevice.counts(before)["pinned_bytes"]

    assert pinned(1) <= 48 << 20  # a slab each for the gradients, the buffers and the first broadcast
    assert pinned(12) == 0


@pytest.mark.parametrize("set_device", [True, False])
def test_a_rank_opens_only_its_own_gpu(comm, gpu, torchdevice, set_device):
    torch.cuda.set_device(gpu if set_device else 0)
    torchdevice.forget_contexts()
    scaler = GradScaler(comm)
    model = DistributedDataParallel(normed(gpu), comm, device_ids=[gpu], scaler=scaler)
    optimizer = torch.optim.AdamW(model.parameters(), torch.tensor(0.01, device=gpu), foreach=False)
    with model.join():
        for step in range(3 - comm.rank):
            optimizer.zero_grad()
            scaler.scale(model(batch(step, comm.rank, "cpu")).sum()).backward()
            scaler.step(optimizer), scaler.update()
    broadcast_optimizer_state(optimizer, comm)
    assert check_consistent(model, comm) is None and optimizer.param_groups[0]["lr"].device == gpu
    assert torchdevice.contexts() == [gpu.index]


def test_a_thread_level_that_forbids_autograds_thread_is_refused(comm, gpu, monkeypatch):
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_FUNNELED)
    DistributedDataParallel(network("cpu"), comm=comm, overlap=False)
    with pytest.raises(hpcdl.HpcdlError, match="THREAD_SERIALIZED or higher"):
        DistributedDataParallel(network(gpu), comm=comm, overlap=False)
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    DistributedDataParallel(network(gpu), comm=comm, overlap=False)


def test_one_core_for_a_gpu_is_warned_of(comm, gpu, monkeypatch):
    monkeypatch.setattr("hpcdl.torch.ddp.overlap.usable_cores", lambda: 1)
    with nullcontext() if comm.rank else pytest.warns(RuntimeWarning, match="--cpus-per-task"):
        DistributedDataParallel(network(gpu), comm=comm)


def test_on_one_rank_the_wrapper_neither_waits_nor_copies(gpu, torchdevice):
    module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)).to(gpu)
    x, found = torch.arange(12.0, device=gpu).view(3, 4), []
    for is_wrapped in False, True:
        model = DistributedDataParallel(module, MPI.COMM_SELF) if is_wrapped else module
        for _ in range(2):
            module.zero_grad()
            before = torchdevice.counts()
            model(x).square().sum().backward()
        counts = torchdevice.counts(before)
        found.append((counts["kernels"], counts["waits"], [each.grad.tolist() for each in module.parameters()]))
    assert found[1] == found[0]
