"""The architecture page lists the frames that a CuPy all-reduce really passes."""

from functools import partial

import frames
import pytest

import hpcdl

TRUNK = "from allreduce to Isend"


def test_the_page_lists_the_frames_from_allreduce_to_the_first_message(comm, cupy, take_route, monkeypatch):
    take_route("ipc")
    monkeypatch.setattr("hpcdl.runtime.gpu.order.Ticket.is_neglected", lambda *_: False)  # only this thread is traced
    x = cupy.ones(200_000, "float32")
    hpcdl.allreduce(x, comm, algorithm="ring")  # sets up the communicator
    *outer, steps, step = frames.listed(TRUNK)
    run = partial(hpcdl.allreduce, x, comm, algorithm="ring")
    assert frames.traced(run, outer[-1]) == outer
    # The frames in between depend on how long the call has waited for its place in the order.
    assert frames.traced(run, step)[-2:] == [steps, step]


@pytest.mark.parametrize(
    ("title", "fork"),
    [
        ("from steps_of to ring", "runtime/call.py:steps_of"),
        ("from GpuCall._steps to a staged message", "runtime/gpu/call.py:GpuCall._steps"),
    ],
    ids=["ring", "staged"],
)
def test_the_page_lists_the_frames_that_branch_off(comm, cupy, take_route, title, fork):
    take_route("staged")
    trunk, branch = frames.listed(TRUNK), frames.listed(title)
    end = trunk.index(tuple(fork.split(":"))) + 1
    x, fresh = cupy.ones(200_000), comm.Dup()  # which has no cached plan
    hpcdl.barrier(fresh)
    try:
        stack = frames.traced(lambda: hpcdl.allreduce(x, fresh, algorithm="ring"), branch[-1])
    finally:
        fresh.Free()
    assert stack == trunk[:end] + branch
