"""--report-to, offline against the real libraries: they get what the log has, in one run across a resume."""

import json

import pytest
from mpi4py import MPI

pytest.importorskip("torch", reason="torch is not installed")

TASK = """
import torch
x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
def model(width=3): return torch.nn.Linear(4, width)
def data(): return [(x, x[:, :3].argmax(1))] * 2
def measure(model, batch): return {"top@1": 0.5}
"""


@pytest.fixture
def train_twice(tmp_path, monkeypatch):
    """Trains for an epoch and resumes for another. Returns the log's records of steps and of epochs."""
    from hpcdl.train import Recipe, TrainConfig, fit
    from hpcdl.train.task.definition import read

    offline = {"MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true", "MLFLOW_ALLOW_FILE_STORE": "true"}
    offline |= {"MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(), "MLFLOW_EXPERIMENT_NAME": "mine"}
    offline |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_CONSOLE": "off"}
    offline |= {f"WANDB_{each}DIR": str(tmp_path) for each in ("", "CACHE_", "CONFIG_", "DATA_")}
    offline |= {"WANDB_X_DISABLE_STATS": "true", "WANDB_X_DISABLE_META": "true", "WANDB_X_DISABLE_MACHINE_INFO": "true"}
    for name, value in offline.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text(TASK)

    def run(tracker):
        pytest.importorskip(tracker)
        options = {"checkpoint": "saved", "resume": True, "log_dir": "log", "log_every": 1, "batch_size": 16}
        for epochs in (1, 2):
            config = TrainConfig(recipe=Recipe(epochs=epochs), report_to=tracker, **options)
            assert fit(read("task.py"), config, MPI.COMM_SELF).status == 0
        records = [*map(json.loads, (tmp_path / "log" / "log.jsonl").read_text().splitlines())]
        return [[each for each in records if each["kind"] == kind] for kind in ("train", "epoch")]

    return run


def test_mlflow_has_one_run_with_the_logs_figures(train_twice):
    steps, epochs = train_twice("mlflow")
    import mlflow

    (run,) = mlflow.search_runs(experiment_names=["mine"], output_format="list")
    assert (run.info.status, run.data.params["width"], run.data.tags["resumed.epochs"]) == ("FINISHED", "3", "2")
    for name, key, records in (("train/loss", "loss", steps), ("epoch/top_1", "top@1", epochs)):
        history = mlflow.MlflowClient().get_metric_history(run.info.run_id, name)
        assert sorted((each.step, each.value) for each in history) == [(each["step"], each[key]) for each in records]
    assert len(steps) == 4


def test_wandb_has_one_id_with_the_logs_figures(train_twice, tmp_path):
    steps, _ = train_twice("wandb")
    import wandb

    wandb.teardown()
    files = sorted(tmp_path.glob("wandb/offline-run-*/run-*.wandb"))
    assert len({each.name for each in files}) == 1
    written = b"".join(each.read_bytes() for each in files)  # its records hold values as JSON
    assert len(steps) == 4 and all(repr(each["loss"]).encode() in written for each in steps)
    assert all(name in written for name in (b"train/loss", b"epoch/top@1", b"width"))
