"""Batch normalisation over several ranks is that of one process with the whole batch."""

import copy
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.torch.norm import SyncBatchNorm, convert_sync_batchnorm  # noqa: E402

pytestmark = pytest.mark.ranks(2)

PLAIN: dict[int, Any] = {2: nn.BatchNorm1d, 3: nn.BatchNorm1d, 4: nn.BatchNorm2d, 5: nn.BatchNorm3d}
SIZES = {1: [5], 2: [3, 5], 3: [3, 0, 5]}


def close(ours: Any, theirs: Any, rtol: float = 1e-10) -> None:
    """To 10 of float64's 16 digits, of the largest where some are nearly 0 by cancellation."""
    largest = float(theirs.detach().abs().max()) if theirs.numel() else 0
    torch.testing.assert_close(ours, theirs, rtol=rtol, atol=rtol * largest)


def mine(whole: Any, comm: MPI.Intracomm) -> Any:
    return whole.split(SIZES[comm.size])[comm.rank]


def images(comm: MPI.Intracomm, dimensions: int = 4, seed: int = 0) -> tuple[Any, Any]:
    """Those of all ranks, and this rank's own."""
    torch.manual_seed(seed)
    shape = [sum(SIZES[comm.size]), 3, 4, 2, 3][:dimensions]
    whole = torch.randn(shape, dtype=torch.float64) * torch.rand(()) + 5
    return whole.requires_grad_(), mine(whole.detach(), comm).clone().requires_grad_()


def pair(plain: Any, comm: MPI.Intracomm) -> tuple[Any, Any]:
    """One process's module and ours, of the same weights, which are no ones."""
    with torch.no_grad():
        for number, parameter in enumerate(plain.parameters()):
            parameter.copy_(torch.arange(1.0, 1 + len(parameter)) * (number + 1))
    return plain, convert_sync_batchnorm(copy.deepcopy(plain), comm)


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(("dimensions", "momentum"), [(2, None), (3, 0.1), (4, 0.1), (5, None)])
@pytest.mark.thorough(but="2-None-np3")
@pytest.mark.exhaustive(only="np2")
def test_it_is_the_batch_norm_of_the_whole_batch(comm: MPI.Intracomm, dimensions: int, momentum: float | None) -> None:
    plain, ours = pair(PLAIN[dimensions](3, momentum=momentum).double(), comm)
    for step in range(3):
        whole, x = images(comm, dimensions, seed=step)
        expected, output = plain(whole), ours(x)
        close(output, mine(expected, comm))
        slope = torch.cos(whole.detach() * 7)
        plain.zero_grad()
        ours.zero_grad()
        (expected * slope).sum().backward()
        (output * mine(slope, comm)).sum().backward()
        close(x.grad, mine(whole.grad, comm))
        for name, parameter in ours.named_parameters():  # the rank's own share
            close(comm.allreduce(parameter.grad), dict(plain.named_parameters())[name].grad)
        for name, buffer in ours.named_buffers():
            close(buffer, dict(plain.named_buffers())[name])
    close(ours.eval()(whole), plain.eval()(whole))


@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("tracks", [True, False])
@pytest.mark.thorough(but="True-True")
def test_without_weights_statistics_or_a_gradient_of_its_own(comm: MPI.Intracomm, affine: bool, tracks: bool) -> None:
    plain, ours = pair(nn.BatchNorm2d(3, affine=affine, track_running_stats=tracks).double(), comm)
    whole, x = images(comm)
    x.requires_grad_(comm.rank == 1 or not affine)  # who needs none takes part all the same
    (plain(whole) ** 3).sum().backward()
    (ours(x) ** 3).sum().backward()
    if x.requires_grad:
        close(x.grad, mine(whole.grad, comm))
    assert list(ours.state_dict()) == list(plain.state_dict())


@pytest.mark.ranks(3)
def test_a_large_mean_does_not_cancel(comm: MPI.Intracomm) -> None:
    # Of squares of 1e8 float64 keeps no digit behind the point, and the variance is 1/12. The means themselves are
    # rounded to 1e-8.
    torch.manual_seed(0)
    noise = torch.rand(sum(SIZES[3]), 3, 500, dtype=torch.float64)
    ours = SyncBatchNorm(3, momentum=1.0, comm=comm, dtype=torch.float64)
    ours(mine(noise + 1e8, comm))
    close(ours.running_var, (noise + 1e8 - 1e8).transpose(0, 1).flatten(1).var(1), rtol=1e-7)


@pytest.mark.parametrize("kind", [torch.bfloat16, torch.float16])
@pytest.mark.thorough(but="kind0")
def test_16_bits_get_statistics_in_float32(comm: MPI.Intracomm, kind: Any) -> None:
    plain, ours = pair(nn.BatchNorm2d(3), comm)
    whole, _ = images(comm)
    short = whole.detach().to(kind)
    x = mine(short, comm).clone().requires_grad_()
    expected, output = plain(short.float()), ours(x)
    output.float().sum().backward()
    assert output.dtype == x.grad.dtype == kind
    close(output, mine(expected.to(kind), comm), rtol=1e-2)
    close(ours.running_mean, plain.running_mean, rtol=1e-6)
    close(ours.running_var, plain.running_var, rtol=1e-5)


@pytest.mark.parametrize("kind", [torch.bfloat16, torch.float16])
@pytest.mark.thorough(but="kind0")
def test_a_16_bit_gradient_is_rounded_once(comm: MPI.Intracomm, kind: Any) -> None:
    """The layer removes the mean of the output's gradient, and would leave its rounding errors."""
    plain, ours = pair(nn.BatchNorm2d(3), comm)
    whole = images(comm)[0].detach().to(kind).float().requires_grad_()
    slope = (50 + torch.randn_like(whole)).to(kind)
    x = mine(whole.detach(), comm).to(kind).requires_grad_()
    plain(whole).backward(slope.float())
    ours(x).backward(mine(slope, comm))
    close(x.grad.float(), mine(whole.grad, comm), rtol=torch.finfo(kind).eps / 2)


def test_a_16_bit_running_variance_takes_its_part_of_a_variance_beyond_its_range(comm: MPI.Intracomm) -> None:
    plain, ours = pair(nn.BatchNorm2d(3), comm)
    whole, _ = images(comm)
    short = (whole.detach() * 400 / whole.detach().std()).half()
    plain(short.float())
    ours.half()(mine(short, comm))
    assert short.float().var() > torch.finfo(torch.float16).max
    close(ours.running_mean, plain.running_mean.half(), rtol=1e-3)
    close(ours.running_var, plain.running_var.half(), rtol=1e-3)


@pytest.mark.parametrize("number", [float, torch.tensor], ids=["float", "tensor"])
def test_eps_and_momentum_reach_the_gradient_and_the_running_statistics(comm: MPI.Intracomm, number: Any) -> None:
    plain, ours = pair(nn.BatchNorm2d(3, eps=number(0.5), momentum=number(0.25)).double(), comm)
    whole, x = images(comm)
    (plain(whole) ** 3).sum().backward()
    (ours(x) ** 3).sum().backward()
    close(x.grad, mine(whole.grad, comm))
    close(ours.running_var, plain.running_var)


def test_ranks_with_images_of_other_sizes_and_layouts_count_by_value(comm: MPI.Intracomm) -> None:
    torch.manual_seed(0)
    both = [torch.randn(2, 3, 4, 4, dtype=torch.float64), 3 + torch.randn(3, 3, 2, 5, dtype=torch.float64)]
    ours = SyncBatchNorm(3, momentum=1.0, affine=False, comm=comm, dtype=torch.float64)
    output = ours(both[comm.rank].contiguous(memory_format=torch.channels_last))
    values = torch.cat([x.transpose(0, 1).flatten(1) for x in both], 1)
    close(ours.running_var, values.var(1))
    mean, variance = (each.view(1, 3, 1, 1) for each in (values.mean(1), values.var(1, correction=0)))
    close(output, (both[comm.rank] - mean) / (variance + ours.eps).sqrt())


def test_eval_mode_talks_to_nobody(comm: MPI.Intracomm) -> None:
    ours = SyncBatchNorm(3, comm=comm)
    ours(torch.randn(4, 3))
    if comm.rank == 0:
        assert ours.eval()(torch.randn(1, 3)).shape == (1, 3)
        with pytest.raises(ValueError, match=r"\(N, 3, ...\)"):
            ours(torch.randn(1, 4))
    comm.barrier()


def test_what_one_rank_must_refuse_all_refuse(comm: MPI.Intracomm) -> None:
    ours = SyncBatchNorm(3, comm=comm)
    with pytest.raises(ValueError, match="more than 1 value per channel"):
        ours(torch.ones(comm.rank, 3))
    good = torch.ones(2, 3)
    for wrong, error in ((torch.ones(2, 4), ValueError), (torch.ones(3), ValueError), (good.long(), TypeError)):
        with pytest.raises(error, match="the input must be of"):
            ours(wrong if comm.rank == 1 else good)


def test_a_batch_of_nothing_changes_no_statistics(comm: MPI.Intracomm) -> None:
    ours = SyncBatchNorm(3, comm=comm)
    x = torch.ones(0, 3, requires_grad=True)
    ours(x).sum().backward()
    assert ours.running_var.tolist() == [1, 1, 1]
    assert x.grad.shape == (0, 3) and ours.weight.grad.tolist() == [0, 0, 0]


def test_conversion_keeps_all_but_the_kind(comm: MPI.Intracomm) -> None:
    shared = nn.BatchNorm2d(4, eps=0.5, momentum=None)
    inner = nn.Sequential(nn.BatchNorm2d(4, affine=False), nn.GroupNorm(2, 4)).eval()
    model = nn.Sequential(nn.Conv2d(3, 4, 1), shared, inner, shared)
    state, names = model.state_dict(keep_vars=True), [name for name, _ in model.named_modules(remove_duplicate=False)]
    seen: list[int] = []
    shared.register_forward_hook(lambda *_: seen.append(1))

    assert convert_sync_batchnorm(model, comm) is model
    after = model.state_dict(keep_vars=True)
    assert list(after) == list(state) and all(after[name] is state[name] for name in state)
    assert [name for name, _ in model.named_modules(remove_duplicate=False)] == names
    assert [type(each) for each in (model[1], model[2][0], model[2][1])] == [SyncBatchNorm, SyncBatchNorm, nn.GroupNorm]
    assert model[1] is model[3] and (model[1].eps, model[1].momentum) == (0.5, None)
    assert (model[1].training, model[2][0].training) == (True, False)
    model(torch.randn(2, 3, 2, 2))
    assert seen == [1, 1]

    duplicate = copy.deepcopy(model)
    assert duplicate[1].comm is comm and duplicate[1].weight is not model[1].weight
    alone = nn.BatchNorm1d(2)
    assert type(convert_sync_batchnorm(alone, comm)) is SyncBatchNorm and type(alone) is nn.BatchNorm1d
    with pytest.raises(ValueError, match="'1' does not know its number of features"):
        convert_sync_batchnorm(nn.Sequential(nn.ReLU(), nn.LazyBatchNorm1d()), comm)
