"""The architecture page lists the frames that a CuPy all-reduce really passes."""

import frames
import pytest

import hpcdl
from hpcdl import settings
from hpcdl.comm.cuda import mpi_reads_devices

cupy = pytest.importorskip("cupy")


@pytest.mark.filterwarnings("ignore:.*staged through host memory")
def test_the_page_lists_the_frames_from_allreduce_to_the_first_message(comm, monkeypatch):
    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr(settings, "CUDA_IPC", False)
    if mpi_reads_devices():
        pytest.skip("the page shows the staged route")
    x = cupy.ones(200_000, "float32")
    hpcdl.allreduce(x, comm, algorithm="ring")  # sets up the communicator
    expected = frames.listed("from allreduce to Isend")
    assert frames.traced(lambda: hpcdl.allreduce(x, comm, algorithm="ring"), expected[-1]) == expected
