"""A job ends whatever its last call was, also where MPI_Finalize does not deliver what MPI has queued."""

import pytest
from beside import side_by_side
from limits import HANG_S

from hpcdl.testing import run_ranks

pytestmark = pytest.mark.real_start


PROGRAM = """
import numpy as np
from mpi4py import MPI
world, x = MPI.COMM_WORLD, np.ones(9_000_003, "f4")
"""
ENDS = {
    "exit": (3, "import hpcdl; hpcdl.reduce_scatter(x)"),
    "MPI.Finalize": (3, "import hpcdl; hpcdl.allgather(x, out=x); MPI.Finalize()"),
    "Finalize by an earlier name": (3, "finalize = MPI.Finalize; import hpcdl; hpcdl.reduce_scatter(x); finalize()"),
    "a freed communicator, and a rank without hpcdl": (
        4,
        "comm = world.Split(world.rank // 3)\n"
        "if comm.size == 3: import hpcdl; hpcdl.allgather(x, comm, out=x)\ncomm.Free()",
    ),
}


@pytest.mark.exhaustive
def test_a_job_ends_after_a_call_of_very_many_messages():
    """MPICH queues the acknowledgements that do not fit its shared memory, and the sender waits for them."""

    def run(end):
        ranks, code = ENDS[end]
        return run_ranks(ranks, "-c", PROGRAM + code, timeout_s=HANG_S, env={"HPCDL_NODES": "+".join("1" * ranks)})

    for end, done in side_by_side(run, ENDS).items():
        assert (done.returncode, done.stdout + done.stderr) == (0, ""), end
