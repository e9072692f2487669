"""Sends and receives of GPU arrays: what arrives, how it is ordered with kernels, and what is copied."""

import re
import sys
from contextlib import nullcontext

import message_programs
import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI
from pages import ROOT

import hpcdl
from hpcdl.arrays.device import device_of
from hpcdl.arrays.pinned import Pool
from hpcdl.cli.selftest.cases import read
from hpcdl.comm.cuda import mpi_reads_devices
from hpcdl.runtime import message_buffer
from hpcdl.testing.launch import run_ranks

N = 1000


def filled_late(library, values):
    """Return an array that gets these values from a kernel that is still pending."""
    return message_programs.on_gpu(library, np.asarray(values, "float32"))


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 30), marks=pytest.mark.exhaustive)], ids=str)
def test_random_programs_give_what_mpi4py_gives(comm, library, library_stream, seeds):
    message_programs.check_on_gpus(comm, seeds, [library])


@pytest.mark.exhaustive
@pytest.mark.parametrize(("ranks", "is_aware"), [(2, 1), pytest.param(3, 0, marks=pytest.mark.exhaustive)])
def test_random_programs_with_both_libraries_give_what_mpi4py_gives(cupy, gpu, emulators, ranks, is_aware):
    """The emulators can make any MPI CUDA-aware. On a real GPU, that is left to the detection."""
    env = {"FAKECUDA_AWARE": str(is_aware), "HPCDL_CUDA_AWARE": str(is_aware)} if emulators.cupy or not is_aware else {}
    done = run_ranks(ranks, message_programs.__file__, "6", env=env, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.count("no difference") == ranks, done.stderr


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("form", ["blocking", "polled"])
def test_a_message_follows_the_callers_kernels_and_is_there_for_every_stream(comm, library, step, form):
    values, peer = np.arange(step * N) + comm.rank, 1 - comm.rank
    with library.stream():
        y = filled_late(library, np.full(step * N, 7))
        if form == "polled":
            work = hpcdl.irecv(y[::step], peer, comm)
        x = filled_late(library, values)
        if form == "blocking":
            hpcdl.sendrecv(x[::step], peer, peer, comm, out=y[::step])
        else:
            hpcdl.send(x[::step], peer, comm)
    with library.stream():
        while form == "polled" and not work.is_completed():
            pass
        found = read(y)
    assert np.array_equal(found[::step], np.arange(step * N)[::step] + peer) and (step == 1 or (found[1::2] == 7).all())


@pytest.mark.parametrize("step", [1, 2])
def test_a_receive_is_not_overwritten_by_earlier_kernels(comm, library, library_stream, step):
    send = comm.Isend(np.zeros(N - 1, "float32"), 1 - comm.rank)
    y = filled_late(library, np.full(step * N, 7))
    hpcdl.recv(y[::step], 1 - comm.rank, comm)
    send.Wait()
    assert read(y)[::step].tolist() == [0] * (N - 1) + [7]


def test_a_receive_does_not_wait_for_later_kernels(comm, gpu, stream, torchdevice):
    torch = sys.modules["torch"]
    y, other = torch.zeros(N, device=gpu), torch.zeros(N, device=gpu)
    work = hpcdl.irecv(y, 1 - comm.rank, comm)
    other += 1
    hpcdl.waitall([comm.Isend(np.ones(N, "float32"), 1 - comm.rank), work])
    assert torchdevice.pending(stream) and y.cpu().all()


def test_only_the_message_is_copied_and_its_pinned_memory_is_reused(comm, library, emulator, monkeypatch):
    monkeypatch.setattr(message_buffer, "_pool", Pool())
    monkeypatch.setattr("hpcdl.arrays.pinned.SLAB_BYTES", 16 * N)
    x, y, peer = library.ones(N), library.ones(2 * N), 1 - comm.rank
    hpcdl.sendrecv(x, peer, peer, comm, out=y)
    monkeypatch.setattr(type(device_of(x)), "pinned", lambda *_: pytest.fail("the pool has room"))
    before = emulator.counts()
    for _ in range(5):
        hpcdl.sendrecv(x, peer, peer, comm, out=y)
        hpcdl.sendrecv(x, MPI.PROC_NULL, MPI.PROC_NULL, comm, out=y)
    counts = emulator.counts(before)
    assert counts["bytes_down"] == counts["bytes_up"] == (0 if mpi_reads_devices() else 5 * 4 * N)
    assert counts["kernels"] == 0


@pytest.mark.parametrize("can_pin", [True, False])
def test_a_message_may_be_longer_than_the_pool(comm, library, monkeypatch, can_pin):
    def refuse(*_):
        raise MemoryError("out of memory")

    monkeypatch.setattr("hpcdl.settings.CUDA_AWARE", False)
    monkeypatch.setattr(message_buffer, "_pool", Pool())
    monkeypatch.setattr("hpcdl.arrays.pinned.SLAB_BYTES", N)
    x = filled_late(library, np.arange(N) + comm.rank)
    if not can_pin:
        monkeypatch.setattr(type(device_of(x)), "pinned", refuse)
    with nullcontext() if can_pin else pytest.warns(Warning, match="cannot pin host memory"):
        hpcdl.sendrecv(x, 1 - comm.rank, comm=comm)
    assert np.array_equal(read(x), np.arange(N) + 1 - comm.rank)


def test_a_message_that_is_too_long_raises(comm, library):
    with pytest.raises(MPI.Exception) as caught:
        hpcdl.sendrecv(library.ones(4), 1 - comm.rank, comm=comm, out=library.ones(3))
    assert caught.value.Get_error_class() == MPI.ERR_TRUNCATE


def test_an_array_in_fortran_order_is_refused(comm, library):
    for call in (hpcdl.isend, hpcdl.irecv, hpcdl.sendrecv):
        with pytest.raises(hpcdl.UnsupportedArrayError, match="Fortran order"):
            call(library.ones(6).reshape(2, 3).T, 1 - comm.rank, comm=comm)


def test_a_stream_that_is_being_captured_is_refused(comm, library, emulator):
    x = library.ones(N)
    with library.stream(), emulator.capturing(device_of(x).current_stream()):
        for call in (hpcdl.isend, hpcdl.irecv, hpcdl.sendrecv):
            with pytest.raises(hpcdl.UnsupportedArrayError, match="captured into a CUDA graph"):
                call(x, 1 - comm.rank, comm=comm)


@pytest.mark.exhaustive
@pytest.mark.parametrize("ranks", [3, 2])
def test_the_heat_example_equals_one_process_and_numpy(cupy, ranks):
    done = run_ranks(ranks, str(ROOT / "examples/heat.py"), timeout_s=HANG_S)
    assert done.returncode == 0 and "equals that of one process" in done.stdout, done.stderr
    u = np.zeros((26, 34))
    u[0] = 100
    for _ in range(40):
        u[1:-1, 1:-1] = 0.2 * (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] + u[1:-1, 1:-1])
    mean = float(re.search(r"mean temperature (\S+)", done.stdout)[1])
    assert mean == pytest.approx(u[1:-1, 1:-1].mean(), abs=1e-6)  # it prints six decimals
