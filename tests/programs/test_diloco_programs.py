"""Programs that end in the middle of one of DiLoCo's exchanges, or whose MPI allows no thread."""

from importlib.util import find_spec

import pytest
from beside import side_by_side
from limits import HANG_S

from hpcdl.testing import run_ranks

PROGRAM = """
import sys, threading, time
import mpi4py
mpi4py.rc.thread_level = "funneled" if sys.argv[1] == "funneled" else "multiple"
from mpi4py import MPI
sys.stdout.reconfigure(line_buffering=True, write_through=False)  # whole lines, also under PYTHONUNBUFFERED
import torch, hpcdl.sgd
model, rank = torch.nn.Linear(1000, 300, False), MPI.COMM_WORLD.rank
diloco = hpcdl.sgd.DiLoCo(model, every=1, outer_lr=1, outer_momentum=0, algorithm="ring")
model.weight.data.fill_(2 * rank)
diloco.step()
time.sleep(0.3 * rank)
diloco.step()
print(round(model.weight.mean().item(), 3))
if sys.argv[1] == "finalize":
    def first_in_finalize(*_):
        print("threads:", [each.name for each in threading.enumerate() if each.name == "hpcdl engine"])
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=first_in_finalize), True)
    MPI.Finalize()
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
def test_it_ends_cleanly_with_the_same_model():
    def run(how):
        done = run_ranks(2, "-c", PROGRAM, how, timeout_s=HANG_S)
        assert (done.returncode, done.stdout.count("1.0")) == (0, 2), done.stderr
        assert ("cannot overlap" in done.stderr) == (how == "funneled"), done.stderr
        # MPICH has stopped locking by then, and aborts if a thread was inside one of its calls.
        assert done.stdout.count("threads: []") == 2 * (how == "finalize"), done.stdout

    side_by_side(run, ["exit", "finalize", "funneled"])
