"""SyncBatchNorm on a GPU: the result of one batch norm over all inputs, and few host waits."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl import MismatchError  # noqa: E402
from hpcdl.torch import DistributedDataParallel, SyncBatchNorm, convert_sync_batchnorm  # noqa: E402
from hpcdl.torch.gpu_statistics import GpuStatistics  # noqa: E402

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("momentum", [0.1, None])
@pytest.mark.parametrize("split", [0, 3])
def test_results_are_those_of_torch_on_the_whole_batch(comm, gpu, stream, momentum, split):
    torch.manual_seed(0)
    ours = SyncBatchNorm(4, momentum=momentum, comm=comm, device=gpu, dtype=torch.float64)
    theirs, mine = nn.BatchNorm1d(4, momentum=momentum).double(), slice(split, 8) if comm.rank else slice(split)
    for _ in range(2):
        whole, weights = torch.randn(8, 4, 2).double().requires_grad_(), torch.randn(8, 4, 2)
        x = whole.detach()[mine].to(gpu).requires_grad_()
        on_gpu = weights[mine].to(gpu)
        with gpu:  # as the default device
            output = ours(x)
            (output * on_gpu).sum().backward()
        expected = theirs(whole)
        (expected * weights).sum().backward()
        torch.testing.assert_close((output.cpu(), x.grad.cpu()), (expected[mine], whole.grad[mine]))
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), check_device=False)


LAYOUTS = {
    "rows": ((8, 4), lambda x: x),
    "channels last": ((8, 4, 3, 2), lambda x: x.contiguous(memory_format=torch.channels_last)),
    "transposed": ((8, 4, 3), lambda x: x.transpose(1, 2).contiguous().transpose(1, 2)),
    "strided": ((8, 4, 3, 2), lambda x: x.repeat_interleave(2, -1)[..., ::2]),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("input_type", "layer_type", "options"),
    [
        (torch.float32, torch.float32, {"affine": False}),
        (torch.bfloat16, torch.float32, {}),
        (torch.bfloat16, torch.bfloat16, {}),
        (torch.float16, torch.float32, {"track_running_stats": False}),
    ],
    ids=["float32", "autocast", "bfloat16", "untracked"],
)
def test_each_type_and_layout_gives_the_gradients_of_the_whole_batch(
    comm, gpu, layout, input_type, layer_type, options
):
    torch.manual_seed(0)
    shape, arranged = LAYOUTS[layout]
    ours = SyncBatchNorm(4, comm=comm, device=gpu, dtype=layer_type, **options)
    theirs = (nn.BatchNorm2d if len(shape) == 4 else nn.BatchNorm1d)(4, **options).double()
    whole, weights = ((3 + torch.randn(shape)).to(input_type).double() for _ in range(2))
    mine = slice(3, 8) if comm.rank else slice(3)
    x = arranged(whole[mine].to(gpu, input_type)).detach().requires_grad_()
    output = ours(x)
    output.backward(weights[mine].to(output))
    expected = theirs(whole.requires_grad_())
    expected.backward(weights)
    gradients = [comm.allreduce(each.grad.double().cpu()) for each in ours.parameters()]
    tolerance = max(1e-5, 4 * torch.finfo(input_type).eps)  # a few roundings to that type
    torch.testing.assert_close(
        (output, x.grad, gradients, ours.state_dict()),
        (expected[mine], whole.grad[mine], [each.grad for each in theirs.parameters()], theirs.state_dict()),
        atol=4 * tolerance,
        rtol=tolerance,
        check_device=False,
        check_dtype=False,
    )
    assert output.dtype == input_type


@pytest.mark.parametrize("of_input", [False, True])
def test_second_derivatives_and_those_of_the_parameters_alone_are_those_on_the_host(comm, gpu, of_input):
    found = []
    for device in "cpu", gpu:
        torch.manual_seed(comm.rank)
        layer = SyncBatchNorm(3, comm=comm, device=device, dtype=torch.float64)
        x = torch.randn(4 + comm.rank, 3).double().to(device).requires_grad_(of_input)
        loss = layer(x).pow(3).sum()
        if of_input:
            loss = torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
        found.append(torch.autograd.grad(loss, [*layer.parameters(), *[x] * of_input]))
    torch.testing.assert_close(*found, check_device=False)


def test_without_any_value_the_running_statistics_stay(comm, gpu):
    layer = SyncBatchNorm(3, comm=comm, device=gpu)
    layer(torch.empty(0, 3, device=gpu, requires_grad=True)).sum().backward()
    assert (layer.running_mean.tolist(), layer.running_var.tolist()) == ([0] * 3, [1] * 3)
    assert layer.weight.grad.tolist() == [0] * 3


def test_more_values_than_32_bits_count_give_the_right_statistics(comm, gpu):
    """Each rank says that it has 2**31 values with the moments of its four."""
    x = torch.tensor([[-1.0], [1.0], [-1.0], [1.0]], device=gpu) + 2 * comm.rank
    statistics = GpuStatistics(x, torch.float32, [2**31] * 2, [], 0.1, 1e-5, comm)
    assert (statistics.mean.item(), statistics.variance.item()) == pytest.approx((1, 2), rel=1e-5)


@pytest.mark.parametrize("when", ["forward", "backward"])
def test_ranks_in_different_layers_raise(comm, gpu, when):
    layers = convert_sync_batchnorm(nn.ModuleList([nn.BatchNorm1d(3), nn.BatchNorm1d(3)]).to(gpu), comm)
    x = torch.randn(4, 3, device=gpu, requires_grad=True)
    outputs = [layer(x).square().sum() for layer in layers]
    with pytest.raises(MismatchError, match="another rank in another one"):
        layers[comm.rank](x) if when == "forward" else outputs[comm.rank].backward()


@pytest.mark.parametrize("route", ["ipc", "nccl"])
def test_a_step_with_10_layers_makes_the_host_wait_once(comm, gpu, torchdevice, take_route, route):
    take_route(route)
    layers = nn.Sequential(*(each for _ in range(10) for each in (nn.Linear(64, 64), nn.BatchNorm1d(64))))
    model = DistributedDataParallel(convert_sync_batchnorm(layers.to(gpu), comm), comm)
    x = torch.randn(8, 64, device=gpu)
    for _ in range(3):
        before = torchdevice.counts()
        model(x).square().sum().backward()
    assert torchdevice.counts(before)["waits"] <= 1
