"""--shard gives the CPU's model on GPUs."""

from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from pretended import on_nodes  # noqa: E402
from shard_tasks import Stop, loaded, train  # noqa: E402

from hpcdl.train import Task  # noqa: E402
from hpcdl.train.config import SyncConfig  # noqa: E402
from hpcdl.train.task import probing  # noqa: E402

pytestmark = pytest.mark.thorough


@pytest.fixture
def world(comm, folder):
    store = dist.FileStore(str(folder / "store"), comm.size)
    dist.init_process_group(
        "hpcdl", store=store, rank=comm.rank, world_size=comm.size, timeout=timedelta(seconds=HANG_S)
    )
    yield
    dist.destroy_process_group()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("shard", ["optimizer", "model"])
@pytest.mark.exhaustive(only="model")
def test_between_nodes_the_overlapped_run_has_the_cpus_model(comm, folder, gpu, world, shard):
    case = generate(0, batches="pair", batch_size=12, tied=True, dtype=torch.float32)
    with on_nodes(comm, "1+1") as apart:
        train(case.task(), apart, SyncConfig(shard=shard), **case.options() | {"device": str(gpu), "output": folder})
    assert_same_model(loaded(case.model(), folder), plain_loop(case).model, 1e-4)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("shard", ["optimizer", "model"])
@pytest.mark.exhaustive(only="model")
def test_a_run_that_resumes_on_gpus_ends_with_the_cpus_model(comm, folder, gpu, world, shard):
    case = generate(0, batches="pair", batch_size=12, tied=True, clip_norm=0.3, dtype=torch.float32)
    expected = train(case.task(), comm, SyncConfig(), **case.options()).model
    options = case.options() | {"device": str(gpu), "checkpoint": folder / "saved", "resume": True, "output": folder}
    train(case.task(), comm, SyncConfig(shard=shard), callbacks=[Stop(1)], **options)
    result = train(case.task(), comm, SyncConfig(shard=shard), **options)
    assert all(each.device == gpu for each in result.model.parameters())
    assert_same_model(loaded(case.model(), folder), expected, 1e-4)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("shard", [None, "model"])
def test_the_checks_share_frozen_parameters_on_a_gpu(comm, folder, gpu, world, monkeypatch, shard):
    def make():
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(4, 41).requires_grad_(False), torch.nn.Linear(41, 2))

    monkeypatch.setattr(probing, "COPIED_BYTES", 0)
    x = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
    task = Task("frozen", make, (x, (x[:, 0] > 0).long()))
    expected = train(task, comm, SyncConfig(), batch_size=8, device="cpu").model
    train(task, comm, SyncConfig(shard=shard), batch_size=8, device=str(gpu), output=folder)
    assert_same_model(loaded(make(), folder), expected, 1e-4)
