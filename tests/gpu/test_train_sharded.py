"""--shard gives the CPU's model on GPUs."""

from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from pretended import on_nodes  # noqa: E402
from shard_tasks import Stop, loaded, train  # noqa: E402

from hpcdl.train.config import SyncConfig  # noqa: E402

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
