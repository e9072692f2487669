"""--shard model trains under a memory cap at which plain training fails, and --shard optimizer keeps no second copy."""

import json

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")
pytestmark = [pytest.mark.real_start, pytest.mark.thorough]

CAP = 12
"""In bytes a parameter. AdamW needs 16 unsharded."""
PROGRAM = f"""
import gc, json, os, resource, sys, threading
from pathlib import Path
from unittest.mock import patch

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.torch.sharded.drop_in import heap
from hpcdl.train import Recipe, Run, Task, TrainConfig
from hpcdl.train.config import SyncConfig

sys.path.append({str(ROOT)!r})
from benchmarks.training.sharded.resident import resident_bytes, status_bytes

comm, LAYERS, WIDTH = MPI.COMM_WORLD, 24, 1024
PARAMETERS = LAYERS * WIDTH * (WIDTH + 1)
processes, SHARD, trims = comm.allgather(os.getpid()), sys.argv[1], []


def train(shard, width=WIDTH, layers=LAYERS):
    x = torch.randn(8, width, generator=torch.Generator().manual_seed(0))
    make = lambda: nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    task, name = Task("deep", make, (x, x.argmax(1)), (x, x.argmax(1))), f"{{shard}}-{{width}}"
    for epochs in (1, 2):
        files = dict(output=name + "-model", device="cpu", clip_norm=1.0)
        config = TrainConfig(mode=SyncConfig(shard=shard), recipe=Recipe(epochs=epochs), batch_size=8, **files)
        run = Run(task, config)
        assert bool(run.resume(name)) == (epochs == 2) and run.fit().status == 0
        run.save(name)
        del run
        gc.collect()
        heap.release_freed_memory()
        comm.Barrier()


def peak(work, measure):
    comm.Barrier()
    seen, done = [measure()], threading.Event()
    comm.Barrier()

    def sample():
        while not done.wait(0.1):
            seen.append(measure())

    def backward(*args, real=torch.Tensor.backward, **kwargs):  # the peak, which is too short for the thread
        with patch.object(heap, "release_freed_memory", wraps=heap.release_freed_memory) as trim:
            real(*args, **kwargs)
        trims.append(trim.call_count)
        comm.Barrier()
        seen.append(measure())
        comm.Barrier()

    if SHARD == "optimizer":
        torch.Tensor.backward = backward
    (thread := threading.Thread(target=sample)).start()
    try:
        work()
    finally:
        done.set()
        thread.join()
    return comm.allgather(round((max(seen) - seen[0]) / PARAMETERS, 1))


def node():
    return 0 if comm.rank else resident_bytes(processes)


train(SHARD, 128, 2)  # imports and communication buffers come before the measurement
if SHARD == "model":
    cap = status_bytes(os.getpid(), "VmData") + {CAP} * PARAMETERS
    resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))
found = peak(lambda: train(SHARD), node if SHARD == "optimizer" else lambda: status_bytes(os.getpid(), "RssAnon"))
if comm.rank == 0:
    Path("found.json").write_text(json.dumps(found))
comm.Barrier()
if SHARD == "model":
    train(None)
else:  # the holes that stay otherwise are too few, and vary too much, for a bound on the memory
    assert trims[-1], f"the first backward pass after a resume keeps freed gradients: {{trims}}"
"""


def measured(shard, ranks, folder):
    """Build, train, evaluate, write the output, save and resume. Return the launch and the peak bytes a parameter."""
    (folder / "program.py").write_text(PROGRAM)
    words = "-m", "mpi4py", "program.py", shard
    done = run_ranks(ranks, *words, cwd=folder, timeout_s=HANG_S, env={"OMP_NUM_THREADS": "1"})
    assert (folder / "found.json").exists(), done.stderr
    print(found := json.loads((folder / "found.json").read_text()))
    return done, found


@pytest.mark.exhaustive
def test_a_sharded_model_trains_under_a_cap_at_which_a_plain_one_fails(tmp_path):
    done, each_rank = measured("model", 4, tmp_path)
    assert done.returncode and "allocate memory" in done.stderr, done.stderr
    assert max(each_rank) < 8


@pytest.mark.exhaustive
def test_a_sharded_optimiser_keeps_no_second_copy(tmp_path):
    done, (node, _) = measured("optimizer", 2, tmp_path)  # on few ranks a copy is a larger part of the whole
    assert done.returncode == 0, done.stderr
    assert 4 * 2 < node < 23.5  # the node's peak is 21, of which 4 * 2 + 12 are needed; a copy of the parameters adds 4
