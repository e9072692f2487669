"""hpcdl train and the torch.distributed backend take FILE.py:NAME, and a checkpoint never runs that file."""

import json

import pytest

pytest.importorskip("torch", reason="torch is not installed")

import own_algorithms as own
import torch
from torch import distributed as dist

from hpcdl import settings
from hpcdl.collectives import ScheduleError, custom_file
from hpcdl.torch import DistributedDataParallel, backend
from hpcdl.train.ranks.process_group import start_process_group

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

TASK = """
import torch
def model():
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 2))
def data():
    x = torch.randn(32, 8)
    return (x, (x.sum(1) > 0).long()), None
"""
STAR = """
from pathlib import Path
import own_algorithms
Path(__file__).with_name("ran").touch()
lengths = set()
def star(group, me, span):
    lengths.add(span.size)
    return own_algorithms.star(group, me, span)
"""


@pytest.fixture
def train(comm, command, folder):
    if comm.rank == 0:
        (folder / "task.py").write_text(TASK)
        (folder / "my.py").write_text(STAR)
    comm.Barrier()
    yield lambda words: command("train", folder / "task.py", "--batch-size", "16", *words.split())
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.mark.thorough
@pytest.mark.exhaustive(but=["sync", "shard-model", "federated"])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("", id="sync"),
        pytest.param("--shard model", id="shard-model"),
        pytest.param("--mode federated", id="federated"),
        "--shard optimizer",
        "--same-result",
        "--compress powersgd",
        "--wire-dtype bfloat16",
        "--mode local",
        "--mode elastic",
        "--mode diloco --every 2",
        "--mode pipeline --stages 1",
    ],
)
def test_a_run_sums_by_the_function_of_a_file(train, folder, options):
    text = f"{folder}/my.py:star"
    done = train(f"--epochs 1 --algorithm {text} --checkpoint {folder}/saved --log-dir {folder}/log {options}")
    assert done.returncode == 0, done.stderr
    assert max(custom_file.load(text)._function.__globals__["lengths"]) > 5
    assert json.dumps(text) in (folder / "log" / "log.jsonl").read_text()


@pytest.mark.thorough
def test_a_checkpoint_never_runs_the_file_that_it_names(train, comm, folder, monkeypatch):
    text = f"{folder}/my.py:star"
    assert train(f"--epochs 1 --algorithm {text} --checkpoint {folder}/saved").returncode == 0
    monkeypatch.setattr(custom_file, "_LOADED", {})
    comm.Barrier()
    (folder / "ran").unlink(missing_ok=True)
    comm.Barrier()
    done = train(f"--epochs 2 --checkpoint {folder}/saved --resume")
    assert done.returncode == 0 and f"pass --algorithm {text}" in done.stderr, done.stderr
    assert not (folder / "ran").exists()
    done = train(f"--epochs 3 --algorithm {text} --checkpoint {folder}/saved --resume")
    assert done.returncode == 0 and "all-reduce star" in done.stdout, done.stderr


@pytest.mark.thorough
def test_an_unusable_function_is_refused_before_the_first_step(train, folder):
    for algorithm, said in {
        f"{folder}/my.py:moon": "my.py has no function moon",
        own.named("two_ports"): "several spans are not supported",
    }.items():
        done = train(f"--algorithm {algorithm}")
        assert done.returncode == 2 and said in done.stderr, done.stderr


def test_the_variable_names_the_function_of_the_backend(comm, monkeypatch):
    monkeypatch.setattr(settings, "ALGORITHM", own.named("forgets_the_rest"))
    start_process_group(comm, None)
    try:
        x = torch.ones(65536)
        dist.all_reduce(x)
        assert (x == 2).all()
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False))
        model(torch.full((1, 2), 1.0 + comm.rank)).sum().backward()
        assert (model.module.weight.grad == 1.5).all()
        with pytest.raises((ScheduleError, RuntimeError), match="lacks the ranks"):
            dist.all_reduce(torch.ones(65537))
    finally:
        dist.destroy_process_group()
    monkeypatch.setattr(settings, "ALGORITHM", own.named("moon"))
    with pytest.raises(ValueError, match=r"HPCDL_ALGORITHM: .* has no function moon"):
        backend.options()


def test_the_wrapper_proves_the_function_at_the_length_of_a_bucket(comm):
    def step():
        model = DistributedDataParallel(torch.nn.Linear(30, 30), comm=comm, algorithm=own.one_chunk_short)
        model(torch.ones(1, 30)).sum().backward()

    with pytest.raises(ScheduleError, match="lacks the ranks"):
        step()
