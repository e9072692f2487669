"""The architecture page lists the frames that a CuPy all-reduce really passes."""

import frames
import pytest

import hpcdl
from hpcdl import settings

pytestmark = pytest.mark.filterwarnings("ignore:.*staged through host memory")


@pytest.fixture(autouse=True)
def staged(monkeypatch):
    monkeypatch.setattr(settings, "NCCL", False)
    monkeypatch.setattr(settings, "CUDA_IPC", False)
    monkeypatch.setattr(settings, "CUDA_AWARE", False)


def test_the_page_lists_the_frames_from_allreduce_to_the_first_message(comm, cupy):
    x = cupy.ones(200_000, "float32")
    hpcdl.allreduce(x, comm, algorithm="ring")  # sets up the communicator
    expected = frames.listed("from allreduce to Isend")
    assert frames.traced(lambda: hpcdl.allreduce(x, comm, algorithm="ring"), expected[-1]) == expected


@pytest.mark.parametrize(
    ("title", "fork", "length"),
    [
        ("from steps_of to ring", "runtime/call.py:steps_of", 4),
        ("from steps_of to ring", "runtime/call.py:steps_of", 200_000),
        ("from MpiTransfer.run to the kernel", "runtime/device/by_mpi.py:MpiTransfer.run", 4),
    ],
    ids=["ring-short", "ring-long", "kernel"],
)
def test_the_page_lists_the_frames_that_branch_off(comm, cupy, title, fork, length):
    trunk, branch = frames.listed("from allreduce to Isend"), frames.listed(title)
    end = trunk.index(tuple(fork.split(":"))) + 1
    x, fresh = cupy.ones(length), comm.Dup()  # which has no cached plan
    hpcdl.barrier(fresh)
    try:
        stack = frames.traced(lambda: hpcdl.allreduce(x, fresh, algorithm="ring"), branch[-1])
    finally:
        fresh.Free()
    assert stack == trunk[:end] + branch
