"""--report-to on several ranks. tests/finetune has the real libraries."""

import sys
from unittest.mock import Mock

import pytest
from idx import write_images
from mpi4py import MPI

pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.train.callbacks.trackers import TRACKERS

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def train(comm, command, tmp_path, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    data = write_images(tmp_path / "images")
    return lambda words: command("train", "--data", data, "--hidden", 4, *words.split())


def test_an_unknown_or_missing_tracker_is_refused_once(train, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    for name, line in (("wandb", "wandb: it is not installed: pip install wandb"), ("comet", "must be mlflow, wandb")):
        done = train(f"--report-to {name}")
        assert done.returncode == 2 and done.stderr.count(line) == 1, done.stderr


@pytest.mark.thorough
def test_rank_0_reports_under_one_key_and_outlives_a_tracker(train, comm, folder, monkeypatch):
    working, broken = Mock(), Mock(**{"return_value.log.side_effect": OSError("gone")})
    monkeypatch.setitem(TRACKERS, "mlflow", broken)
    monkeypatch.setitem(TRACKERS, "wandb", working)
    for epochs, status in (("1", 0), ("2 --target-accuracy 1 --lr 1e-9", 1)):
        done = train(f"--report-to mlflow,wandb --checkpoint {folder} --resume --epochs {epochs}")
        assert done.returncode == status and done.stderr.count("mlflow ends here: OSError: gone") == 1, done.stderr
    keys, tracker = [each.args for each in working.call_args_list], working.return_value
    assert keys == ([] if comm.rank else [keys[0]] * 2)
    assert [each.args[1] for each in tracker.log.call_args_list] == ([] if comm.rank else [4, 8])
    assert [each.args for each in tracker.finish.call_args_list] == ([] if comm.rank else [(0, False), (1, False)])
