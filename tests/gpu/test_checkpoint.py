"""Checkpoints move between the CPU and GPUs, with everything that they hold."""

from datetime import timedelta
from functools import partial

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from gpu_training import assert_same, network, train  # noqa: E402

from hpcdl.torch import LARS, DistributedDataParallel, GradScaler, load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = [pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning"), pytest.mark.thorough]

CPU = torch.device("cpu")
ROUNDING = 1e-5
OPTIMIZERS = {
    "adam": lambda parameters, device: torch.optim.AdamW(parameters, 0.01),
    "lars": lambda parameters, device: LARS(parameters, 1.0),
    "fused on a GPU": lambda parameters, device: torch.optim.AdamW(parameters, 0.01, fused=device != CPU),
    "rate on the device": lambda parameters, device: torch.optim.AdamW(
        parameters, torch.tensor(0.01, device=device), capturable=device != CPU, foreach=False
    ),
}


def moves(gpu):
    return (CPU, gpu), (gpu, CPU), (gpu, gpu)


@pytest.mark.parametrize(
    ("kind", "stream"), [*((kind, "side") for kind in OPTIMIZERS), ("adam", "default")], indirect=["stream"]
)
def test_a_training_resumes_on_any_device(comm, folder, gpu, stream, kind):
    def made(device, seed):
        model = DistributedDataParallel(network(device, seed), comm)
        return {"model": model, "optimizer": OPTIMIZERS[kind](model.parameters(), device)}

    def devices(optimizer):
        state, group = optimizer.state[optimizer.param_groups[0]["params"][0]], optimizer.param_groups[0]
        return {name: each.device for name, each in (state | group).items() if torch.is_tensor(each)}

    for first, then in moves(gpu):
        saved, loaded, fresh = made(first, 0), made(then, 1), made(then, 1)
        train(saved["model"], first, comm.rank, saved["optimizer"], steps=2)
        save_checkpoint(folder, comm=comm, **saved)
        load_checkpoint(folder, comm=comm, **loaded)
        found, straight, _ = (
            train(each["model"], device, comm.rank, each["optimizer"], steps=1)
            for each, device in ((loaded, then), (saved, first), (fresh, then))
        )
        assert_same(found, straight, kind, ROUNDING * (first != then))
        assert devices(loaded["optimizer"]) == devices(fresh["optimizer"])


def test_a_scaler_resumes_on_any_device(comm, folder, gpu):
    def step(scaler, model):
        scaler.scale(model[0].bias.sum()).backward()
        scaler.step(torch.optim.SGD(model.parameters(), 0.1))
        scaler.update()
        return scaler.get_scale()

    for first, then in moves(gpu):
        saved, loaded = (GradScaler(comm, init_scale=scale, growth_interval=2) for scale in (8.0, 2.0))
        model = network(first)
        assert step(saved, model) == 8
        save_checkpoint(folder, model=model, scaler=saved, comm=comm)
        load_checkpoint(folder, model=(model := network(then)), scaler=loaded, comm=comm)
        assert step(loaded, model) == 16


def test_loading_opens_no_other_gpu(comm, folder, gpu, torchdevice):
    other = torch.device("cuda", 1 - gpu.index)
    with torch.cuda.device(other):
        model = network(other)
        train(model, other, 0, optimizer := torch.optim.Adam(model.parameters()), steps=1)
        save_checkpoint(folder, model=model, optimizer=optimizer, extra=torch.ones(2, device=other), comm=comm)
    for device, opened in ((CPU, []), (gpu, [gpu.index])):
        torchdevice.forget_contexts()
        model = network(device)
        loaded = load_checkpoint(folder, model=model, optimizer=torch.optim.Adam(model.parameters()), comm=comm)
        assert loaded.extra.device == CPU and torchdevice.contexts() == opened


def test_the_random_state_is_that_of_the_models_gpu(comm, folder, gpu, other_gpu):
    other = torch.device("cuda", other_gpu)
    model = network(other)
    torch.rand(3 + comm.rank, device=other)
    save_checkpoint(folder, model=model, comm=comm)
    drawn, on_the_current = torch.rand(4, device=other), torch.rand(4, device=gpu)
    load_checkpoint(folder, model=model, comm=comm)
    assert_same([torch.rand(4, device=other), torch.rand(4, device=gpu)], [drawn, on_the_current])
    load_checkpoint(folder, model=network(gpu), comm=comm)
    assert_same(torch.rand(4, device=gpu), drawn)


def test_the_default_device_may_be_a_gpu(comm, folder, gpu):
    saved, loaded = network(gpu), network(gpu, seed=1)
    torch.set_default_device(gpu)
    try:
        save_checkpoint(folder, model=saved, comm=comm)
        load_checkpoint(folder, model=loaded, comm=comm)
    finally:
        torch.set_default_device(None)
    assert_same(loaded.state_dict(), saved.state_dict())


def test_shards_move_between_devices(comm, folder, gpu, stream):
    from torch.distributed.fsdp import fully_shard

    def made(device, seed):
        model = fully_shard(network(device, seed), mesh=meshes[device])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        return {"model": model, "optimizer": optimizer}, partial(train, model, device, comm.rank, optimizer, steps=1)

    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    try:
        meshes = {device: dist.init_device_mesh(device.type, (comm.size,)) for device in (CPU, gpu)}
        for first, then in moves(gpu)[:2]:
            (saved, step), (loaded, resumed_step) = made(first, 0), made(then, 1)
            step()
            save_checkpoint(folder, comm=comm, **saved)
            load_checkpoint(folder, comm=comm, **loaded)
            found, straight = ([each.full_tensor() for each in run()] for run in (resumed_step, step))
            assert_same(found, straight, tolerance=ROUNDING)
    finally:
        dist.destroy_process_group()
