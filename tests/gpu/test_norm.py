"""SyncBatchNorm on a GPU: the result of one batch norm over all inputs, and few host waits."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.torch import DistributedDataParallel, SyncBatchNorm, convert_sync_batchnorm  # noqa: E402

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


@pytest.mark.parametrize("momentum", [0.1, None])
def test_a_step_with_10_layers_makes_the_host_wait_at_most_60_times(comm, gpu, torchdevice, momentum):
    layers = nn.Sequential(
        *(each for _ in range(10) for each in (nn.Linear(64, 64), nn.BatchNorm1d(64, 1e-5, momentum)))
    )
    model = DistributedDataParallel(convert_sync_batchnorm(layers.to(gpu), comm), comm)
    x = torch.randn(8, 64, device=gpu)
    for _ in range(2):
        before = torchdevice.counts()
        model(x).square().sum().backward()
    assert torchdevice.counts(before)["waits"] <= 60
