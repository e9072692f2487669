"""What device arrays need and can be asked without a device."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest
from mpi4py import MPI

import hpcdl
from hpcdl import settings
from hpcdl.comm import cuda
from hpcdl.comm.agreement import call_on_all_ranks, on_any_rank
from hpcdl.comm.channel import channel
from hpcdl.kernel.instructions import PLAIN_TAG
from hpcdl.runtime.plan import finish

pytestmark = pytest.mark.thorough(only=["np1", "np4", "np5", "np7", "np8"])


def test_where_cupy_is_missing_an_array_in_cuda_memory_is_refused_with_its_name(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    interface = {"version": 3, "shape": (5,), "typestr": "<f4", "data": (4096, False)}
    monkeypatch.setitem(sys.modules, "cupy", None)  # an import then fails
    with pytest.raises(hpcdl.UnsupportedArrayError, match="pip install cupy-cuda12x"):
        hpcdl.allreduce(SimpleNamespace(__cuda_array_interface__=interface), comm)


@pytest.mark.ranks(2)
def test_the_mpi_in_use_is_asked_whether_it_reads_device_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "CUDA_AWARE", None)
    name, version = MPI.get_vendor()
    if name in ("MPICH", "Open MPI") and version >= (5,):
        assert cuda.awareness().reason.startswith("MPIX_")
        assert cuda.awareness(rocm=True).reason.startswith("MPIX_")
    for forced in (True, False):
        monkeypatch.setattr(settings, "CUDA_AWARE", forced)
        assert cuda.awareness() == (forced, f"HPCDL_CUDA_AWARE={forced:d}")


def test_all_ranks_learn_of_one_ranks_flag(comm: MPI.Intracomm) -> None:
    own = channel(comm)
    for flagged in range(-1, comm.size):
        assert finish(on_any_rank(own, PLAIN_TAG, comm.rank == flagged)) == (flagged >= 0)


def test_agreeing_that_nobody_lacks_memory_takes_few_messages(comm: MPI.Intracomm) -> None:
    posted: list[object] = []

    def post(*arguments: object) -> object:
        posted.append(arguments)
        return MPI.REQUEST_NULL

    wide: Any = SimpleNamespace(
        rank=0, size=4096, wire=SimpleNamespace(Isend=post, Irecv=post), tag=lambda _: iter(()), check_errors=int
    )
    assert finish(call_on_all_ranks(wide, 1, lambda: "made")) == "made" and len(posted) == 2 * 12
