"""An error of one rank in the middle of `fit` ends the job, although the script catches it."""

import json

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")

SEARCH = """
import json, sys, torch, hpcdl
from hpcdl.train import Callback, Task, fit
from hpcdl.train.config.flat import from_options
from hpcdl.train.ranks import failures

failures.PATIENCE_S = 0.1
runs = []

class Remember(Callback):
    def on_setup(self, run):
        runs.append(run)

def model():
    layer = torch.nn.Linear(4, 4)
    layer.register_forward_hook(run_out_of_memory)
    return torch.nn.Sequential(torch.nn.Linear(4, 4), layer)

def run_out_of_memory(layer, inputs, output):
    if hpcdl.rank() == 1 and len(runs) == 1 and torch.is_grad_enabled():
        raise MemoryError("a long batch")

x = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
options = {"batch_size": 8, "device": "cpu", "optimizer": "sgd", "lr": 0.1, **json.loads(sys.argv[1])}
for trial in range(2):
    try:
        fit(Task("rows", model, (x, x.argmax(1))), from_options(options), callbacks=[Remember()])
    except Exception:
        print("caught", flush=True)
"""
MODES = {
    "sync": {"checkpoint": "saved"},
    "shard": {"shard": "model"},
    "pipeline": {"mode": "pipeline", "stages": 2},
    "gossip": {"mode": "gossip", "every": 2},
    "server": {"mode": "parameter-server"},
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sync")
def test_the_job_ends_with_the_error_of_one_rank(mode, tmp_path):
    done = run_ranks(2, "-c", SEARCH, json.dumps(MODES[mode]), cwd=tmp_path, timeout_s=HANG_S)
    assert done.returncode and "so it ends the job" in done.stderr and "a long batch" in done.stderr, done.stderr
    assert "caught" not in done.stdout
