"""By default the layers above the collectives send their tensors by NCCL, and no gradient through host memory."""

from contextlib import contextmanager
from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from pretended import on_nodes  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402
from hpcdl.torch import DistributedDataParallel, ShardedOptimizer  # noqa: E402

WIDTH = 256
NBYTES = 4 * WIDTH * WIDTH


@contextmanager
def hook_layer(comm, model, **options):
    yield DistributedDataParallel(model, comm=comm, **options), torch.optim.SGD(model.parameters(), lr=1)


@contextmanager
def in_16_bits(comm, model, _):
    with on_nodes(comm, "1+1") as own, hook_layer(own, model, wire_dtype=torch.bfloat16) as both:
        yield both


@contextmanager
def sharded(comm, model, _):
    yield model, ShardedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, comm=comm)


@contextmanager
def backend(comm, model, folder):
    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    yield torch.nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=1)
    dist.destroy_process_group()


@contextmanager
def horovod(comm, model, _):
    hvd.init(comm)
    yield model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model.named_parameters())
    hvd.shutdown()


LAYERS = {
    "hook layer": lambda comm, model, _: hook_layer(comm, model),
    "NCCL's own": lambda comm, model, _: hook_layer(comm, model, algorithm="nccl"),
    **{layer.__name__: layer for layer in (in_16_bits, sharded, backend, horovod)},
}


@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.thorough
def test_a_step_moves_its_gradients_by_nccl(comm, folder, gpu, auto_by_nccl, emulators, layer):
    model, x = torch.nn.Linear(WIDTH, WIDTH, device=gpu), torch.full((1, WIDTH), 1.0 + comm.rank, device=gpu)
    for each in model.parameters():
        torch.nn.init.zeros_(each)
    with LAYERS[layer](comm, model, folder) as (wrapped, optimizer):
        for _ in range(3):
            before = emulators.cuda and (emulators.cuda.counts(), emulators.nccl.counts())
            optimizer.zero_grad()
            wrapped(x).sum().backward()
            optimizer.step()
        if before:
            copies, sent = emulators.cuda.counts(before[0]), emulators.nccl.counts(before[1])
    if before:
        assert copies["bytes_down"] + copies["bytes_up"] <= 1024  # the sample of parameters that the ranks compare
        assert sent["bytes_sent"] >= NBYTES // 2
        assert bool(sent["collectives"]) == (layer == "NCCL's own")
    assert (model.weight.cpu() == -4.5).all()
