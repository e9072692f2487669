"""--mode pipeline gives the CPU's model on GPUs, where a rank puts only its own stage."""

from datetime import timedelta

import pytest
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402

import hpcdl.torch  # noqa: E402, F401  # makes the backend known
from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.config import PipelineConfig, SameResultConfig, SameResultPipelineConfig, TopKConfig, TrainConfig  # noqa: E402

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
@pytest.mark.parametrize(
    ("stages", "split", "precision"), [(2, 1, "fp32"), (2, 1, "fp16"), (1, 1, "fp32"), (1, 2, "fp32")]
)
@pytest.mark.exhaustive(but="1-1-fp32")
def test_a_run_that_resumes_on_gpus_ends_with_the_cpus_model(comm, folder, gpu, world, stages, split, precision):
    built = []

    def make():
        model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 4))
        model[-1].weight = model[0].weight
        built.append(model)
        return model

    x = torch.randn(22, 4, generator=torch.Generator().manual_seed(0))
    task, mode = Task("tied", make, (x, x.argmax(1)), (x, x.argmax(1))), PipelineConfig(stages=stages, split=split)

    def train(device, epochs, name):
        files = {"checkpoint": folder / name, "resume": True, "output": folder / f"{name} model"}
        recipe = Recipe(epochs=epochs, optimizer="sgd", lr=0.1)
        options = {"batch_size": 8, "clip_norm": 0.3, "precision": precision, "recipe": recipe, "device": device}
        result = fit(task, TrainConfig(mode=mode, **options, **files), comm)
        return result.history[-1].test_loss, load_file(files["output"] / "model.safetensors")

    expected = train("cpu", 2, "cpu")
    train("cuda", 1, "gpu")
    tolerance = 1e-5 if precision == "fp32" else 5e-3
    torch.testing.assert_close(train("cuda", 2, "gpu"), expected, atol=tolerance, rtol=0)
    on_gpu = [built[-1][number].bias.device == gpu for number in (0, 5)]
    assert on_gpu == ([True, True] if stages == 1 else [comm.rank == 0, comm.rank == 1])


def dropping(rate):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
    layers = (nn.Linear, 4, 4), (nn.Dropout, rate), (nn.Linear, 4, 4), (nn.Dropout, rate)
    return Task("small", lambda: nn.Sequential(*(kind(*sizes) for kind, *sizes in layers)), (x, x.argmax(1)), None)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("compress", [None, TopKConfig(density=1.0)])
def test_overlapped_buckets_and_a_sharded_optimiser_give_the_cpus_model(comm, gpu, world, compress):
    mode = PipelineConfig(stages=1, bucket_cap_mb=1e-4, overlap="on", shard="optimizer", compress=compress)
    options = {"mode": mode, "recipe": Recipe(epochs=2, optimizer="sgd", lr=0.1), "batch_size": 8}
    found, expected = (fit(dropping(0.0), TrainConfig(device=each, **options), comm).model for each in ("cuda", "cpu"))
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), check_device=False, atol=1e-5, rtol=0)


@pytest.mark.filterwarnings("ignore")
def test_same_result_has_the_bits_of_a_run_without_stages(comm, gpu, world):
    options = {"recipe": Recipe(epochs=2), "batch_size": 8, "micro_batch": 4, "clip_norm": 0.1, "device": "cuda"}
    modes = SameResultPipelineConfig(), SameResultConfig()
    found, expected = (fit(dropping(0.2), TrainConfig(mode=each, **options), comm).lines[-1] for each in modes)
    assert found == expected
