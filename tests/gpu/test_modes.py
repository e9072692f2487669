"""The averaging, federated and server modes train the CPU's model on a GPU, and their checkpoints move between both."""

from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from gpu_training import assert_same, network, numbers  # noqa: E402

from hpcdl.compress import METHODS, UpdateCompression, make  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig, config, fit  # noqa: E402

pytestmark = pytest.mark.thorough

ROUNDING = 1e-4
MODES = [
    config.LocalConfig(every=1),
    config.ElasticConfig(every=2),
    config.GossipConfig(),
    config.DiLoCoConfig(every=2, delay=2, compress="chunked"),
    config.FederatedConfig(clients=2, fraction=1.0, skew="sorted:1"),
    config.ParameterServerConfig(),
    config.BackupWorkersConfig(backups=0),
]
every_mode = pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.name)


def trained(comm, mode, device, epochs=2, **options):
    """The model has batch norm, and some labels are padding."""
    x = numbers(12, 6, seed=0) / 8
    data = x, (x[:, 0] > 0).long().index_fill(0, torch.tensor([5]), -100)
    task = Task("small", lambda: torch.nn.Sequential(torch.nn.BatchNorm1d(6), network("cpu")), data, data)
    options |= {"mode": mode, "device": device, "batch_size": 8, "clip_norm": 0.5, "eval_batch_size": 6}
    result = fit(
        task, TrainConfig(recipe=Recipe(epochs=epochs, optimizer="sgd", lr=0.1, momentum=0.5), **options), comm
    )
    assert result.status == 0
    assert {each.device.type for each in result.model.state_dict().values()} == {device}
    return [result.history[-1].loss, result.history[-1].test_loss], [*result.model.state_dict().values()]


@every_mode
@pytest.mark.exhaustive(but=["parameter-server", "backup-workers"])
def test_a_mode_trains_the_cpus_model_and_resumes_on_either_device(comm, folder, gpu, mode):
    expected = trained(comm, mode, "cpu")
    for first, then in (("cpu", "cuda"), ("cuda", "cpu")):
        trained(comm, mode, first, epochs=1, checkpoint=folder / first)
        found = trained(comm, mode, then, checkpoint=folder / first, resume=True)
        assert_same(found, expected, tolerance=ROUNDING)


@every_mode
@pytest.mark.exhaustive(only=["local", "elastic", "gossip", "diloco"])
def test_so_it_does_with_compressed_updates(comm, folder, gpu, mode):
    mode = replace(mode, compress=config.TopKConfig(density=0.2))
    expected = trained(comm, mode, "cpu")
    trained(comm, mode, "cuda", epochs=1, checkpoint=folder)
    assert_same(trained(comm, mode, "cuda", checkpoint=folder, resume=True), expected, tolerance=ROUNDING)


@pytest.mark.parametrize("name", METHODS)
def test_a_message_from_a_gpu_is_decoded_on_either_device(comm, gpu, name):
    x, sender = (
        numbers(40, 60, seed=0),
        UpdateCompression(make(name, **{"feedback": True} if name == "signsgd" else {})),
    )
    message = sender.encode({"w": x.to(gpu)})
    for device in (gpu, "cpu"):
        total = sender.residuals["w"].to(device, copy=True)
        sender.add(message, {"w": total})
        assert_same([total], [x], tolerance=ROUNDING)


@every_mode
def test_a_rank_opens_only_its_own_gpu(comm, gpu, torchdevice, mode):
    trained(comm, mode, "cuda", epochs=1)
    assert torchdevice.contexts() == [gpu.index]
