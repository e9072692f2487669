"""Compression on a GPU: the CPU's results under both wrappers, and states that move between devices."""

from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from gpu_training import assert_same, late, numbers  # noqa: E402
from pretended import on_nodes  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.compress import METHODS, Compression, make  # noqa: E402
from hpcdl.torch import LARS, DistributedDataParallel, GradScaler, load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.thorough

CPU = torch.device("cpu")
RANDOM = ("qsgd", "terngrad")
"""Their rounding draws numbers on the device."""
OPTIONS = {"dgc": {"density": 0.05, "warmup_epochs": 0, "clip_norm": 50.0}, "powersgd": {"rank": 1}}
ROUNDING = 1e-3
"""For gradients of up to 20: a real GPU adds in another order."""
every_method = pytest.mark.parametrize("name", METHODS)


class Given(nn.Module):
    """Its gradients are its inputs."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.bias = (nn.Parameter(torch.zeros(each)) for each in ((12, 40), (9, 20), (7,)))

    def forward(self, inputs):
        return sum((each * x).sum() for each, x in zip(self.parameters(), inputs, strict=True))


def inputs(model, step, rank):
    """No two have one magnitude, so all devices find the same largest ones."""
    whole = [numbers(*each.shape, seed=2 * step + rank) for each in model.parameters()]
    return [x + torch.arange(x.numel(), device=CPU).view_as(x) / 1024 for x in whole]


def compressed(comm, name, device, wrap=DistributedDataParallel, exchange="flat", **options):
    model = Given().to(device)
    ours = {"comm": comm, "bucket_cap_mb": 0.001} if wrap is DistributedDataParallel else {}
    wrapped = wrap(model, **ours | options)
    return wrapped, Compression(wrapped, make(name, **OPTIONS.get(name, {})), exchange=exchange)


def gradients(comm, wrapped, steps, scaler=None):
    found, device = [], next(wrapped.parameters()).device
    for step in steps:
        wrapped.zero_grad()
        loss = wrapped([late(x, device) for x in inputs(wrapped, step, comm.rank)])
        (scaler.scale(loss) if scaler else loss).backward()
        found += [each.grad.clone() for each in wrapped.parameters()]
    return found


def assert_like_the_cpus(comm, name, found, right):
    """Random rounding is within a few of its levels and keeps the direction. All ranks have the same bits."""
    assert_same(found, right, name, {"qsgd": 6.0, "terngrad": 42.0}.get(name, ROUNDING))
    ours, theirs = (torch.cat([each.flatten().cpu() for each in both]) for both in (found, right))
    assert torch.cosine_similarity(ours, theirs, dim=0) > 0.5
    assert_same(*comm.allgather([each.cpu() for each in found]), name)


@every_method
@pytest.mark.exhaustive(only="default")
def test_gradients_are_the_cpus(comm, gpu, stream, name):
    found, right = (gradients(comm, compressed(comm, name, device)[0], range(3)) for device in (gpu, CPU))
    assert_like_the_cpus(comm, name, found, right)


@pytest.mark.parametrize(("name", "algorithm"), [("topk", "tree"), ("onebit", "binary_blocks"), ("fp16", "doubling")])
def test_a_schedule_carries_them_as_on_the_cpu(comm, gpu, stream, name, algorithm):
    wrapped = (compressed(comm, name, device, algorithm=algorithm)[0] for device in (gpu, CPU))
    assert_like_the_cpus(comm, name, *(gradients(comm, each, range(2)) for each in wrapped))


def test_dgc_with_lars_steps_as_on_the_cpu(comm, gpu, stream):
    def trained(device):
        wrapped = DistributedDataParallel(Given().to(device), comm, algorithm="binary_blocks")
        optimizer = LARS(wrapped.parameters(), 0.01, weight_decay=0.1)
        Compression(wrapped, make("dgc", warmup_epochs=0), optimizer=optimizer)
        for step in range(3):
            gradients(comm, wrapped, [step])
            optimizer.step()
            optimizer.param_groups[0]["lr"] /= 2
        return [each.detach() for each in wrapped.parameters()]

    assert_same(trained(gpu), trained(CPU), "dgc", ROUNDING)


@pytest.mark.exhaustive(only="side")
def test_gradients_are_the_cpus_under_torchs_wrapper(comm, folder, gpu, stream):
    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    try:
        for name in METHODS:
            both = [compressed(comm, name, device, nn.parallel.DistributedDataParallel)[0] for device in (gpu, CPU)]
            assert_like_the_cpus(comm, name, *(gradients(comm, each, range(3)) for each in both))
    finally:
        dist.destroy_process_group()


def test_a_scaler_and_an_exchange_by_node_give_the_cpus_figures(comm, gpu, stream):
    def run(device):
        scaler = GradScaler(among, init_scale=4.0)
        wrapped, compression = compressed(among, "topk", device, exchange="by_node", scaler=scaler)
        compression.look = True
        return gradients(comm, wrapped, range(2), scaler), compression.told().error, compression.residual_norm()

    with on_nodes(comm, "1+1") as among:
        assert_same(run(gpu), run(CPU), tolerance=ROUNDING)


def test_the_default_device_may_be_a_gpu(comm, gpu):
    for name in METHODS:
        right = gradients(comm, compressed(comm, name, CPU)[0], range(2))
        torch.set_default_device(gpu)
        try:
            found = gradients(comm, compressed(comm, name, gpu, overlap=False)[0], range(2))
        finally:
            torch.set_default_device(None)
        assert_like_the_cpus(comm, name, found, right)


@every_method
@pytest.mark.exhaustive(but=["randomk", "powersgd", "fp16", "bf16"])
def test_a_state_resumes_on_any_device(comm, folder, gpu, name):
    for first in (CPU, gpu):
        wrapped, compression = compressed(comm, name, first)
        gradients(comm, wrapped, range(2))
        save_checkpoint(folder, model=wrapped, extra=compression.state_dict(), comm=comm)
        straight = [each.cpu() for each in gradients(comm, wrapped, [2])]
        for then in {CPU: [gpu], gpu: [gpu, CPU]}[first]:
            wrapped, compression = compressed(comm, name, then)
            compression.load_state_dict(load_checkpoint(folder, model=wrapped, comm=comm).extra)
            found = gradients(comm, wrapped, [2])
            if then == first:
                assert_same(found, straight, name)
            assert_like_the_cpus(comm, name, found, straight)


@pytest.mark.parametrize("name", RANDOM)
def test_random_rounding_does_not_start_over_on_another_kind_of_device(comm, gpu, name):
    wrapped, compression = compressed(comm, name, CPU)
    gradients(comm, wrapped, [0])
    found = []
    for state in (compression.state_dict(), compression.state_dict(), None):
        wrapped, resumed = compressed(comm, name, gpu)
        if state:
            resumed.load_state_dict(state)
        found.append(gradients(comm, wrapped, [0])[0])
    assert found[0].equal(found[1]) and not found[0].equal(found[2])


def test_what_was_kept_on_the_cpu_is_sent_once_all_is(comm, gpu):
    wrapped, compression = compressed(comm, "topk", CPU)
    gradients(comm, wrapped, [0])
    state, found = compression.state_dict(), []
    for device in (gpu, CPU):
        wrapped, resumed = compressed(comm, "topk", device)
        resumed.load_state_dict(state)
        resumed.method.density = 1
        found.append(gradients(comm, wrapped, [1]))
    assert_same(*found)
