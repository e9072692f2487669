"""Optimisers, the scaler, grouped calls, broadcasts and pipelines give the CPU's results on a GPU, on any stream."""

from contextlib import nullcontext
from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from gpu_training import as_on_the_cpu, assert_same, batch, late, network, numbers, train  # noqa: E402
from torch import nn  # noqa: E402

import hpcdl.torch as ht  # noqa: E402
from hpcdl.torch.ddp.hooks import allreduce_hook  # noqa: E402
from hpcdl.torch.learner import Learner  # noqa: E402

pytestmark = pytest.mark.thorough(only="np2")


def summed(comm, device):
    net = network(device)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), comm=comm, op="sum", bucket_cap_mb=0)
    return train(net, device, comm.rank, optimizer)


def several_passes_and_clipping(comm, device):
    net = network(device)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), comm=comm, backward_passes_per_step=2)
    for step in range(4):
        net(batch(step, comm.rank, device)).sum().backward()
        if step % 2:
            optimizer.synchronize()
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            with optimizer.skip_synchronize():
                optimizer.step()
            optimizer.zero_grad()
    return [*net.parameters()]


def closure(comm, device):
    net = network(device)
    optimizer = ht.DistributedOptimizer(torch.optim.LBFGS(net.parameters(), max_iter=2), comm=comm)

    def loss():
        optimizer.zero_grad()
        (value := net(batch(0, comm.rank, device)).square().mean()).backward()
        return value.detach()

    first = optimizer.step(loss)
    ht.broadcast_optimizer_state(optimizer, comm)  # lists of tensors
    return first, optimizer.step(loss), [*net.parameters()]


def lars(comm, device):
    net = network(device)
    return train(net, device, comm.rank, ht.DistributedOptimizer(ht.LARS(net.parameters(), lr=5.0), comm=comm))


def scaled(comm, device, way):
    net, scaler, seen = network(device), ht.GradScaler(comm, init_scale=8.0, growth_interval=2, min_scale=6), []
    model, optimizer = net, torch.optim.SGD(net.parameters(), 0.1, fused=way == "fused")
    if way == "optimizer":
        ht.DistributedOptimizer(optimizer, net.named_parameters(), comm=comm)
    else:
        model = ht.DistributedDataParallel(net, comm, scaler=scaler, bucket_cap_mb=0)
    if way == "hook":
        model.register_comm_hook(comm, lambda *call: (seen.append(step), allreduce_hook(*call))[1])
    net[0].bias.register_hook(lambda gradient: gradient * torch.nan if step == 2 * comm.rank == 2 else None)
    for step in range(4):
        optimizer.zero_grad()
        if way != "optimizer" or step or comm.rank:  # a rank may have no samples
            scaler.scale(model(batch(step, comm.rank, device)).square().mean()).backward()
        scaler.step(optimizer), scaler.update(torch.tensor(8.0, device=device) if step == 1 else None)
        assert scaler.skipped == (step == 2)
    assert scaler.culprit == (2, 1, "0.bias") and scaler.get_scale() == 6 and 2 not in seen
    return [*net.parameters()]


def scaler_with_optimizer(comm, device):
    return scaled(comm, device, "optimizer")


def scaler_with_wrapper(comm, device):
    return scaled(comm, device, "wrapper"), scaled(comm, device, "fused"), scaled(comm, device, "hook")


def mixed_tensors(rank, device):
    floats = [late(numbers(*shape, seed=rank), device) for shape in ((3, 2), (0,), (40_000,))]
    return [floats[0].t(), *floats[1:], floats[0].long(), numbers(2, seed=rank)]


def grouped(comm, device):
    works = [ht.grouped_iallreduce(mixed_tensors(comm.rank, device), comm, op=op) for op in ("sum", "max")]
    return ht.grouped_allreduce(mixed_tensors(comm.rank, device), comm), [work.result() for work in works[::-1]]


def broadcasts(comm, device):
    net = network(device, seed=comm.rank)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    train(net, device, comm.rank, optimizer, steps=2 * comm.rank)
    assert "'0.weight' on rank 1" in ht.check_consistent(net, comm)
    ht.broadcast_parameters(net, comm, root=1)
    ht.broadcast_optimizer_state(optimizer, comm, root=1)
    on_cpu = all(state["step"].is_cpu for state in optimizer.state.values())
    on_roots_cpu = comm.bcast(on_cpu, root=1)
    assert on_cpu or not on_roots_cpu  # torch 2.11 itself counts the steps on the default device
    weights = train(net, device, 0, optimizer, steps=1)
    assert ht.check_consistent(net, comm) is None
    return weights


def metrics(comm, device):
    loss, samples = late(numbers(2, seed=comm.rank).abs(), device)
    return ht.average_metrics({"loss": loss, "rank": comm.rank}, comm, weights=samples)


FEATURES = summed, several_passes_and_clipping, closure, lars, scaler_with_optimizer, scaler_with_wrapper


@pytest.mark.parametrize("feature", [*FEATURES, grouped, broadcasts, metrics])
@pytest.mark.exhaustive(only="default")
def test_the_result_is_the_cpus(comm, gpu, stream, feature):
    as_on_the_cpu(lambda device: feature(comm, device), gpu)


@pytest.mark.parametrize("feature", [closure, scaler_with_optimizer, grouped, broadcasts, metrics])
def test_a_gpu_may_be_the_default_device(comm, gpu, feature):
    right = feature(comm, "cpu")
    with torch.device(gpu):
        found = feature(comm, gpu), feature(comm, "cpu")
    assert_same(found, (right, right), tolerance=1e-4)


def test_a_group_may_be_awaited_under_another_stream(comm, gpu, stream):
    ht.grouped_iallreduce([], comm).wait()  # the first one waits for all ranks
    x = late(torch.full((5,), comm.rank + 1.0), gpu)
    if comm.rank:  # so that rank 0 cannot pack during the call
        comm.Barrier()
    work = ht.grouped_iallreduce([x], comm)
    with torch.cuda.stream(torch.cuda.Stream(gpu)):
        if comm.rank == 0:
            comm.Barrier()
        work.wait()
    assert x.tolist() == [3] * 5


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
def test_a_learner_computes_in_its_precision(gpu, precision, dtype):
    net, seen = network(gpu), []
    net.register_forward_hook(lambda *call: seen.append(call[-1].dtype))
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    Learner(net, optimizer, lambda net, x: net(x).mean(), precision=precision).backward(batch(0, 0, gpu))
    assert seen == [dtype]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("stages", "parts"), [(2, 1), (1, 1), (1, 2)], ids=["stages", "replicas", "parts"])
@pytest.mark.exhaustive(only="default-parts")
def test_a_pipeline_has_the_cpus_gradients(comm, folder, gpu, stream, stages, parts):
    from hpcdl.torch.pipeline.stages import Pipeline, local_part, mesh_of

    def gradients(device):
        with torch.device(device) if stream != torch.cuda.default_stream() else nullcontext():
            mesh = mesh_of(stages, parts)
            pipeline = Pipeline(network(device), mesh, loss=lambda x, y: (x - y).square().sum(), micro_batches=5)
            x = batch(0, mesh.replica, device)
            for _ in range(2):
                pipeline.stage.zero_grad()
                losses = pipeline.step(x, x[:, :2])
            found = [local_part(each.grad) for each in pipeline.stage.parameters()]
            assert {each.device for each in found} == {x.device}
            return losses, found, pipeline.look(x, x[:, :2])

    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    try:
        as_on_the_cpu(gradients, gpu)
    finally:
        dist.destroy_process_group()
