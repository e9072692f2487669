"""A loop that compression would make wrong is refused before its update, and a checkpoint keeps the residuals."""

import gc
import json
import warnings
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn, optim  # noqa: E402

from hpcdl.compress import DGC, QSGD, Compression, Half, PowerSGD, SignSGD, TopK  # noqa: E402
from hpcdl.errors import HpcdlError  # noqa: E402
from hpcdl.sgd import DiLoCo, FederatedAveraging, LocalSGD, parameter_server  # noqa: E402
from hpcdl.torch import (  # noqa: E402
    LARS,
    CheckpointError,
    DistributedDataParallel,
    GradScaler,
    load_checkpoint,
    save_checkpoint,
)
from hpcdl.torch.optim.fast_import import light  # noqa: E402

pytestmark = pytest.mark.ranks(2)
SGD = partial(light(optim.SGD), lr=0.02)
HEAVY = partial(SGD, momentum=0.9)
ADAM = light(optim.Adam)
SECOND_MOMENTUM = r"second time.*DGC\(momentum=0\)"
dgc = partial(DGC, 0.1, warmup_epochs=0)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 4))


def loss_of(model, comm, step=0):
    return model(torch.randn(4, 6, generator=torch.Generator().manual_seed(10 * step + comm.rank))).square().mean()


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(model, optimizer, comm, steps, before_step=lambda: None):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, comm, step).backward()
        before_step()
        optimizer.step()
    return weights(model)


@pytest.mark.thorough
@pytest.mark.parametrize("make", [HEAVY, ADAM, partial(LARS, lr=1)], ids=["sgd", "adam", "lars"])
def test_a_second_momentum_is_refused_unless_the_optimiser_is_passed(comm, make):
    model = DistributedDataParallel(network(), comm)
    Compression(model, dgc())
    with pytest.raises(ValueError, match=r"second time.*optimizer="):
        train(model, make(model.parameters()), comm, [0])
    assert weights(model).equal(weights(network()))
    for method, is_passed in (dgc(), True), (dgc(momentum=0), False):
        model = DistributedDataParallel(network(), comm)
        optimizer = make(model.parameters())
        Compression(model, method, optimizer=optimizer if is_passed else None)
        assert not train(model, optimizer, comm, range(2)).equal(weights(network()))


def test_the_momentum_of_a_further_optimiser_is_refused_only_on_the_compressed_model(comm):
    model, other = DistributedDataParallel(network(), comm), network()
    first, second = (HEAVY(model.module[number].parameters()) for number in (0, 2))
    Compression(model, dgc(), optimizer=first)
    train(model, first, comm, [0])
    train(other, HEAVY(other.parameters()), comm, [0])
    with pytest.raises(ValueError, match="second time"):
        second.step()


def test_a_step_with_a_closure_keeps_dgcs_momentum(comm):
    plain, enclosed = models = [DistributedDataParallel(network(), comm) for _ in range(2)]
    optimizers = [HEAVY(model.parameters()) for model in models]
    for model, optimizer in zip(models, optimizers, strict=True):
        Compression(model, dgc(), optimizer=optimizer)
    for step in range(3):
        enclosed.zero_grad()
        optimizers[1].step(lambda step=step: loss_of(enclosed, comm, step).backward())
    assert weights(enclosed).equal(train(plain, optimizers[0], comm, range(3)))


def test_a_step_that_raises_does_not_cost_sgd_its_momentum(comm):
    model = DistributedDataParallel(network(), comm)
    optimizer = HEAVY(model.parameters())
    Compression(model, dgc(), optimizer=optimizer)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    train(model, optimizer, comm, [0])
    assert optimizer.param_groups[0]["momentum"] == 0.9


def test_compressed_updates_get_momentum_once(comm):
    model = network()
    averaging = LocalSGD(model, comm, every=1, compress=dgc())
    train(model, HEAVY(model.parameters()), comm, [0])  # sound, as long as it is not compressed
    with pytest.raises(ValueError, match=SECOND_MOMENTUM):
        averaging.step()
    averaging.settle()
    train(model, SGD(model.parameters()), comm, [0])
    assert averaging.step()
    results = []
    for method in dgc(), dgc(momentum=0):  # the outer optimiser has the momentum
        averaging = DiLoCo(model := network(), comm, every=1, compress=method)
        optimizer = HEAVY(model.parameters())
        for step in range(3):
            train(model, optimizer, comm, [step])
            averaging.step()
        results.append(averaging.outer_parameters)
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_diloco_drops_a_stored_momentum_of_dgc_only_when_told(comm):
    both, single = (DiLoCo(network(), comm, every=1, compress=dgc()) for _ in range(2))
    both.compression.keeps_momentum = True
    train(both.model, SGD(both.model.parameters()), comm, [0])
    both.step()
    state = both.state_dict()
    both.load_state_dict(state)
    with pytest.raises(ValueError, match=r"keeps_momentum = True.*clear\(\)"):
        single.load_state_dict(state)
    state["own"]["compression"]["velocities"].clear()
    single.load_state_dict(state)
    torch.testing.assert_close(single.outer_parameters, both.outer_parameters, rtol=0, atol=0)


def in_diloco(model, make, method, comm):
    averaging = DiLoCo(model, comm, every=1, outer_momentum=0, compress=method)
    train(model, make(model.parameters()), comm, [0])
    averaging.step()
    averaging.settle()
    return averaging


def in_rounds(model, make, method, comm):
    options = {"optimizer": lambda module: make(module.parameters()), "fraction": 1, "compress": method}
    federated = FederatedAveraging(model, [[0], [1]], lambda module, _: loss_of(module, comm), comm, **options)
    federated.round()
    return federated


def with_a_server(model, make, method, comm):
    def optimizer(part):
        return make(part.parameters())

    return parameter_server(model, lambda _: (loss_of(model, comm), 4), optimizer, comm, samples=8, compress=method)


@pytest.mark.parametrize("run", [in_diloco, in_rounds, with_a_server])
def test_each_mode_refuses_a_second_momentum_and_no_single_one(comm, run):
    for make, method in (SGD, dgc()), (HEAVY, dgc(momentum=0)):
        _kept = run(model := network(), make, method, comm)
        assert not weights(model).equal(weights(network()))
        train(model, ADAM(model.parameters()), comm, [0])  # fine-tuning afterwards
    with pytest.raises((ValueError, HpcdlError), match=SECOND_MOMENTUM):
        run(network(), HEAVY, dgc(), comm)


def scaled_step(model, optimizer, scaler, comm):
    optimizer.zero_grad()
    scaler.scale(loss_of(model, comm)).backward()
    scaler.step(optimizer)
    scaler.update()


@pytest.mark.parametrize(
    ("make", "is_refused"),
    [(dgc, True), (PowerSGD, True), (SignSGD, True), (partial(Half, torch.float16), False), (QSGD, False)],
)
def test_a_scaler_that_is_not_passed_is_refused_if_the_method_depends_on_the_scale(comm, make, is_refused):
    model = DistributedDataParallel(network(), comm)
    Compression(model, make())
    step = partial(scaled_step, model, SGD(model.parameters()), GradScaler(comm, init_scale=64.0), comm)
    if is_refused:
        with pytest.raises(ValueError, match="scaler=scaler"):
            step()
    else:
        step()
    assert weights(model).equal(weights(network())) == is_refused


def test_torchs_scaler_is_noticed_with_a_fused_optimiser_but_not_for_another_model(comm):
    scaler = torch.amp.GradScaler("cpu", init_scale=48.0)
    models = unscaled, passed, forgotten = [DistributedDataParallel(network(), comm) for _ in range(3)]
    for model in models:
        Compression(model, dgc(), scaler=scaler if model is passed else None)
    scaled_step(passed, SGD(passed.parameters(), fused=True), scaler, comm)
    torch.testing.assert_close(train(unscaled, SGD(unscaled.parameters()), comm, [0]), weights(passed))
    with pytest.raises(ValueError, match="scaler=scaler"):
        scaled_step(forgotten, SGD(forgotten.parameters(), fused=True), scaler, comm)


@pytest.mark.parametrize("is_torchs", [True, False])
def test_a_scaler_is_noticed_if_the_loop_unscales_and_then_steps_by_itself(comm, is_torchs):
    model = DistributedDataParallel(network(), comm)
    optimizer = SGD(model.parameters())
    Compression(model, TopK(0.1))
    scaler = torch.amp.GradScaler("cpu") if is_torchs else GradScaler(comm)
    scaler.scale(loss_of(model, comm)).backward()
    scaler.unscale_(optimizer)
    with pytest.raises(ValueError, match="scaler=scaler"):
        optimizer.step()
    assert weights(model).equal(weights(network()))
    disabled = torch.amp.GradScaler("cpu", enabled=False)
    assert not train(model, optimizer, comm, [0], partial(disabled.unscale_, optimizer)).equal(weights(network()))


def test_only_a_scaler_in_use_is_refused_whatever_the_garbage_collector_sees(comm, request):
    model, scaler = DistributedDataParallel(network(), comm), torch.amp.GradScaler("cpu")
    optimizer = SGD(model.parameters())
    scaler.scale(loss_of(model, comm)).backward()
    scaler.unscale_(optimizer)  # and the loop is abandoned
    Compression(model, TopK(0.1))
    assert not train(model, optimizer, comm, [0]).equal(weights(network()))
    scaler.update()
    request.addfinalizer(gc.unfreeze)
    gc.freeze()
    with pytest.raises(ValueError, match="scaler=scaler"):
        scaled_step(model, optimizer, scaler, comm)


@pytest.mark.thorough
@pytest.mark.parametrize("is_created_first", [True, False])
def test_a_resumed_run_has_the_same_bits_though_nobody_saved_the_residuals(comm, folder, is_created_first):
    first, second = (DistributedDataParallel(network(), comm) for _ in range(2))
    optimizers = [HEAVY(model.parameters()) for model in (first, second)]
    Compression(first, dgc(), optimizer=optimizers[0])
    train(first, optimizers[0], comm, range(2))
    save_checkpoint(folder, model=first, optimizer=optimizers[0], comm=comm)
    compress = partial(Compression, second, dgc(), optimizer=optimizers[1])
    load = partial(load_checkpoint, folder, model=second.module, optimizer=optimizers[1], comm=comm)
    for action in (compress, load) if is_created_first else (load, compress):
        action()
    assert train(second, optimizers[1], comm, [2, 3]).equal(train(first, optimizers[0], comm, [2, 3]))


def test_a_later_load_discards_the_residuals_that_nobody_has_claimed(comm, folder):
    first, second = (DistributedDataParallel(network(), comm) for _ in range(2))
    Compression(first, TopK(0.1))
    train(first, SGD(first.parameters()), comm, [0])
    save_checkpoint(folder, model=first, comm=comm)
    for per_rank in True, False:
        load_checkpoint(folder, model=second, per_rank=per_rank, comm=comm)
    assert Compression(second, TopK(0.1)).residual_norm() == 0


def test_residuals_that_fewer_ranks_leave_out_are_reported(comm, folder):
    from mpi4py import MPI

    model, alone = DistributedDataParallel(network(), comm), network()
    Compression(model, TopK(0.1))
    train(model, SGD(model.parameters()), comm, [0])
    save_checkpoint(folder, model=model, comm=comm)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        load_checkpoint(folder, model=network(), comm=comm)
        load_checkpoint(folder, model=alone, per_rank=None, comm=MPI.COMM_SELF)
    assert not caught
    assert weights(alone).equal(weights(model))


def test_residuals_are_saved_once_and_load_into_no_other_method(comm, folder):
    model, other = (DistributedDataParallel(network(), comm) for _ in range(2))
    compression = Compression(model, TopK(0.1))
    train(model, SGD(model.parameters()), comm, [0])
    for extra, version in ({"mine": compression.state_dict()}, 2), (None, 3):
        path = save_checkpoint(folder, model=model, extra=extra, comm=comm)
        assert json.loads((path / "manifest.json").read_text())["version"] == version
    Compression(other, PowerSGD())
    with pytest.raises(CheckpointError, match=r"state is of topk.*per_rank=False"):
        load_checkpoint(folder, model=other, comm=comm)
    load_checkpoint(folder, model=other, per_rank=False, comm=comm)
    assert weights(other).equal(weights(model))
