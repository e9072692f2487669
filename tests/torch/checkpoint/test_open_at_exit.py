"""A program that exits with an open checkpoint."""

import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.testing.launch import environment, mpiexec

torch = pytest.importorskip("torch", reason="torch is not installed")

pytestmark = pytest.mark.thorough

SAVING = """
import time, torch, hpcdl
from hpcdl.torch import ShardedOptimizer, start_checkpoint
from hpcdl.torch.checkpoint import files, pending

model = torch.nn.Linear(300, 2)
optimizer = ShardedOptimizer(torch.optim.Adam(model.parameters()), model)
model(torch.ones(300)).sum().backward()
optimizer.step()
torch.save(model.state_dict(), f"expected-{hpcdl.rank()}.pt")
write = files.write
"""
LATE_WRITER = """
def write_late(path, fill):
    time.sleep(1)  # so that rank 0 has to wait
    return write(path, fill)

if hpcdl.rank():
    files.write = write_late
"""
LOADING = """
import torch
from hpcdl.torch import load_checkpoint

for folder in "held", "dropped":
    model = torch.nn.Linear(300, 2)
    optimizer = torch.optim.Adam(model.parameters())
    assert load_checkpoint(folder, model=model, optimizer=optimizer, per_rank=False).step == 7
    torch.testing.assert_close(model.state_dict(), torch.load("expected-0.pt"), rtol=0, atol=0)
    torch.testing.assert_close(optimizer.state[model.weight]["exp_avg"], torch.full((2, 300), 0.1))
"""


def run(folder, code, ranks=2):
    (folder / "program.py").write_text(code)
    command = [*mpiexec(), "-n", str(ranks), sys.executable, "program.py"]
    return subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=HANG_S)


def test_a_checkpoint_that_is_open_at_exit_is_completed(tmp_path):
    code = """
held = start_checkpoint("held", model=model, optimizer=optimizer, step=7)
start_checkpoint("closed", model=model, optimizer=optimizer, step=7).close()
"""
    dropping = 'start_checkpoint("dropped", model=model, optimizer=optimizer, step=7)'
    done = run(tmp_path, SAVING + code + LATE_WRITER + dropping)
    assert done.returncode == 0, done.stderr
    done = run(tmp_path, LOADING, ranks=1)
    assert done.returncode == 0, done.stderr
    assert not [*tmp_path.glob("closed/*/manifest.json")]


def test_a_checkpoint_that_cannot_be_completed_at_exit_fails_the_program(tmp_path):
    code = """
pending.EXIT_PATIENCE_S = 0
if hpcdl.rank():
    files.write = None
log = open(f"log-{hpcdl.rank()}", "w")
log.write("kept")
start_checkpoint("saved", model=model, optimizer=optimizer)
"""
    done = run(tmp_path, SAVING + code)
    assert done.returncode == 1
    assert "shard-1.bin" in done.stderr and "call wait()" in done.stderr
    assert not [*tmp_path.glob("saved/*/manifest.json")]
    assert (tmp_path / "log-0").read_text() == "kept"


def test_an_open_checkpoint_whose_folder_was_removed_does_not_fail_the_program(tmp_path):
    code = """
import shutil

held = start_checkpoint("saved", model=model, optimizer=optimizer)
while not held.is_written():
    time.sleep(0.01)
shutil.rmtree("saved")
"""
    done = run(tmp_path, SAVING + code, ranks=1)
    assert done.returncode == 0, done.stderr
