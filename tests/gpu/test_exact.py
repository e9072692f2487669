"""Exact sums on a GPU: the CPU's bits, and few host waits."""

from contextlib import nullcontext

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.torch import DistributedDataParallel, ExactGradients  # noqa: E402

pytestmark = pytest.mark.thorough

CPU = torch.device("cpu")


class Elementwise(nn.Module):
    """Its gradients and its moving average take one rounding each, so a real GPU computes the CPU's."""

    def __init__(self, device, branch=None):
        super().__init__()
        self.weights = nn.ParameterList(torch.ones(length, device=device) for length in (0, 7, 5000, 5000))
        self.weights[1].data = self.weights[1].data.bfloat16()
        self.unused = nn.Parameter(torch.ones(2, device=device))
        self.exact_state = {"running_mean": "mean"}
        self.register_buffer("running_mean", torch.zeros(5, device=device))
        self.register_buffer("constant", torch.arange(3, device=device))
        self.branch = branch

    def forward(self, x):
        self.running_mean.mul_(0.5).add_(x[:5])
        loss = sum((each * x[: len(each)]).sum() for each in self.weights[:3])
        if self.branch:
            self.branch.wait_stream(torch.cuda.current_stream())
            x.record_stream(self.branch)
        with torch.cuda.stream(self.branch) if self.branch else nullcontext():
            other = (self.weights[3] * x).sum()
        if self.branch:
            torch.cuda.current_stream().wait_stream(self.branch)
            other.record_stream(torch.cuda.current_stream())
        return loss + other


def sums(comm, way, device, branch=None, parts=5):
    """The gradients and buffers of steps whose scales need other grids, and of one that overflows."""
    model, random, found = Elementwise(device, branch), torch.Generator(CPU).manual_seed(0), []
    if way == "parts":
        exact = ExactGradients(model, comm, audit=0.2)
    else:
        wrapped = DistributedDataParallel(model, comm, same_result=True, algorithm="auto" if way == "ddp" else way)
    for scale in (1.0, 1.0, 1e-20, float("inf")):
        batch = (scale * torch.randn(parts, 5000, generator=random, device=CPU)).to(device)
        if way == "parts":
            for x in exact.parts(batch):
                model(x).backward()
        else:
            for x in batch[comm.rank :: comm.size]:
                with wrapped.no_sync():
                    wrapped(x).backward()
            wrapped.reducer.reduce()
        assert model.unused.grad is None and all(each.grad.device == device for each in model.weights)
        found += [each.to(CPU, copy=True) for each in (*(each.grad for each in model.weights), model.running_mean)]
    return found


def assert_same_bits(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("way", ["parts", "ddp"])
@pytest.mark.parametrize("parts", [1, 5])
def test_sums_have_the_bits_of_the_cpu(comm, gpu, stream, way, parts):
    assert_same_bits(sums(comm, way, gpu, parts=parts), sums(comm, way, CPU, parts=parts))


@pytest.mark.parametrize("way", ["parts", "ddp"])
def test_a_branch_of_the_model_may_use_another_stream(comm, gpu, way):
    assert_same_bits(sums(comm, way, gpu, torch.cuda.Stream(gpu)), sums(comm, way, CPU))


def test_mpis_own_all_reduce_serves_a_model_on_a_gpu(comm, gpu):
    assert_same_bits(sums(comm, "native", gpu), sums(comm, "native", CPU))


def test_micro_batches_may_run_on_a_stream_that_the_caller_does_not_wait_for(comm, gpu):
    model, side = nn.ParameterList([torch.ones(5000, device=gpu)]), torch.cuda.Stream(gpu)
    exact = ExactGradients(model, comm)
    for value in exact.parts([1.0, 2.0, 4.0]):
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            (value * model[0]).sum().backward()
    assert (model[0].grad.cpu() == 7).all()


@pytest.mark.parametrize("way", ["parts", "ddp"])
def test_the_default_device_may_be_a_gpu(comm, gpu, way):
    expected = sums(comm, way, CPU)
    torch.set_default_device(gpu)
    try:
        found = sums(comm, way, gpu), sums(comm, way, CPU)
    finally:
        torch.set_default_device(None)
    assert_same_bits(found, (expected, expected))


def test_a_sum_on_a_gpu_is_refused_by_name(comm, gpu, stream):
    model = Elementwise(gpu)
    model.register_forward_hook(lambda module, *_: module.constant.add_(3).sum() * module.unused.sum())
    with pytest.raises(hpcdl.HpcdlError, match=r"^constant is changed in forward"):
        [model(x).backward() for x in ExactGradients(model, comm).parts(torch.ones(2, 5000, device=gpu))]


def test_a_step_makes_the_host_wait_at_most_20_times(comm, gpu, torchdevice):
    layers = nn.Sequential(*(each for _ in range(10) for each in (nn.Linear(64, 64), nn.BatchNorm1d(64))))
    model, x = DistributedDataParallel(layers.to(gpu), comm, same_result=True), torch.randn(8, 64, device=gpu)
    for _ in range(2):
        before = torchdevice.counts()
        model(x).square().sum().backward()
    assert torchdevice.counts(before)["waits"] <= 20
    assert torchdevice.contexts() == [gpu.index]
