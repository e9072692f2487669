"""Averaging and servers on a GPU give the CPU's results; what works in host memory only refuses a GPU by name."""

from contextlib import contextmanager

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from gpu_training import assert_same, late, network, numbers, train  # noqa: E402

from hpcdl import sgd  # noqa: E402
from hpcdl.errors import UnsupportedArrayError  # noqa: E402
from hpcdl.torch import load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.thorough(only="np2")

CPU = torch.device("cpu")
ROUNDING = 1e-5
every_kind = pytest.mark.parametrize("kind", [sgd.LocalSGD, sgd.ElasticAveraging, sgd.Gossip, sgd.DiLoCo])


@contextmanager
def default_device(device):
    torch.set_default_device(device)
    try:
        yield
    finally:
        torch.set_default_device(None)


def averaged(comm, model, averaging):
    """Return the rank's parameters after three averages, and the consensus."""
    device, optimizer = next(model.parameters()).device, torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer.register_step_post_hook(lambda *_: averaging.step())
    own = train(model, device, comm.rank, optimizer)
    with averaging.consensus():
        return own, [each.detach().clone() for each in model.parameters()]


def from_the_start(comm, kind, device):
    model = network(device, seed=comm.rank)
    return averaged(comm, model, kind(model, comm, every=1))


def federated(comm, device, seen=lambda output: None, **options):
    def loss(model, samples):
        seen(output := model(late(numbers(len(samples), 6, seed=samples[0]), device) / 8))
        return output.float().square().mean()

    model, clients = network(device), [np.arange(4) + 4 * client for client in range(3)]
    options |= {"optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1), "fraction": 1, "batch_size": 2}
    return sgd.FederatedAveraging(model, clients, loss, comm, **options).round().loss, [*model.parameters()]


@every_kind
def test_averages_are_the_cpus(comm, gpu, stream, kind):
    assert_same(from_the_start(comm, kind, gpu), from_the_start(comm, kind, CPU), tolerance=ROUNDING)


def test_a_federated_round_is_the_cpus(comm, gpu, stream):
    assert_same(federated(comm, gpu, clip_norm=0.5), federated(comm, CPU, clip_norm=0.5), tolerance=ROUNDING)


def test_clients_compute_in_the_precision_that_was_asked_for(comm, gpu):
    seen = set()
    federated(comm, gpu, lambda output: seen.add(output.dtype), precision="bf16")
    assert seen == {torch.bfloat16}


def test_the_default_device_may_be_a_gpu(comm, gpu):
    def everything(device):
        kinds = (sgd.LocalSGD, sgd.ElasticAveraging, sgd.Gossip, sgd.DiLoCo)
        return (
            federated(comm, device),
            [from_the_start(comm, kind, device) for kind in kinds],
            served(comm, sgd.parameter_server, device),
        )

    right = everything(CPU)
    with default_device(gpu):
        found = everything(gpu)
    assert_same(found, right, tolerance=ROUNDING)


def test_a_centre_moves_between_devices(comm, folder, gpu):
    found = []
    for first, then in ((CPU, CPU), (CPU, gpu), (gpu, CPU)):
        model = network(first)
        averaged(comm, model, averaging := sgd.ElasticAveraging(model, comm, every=1))
        save_checkpoint(folder, model=network(CPU), extra=averaging.state_dict(), comm=comm)
        model = network(then)
        averaging = sgd.ElasticAveraging(model, comm, every=1)
        averaging.load_state_dict(load_checkpoint(folder, model=model, comm=comm).extra)
        found.append(averaged(comm, model, averaging))
    assert_same(found[1:], [found[0]] * 2, tolerance=ROUNDING)


@every_kind
def test_a_rank_opens_only_its_own_gpu(comm, gpu, torchdevice, kind):
    from_the_start(comm, kind, gpu)
    assert torchdevice.contexts() == [gpu.index]


def served(comm, serve, device):
    model = torch.nn.Sequential(network(device, seed=comm.rank), torch.nn.BatchNorm1d(2, device=device))

    def loss(step):
        return (model(late(numbers(4, 6, seed=step), device) / 8) - 1).square().mean(), 4

    options = {"backups": 0} if serve is sgd.backup_workers else {"n_fetch": 2, "n_push": 2}
    serve(model, loss, lambda part: torch.optim.SGD(part.parameters(), 0.1, 0.9), comm, samples=16, **options)
    assert {each.device for each in model.state_dict().values()} == {device}
    return list(model.state_dict().values())


@pytest.mark.parametrize("serve", [sgd.parameter_server, sgd.backup_workers])
def test_servers_and_workers_train_the_cpus_model(comm, gpu, stream, serve):
    assert_same(served(comm, serve, gpu), served(comm, serve, CPU), tolerance=ROUNDING)


def test_survivors_refuse_an_array_on_a_gpu(gpu):
    """By the check that their all-reduce begins with: to start them needs an MPI with ULFM."""
    from hpcdl.survive.survivors import _check_arguments

    with pytest.raises(UnsupportedArrayError, match="survivors sum in host memory"):
        _check_arguments(torch.ones(2, device=gpu), "sum", None)
