"""hpcdl's sends and receives are mpi4py's messages, for host arrays of any library and layout."""

import array
import gc
import os
import threading
import time
import tracemalloc
import weakref
from types import SimpleNamespace

import message_programs
import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI

import hpcdl
from hpcdl.comm.progress import in_flight
from hpcdl.runtime import point_to_point

pytestmark = pytest.mark.ranks(2)
LONG = 1 << 18
"""Elements of float64: too many for MPI to send before their receive is posted."""


@pytest.fixture
def fresh(comm):
    """A communicator on which hpcdl has made no call."""
    duplicate = comm.Dup()
    yield duplicate
    if duplicate:
        duplicate.Free()


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 150), marks=pytest.mark.exhaustive)], ids=str)
def test_random_programs_give_what_mpi4py_gives(fresh, seeds):
    message_programs.check(fresh, seeds, [np.asarray], ["float64", "int16", "complex128", "uint8"])


@pytest.mark.thorough
def test_random_programs_with_tensors_give_what_mpi4py_gives(fresh):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    message_programs.check(fresh, range(10), [np.asarray, torch.from_numpy], ["float32", "float16", "int64"])


@pytest.mark.thorough
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 20), marks=pytest.mark.exhaustive)], ids=str)
def test_random_programs_give_the_same_inside_torch_compile(fresh, seeds, monkeypatch):
    torch = pytest.importorskip("torch", reason="torch is not installed")

    def compiled(call):
        return torch.compile(lambda *arguments, **options: call(*arguments, **options), backend="eager")

    for name in "send", "isend", "recv", "irecv", "sendrecv", "waitall":
        monkeypatch.setattr(hpcdl, name, compiled(getattr(hpcdl, name)))
    for seed in seeds:
        torch.compiler.reset()
        with torch._dynamo.config.patch(recompile_limit=100):
            message_programs.check(fresh, [seed], [np.asarray, torch.from_numpy], ["float32", "float16", "int64"])


@pytest.mark.thorough
def test_a_long_tensor_is_swapped_in_place(comm):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    peer = 1 - comm.rank
    values = torch.arange(1 << 20)  # 8 MiB, which MPI reads while it already writes the peer's
    for _ in range(4):
        assert torch.equal(hpcdl.sendrecv(values + comm.rank, peer, peer, comm), values + peer)


def test_every_kind_of_array_travels_as_its_bytes_in_c_order(comm):
    records = np.array([(1, 2.5, b"abc"), (4, 5.5, b"de")], "i2,f4,S3")
    grid = np.arange(6.0).reshape(2, 3)
    arrays = [records, grid[::-1], np.asfortranarray(grid), grid.astype(">f4"), np.array(["ab", "c"]), np.array(2.5)]
    arrays += [np.float32(3), np.broadcast_to(np.int8(1), (2, 2)), b"bytes", array.array("i", [1, 2]), grid > 2]
    for x in arrays:
        expected = np.array(memoryview(x) if isinstance(x, bytes) else x, order="C")
        if comm.rank == 0:
            hpcdl.send(x, 1, comm)
            assert hpcdl.recv(np.zeros_like(expected, order="F"), 1, comm).tobytes() == expected.tobytes()
        else:
            comm.Recv(raw := bytearray(expected.nbytes), 0)
            comm.Send(raw, 0)
            assert raw == expected.tobytes()


def test_a_receive_leaves_the_fields_that_a_view_omits(comm):
    records = np.array([(comm.rank,) * 3] * 2, "i4,i4,i4")
    hpcdl.sendrecv(records[["f0", "f2"]], 1 - comm.rank, comm=comm)
    assert records.tolist() == [(1 - comm.rank, comm.rank, 1 - comm.rank)] * 2


@pytest.mark.thorough
def test_tensors_of_any_type_travel_and_autograd_notices_a_receive(comm):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    peer = 1 - comm.rank
    for dtype in (torch.bfloat16, torch.float8_e4m3fn):
        x = torch.full((2, 3), comm.rank + 1.0).to(dtype)
        assert hpcdl.sendrecv(x.T, peer, peer, comm).float().unique().tolist() == [peer + 1]
    lazy = torch.tensor([1j]).conj()
    assert hpcdl.sendrecv(lazy, peer, peer, comm, out=np.zeros(1, "complex64")) == -1j
    weight = torch.ones(3, requires_grad=True)
    loss = (weight * weight).sum()
    hpcdl.sendrecv(weight, peer, peer, comm)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_the_defaults_are_the_world_any_source_and_any_tag(comm):
    status = MPI.Status()
    work = hpcdl.isend(np.array([comm.rank]), np.int64(1 - comm.rank), tag=np.int32(point_to_point.MAX_TAG))
    assert hpcdl.recv(np.array([9, 9]), status=status).tolist() == [1 - comm.rank, 9]
    assert (status.source, status.tag, status.Get_count(MPI.INT64_T)) == (1 - comm.rank, point_to_point.MAX_TAG, 1)
    assert work.result() is None and work.has_ended


def test_the_length_of_a_message_beyond_32_bits_is_known(comm):
    lengths = []
    request = SimpleNamespace(Test=lambda status: status.Set_elements(MPI.BYTE, 3 << 30) or True)
    buffer = SimpleNamespace(complete=lambda nbytes: lengths.append(nbytes) or True)
    point_to_point.MessageWork(request, (comm, 0, 0), buffer, np.zeros(1)).wait()
    assert lengths == [3 << 30]


def test_a_contiguous_array_is_not_copied(comm):
    x, y, peer = np.ones(LONG), np.zeros(LONG), 1 - comm.rank
    read_only = np.frombuffer(bytes(x))
    tracemalloc.start()
    try:
        for source in (x, read_only, x.view("i4,f4")):
            out = y.view(source.dtype)
            hpcdl.sendrecv(source, peer, peer, comm, out=out)
            hpcdl.waitall([hpcdl.irecv(out, peer, comm), hpcdl.isend(source, peer, comm)])
            hpcdl.send(source, peer, comm) if comm.rank else hpcdl.recv(out, peer, comm)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < x.nbytes / 4 and y.all()


def test_the_arrays_of_a_sendrecv_may_overlap(comm):
    peer = 1 - comm.rank
    x = np.arange(LONG + 1.0) + comm.rank
    hpcdl.sendrecv(x[:-1], peer, peer, comm, out=x[1:])
    assert x[0] == comm.rank and np.array_equal(x[1:], np.arange(LONG) + peer)


@pytest.mark.parametrize("step", [1, 2])
def test_a_message_that_is_too_long_raises_at_every_wait(fresh, step):
    peer = 1 - fresh.rank  # from any source, MPICH cuts a message that has arrived already, without an error
    send = fresh.Isend(np.ones(6), peer)
    fresh.Probe(peer)
    work = hpcdl.irecv(np.zeros(3 * step)[::step], peer, fresh)
    for wait in (work.wait, work.result, lambda: hpcdl.waitall([send, work])):
        with pytest.raises(MPI.Exception) as caught:
            wait()
        assert caught.value.Get_error_class() == MPI.ERR_TRUNCATE
    with pytest.raises(MPI.Exception):
        hpcdl.sendrecv(np.ones(6), peer, peer, fresh, out=np.zeros(3 * step)[::step])
    assert work.is_completed() and hpcdl.sendrecv(np.array(fresh.rank), peer, comm=fresh) == peer


def test_a_wrong_argument_raises_with_its_value_and_sends_nothing(fresh):
    x, me = np.ones(2), fresh.rank
    mistakes = [
        (hpcdl.send, {"dest": 2}, ValueError, "dest must be an integer from 0 to 1, or MPI.PROC_NULL; got 2"),
        (hpcdl.isend, {"dest": MPI.ANY_SOURCE}, ValueError, f"got {MPI.ANY_SOURCE}"),
        (hpcdl.send, {"dest": None}, ValueError, "dest must be .* got None"),
        (hpcdl.send, {"dest": 0.5}, ValueError, "got 0.5"),
        (hpcdl.send, {"dest": fresh}, ValueError, "dest must be .*Intracomm"),
        (hpcdl.send, {"dest": me, "tag": MPI.ANY_TAG}, ValueError, "a send's tag must be .* got -1"),
        (hpcdl.send, {"dest": me, "tag": 1 << 40}, ValueError, f"got {1 << 40}"),
        (hpcdl.send, {"dest": me, "comm": 3}, TypeError, "intracommunicator, got 3"),
        (hpcdl.send, {"dest": me, "comm": MPI.COMM_NULL}, ValueError, "COMM_NULL"),
        (hpcdl.send, {"dest": me, "x": [1, 2]}, hpcdl.UnsupportedArrayError, "a list is not an array"),
        (hpcdl.send, {"dest": MPI.PROC_NULL, "x": np.array([None])}, hpcdl.UnsupportedArrayError, "objects"),
        (hpcdl.recv, {"source": -9}, ValueError, "source must be .* or MPI.ANY_SOURCE; got -9"),
        (hpcdl.irecv, {"tag": "a"}, ValueError, "a receive's tag must be .* or MPI.ANY_TAG; got 'a'"),
        (hpcdl.recv, {"status": True}, TypeError, "status must be .* got True"),
        (hpcdl.recv, {"x": b"ab"}, hpcdl.UnsupportedArrayError, "read-only"),
        (hpcdl.irecv, {"x": np.ma.ones(2)}, hpcdl.UnsupportedArrayError, "masked"),
        (hpcdl.sendrecv, {"dest": me, "source": 2}, ValueError, "source must be"),
        (hpcdl.sendrecv, {"dest": me, "recvtag": -9}, ValueError, "got -9"),
        (hpcdl.sendrecv, {"dest": me, "out": np.float64(1)}, hpcdl.UnsupportedArrayError, "read-only"),
    ]
    for call, arguments, error, message in mistakes:
        with pytest.raises(error, match=message):
            call(**{"x": x, "comm": fresh} | arguments)
    status = MPI.Status()
    hpcdl.sendrecv(x, me, comm=fresh, sendtag=5, status=status)
    assert status.tag == 5


def test_only_the_two_ranks_of_a_message_take_part_and_it_outlives_its_communicator(fresh):
    if fresh.rank == 0:
        assert hpcdl.sendrecv(np.arange(4)[::2], 0, 0, fresh, out=np.zeros(2, int)).tolist() == [0, 2]
    peer = 1 - fresh.rank
    works = [hpcdl.irecv(np.zeros(LONG), peer, fresh), hpcdl.isend(np.ones(LONG), peer, fresh)]
    fresh.Free()
    assert hpcdl.waitall(works)[0].all()


def test_a_send_whose_work_is_dropped_keeps_its_array_until_it_has_arrived(fresh):
    if fresh.rank == 0:
        x = np.arange(float(LONG))
        reference = weakref.ref(x)
        hpcdl.isend(x, 1, fresh)
        del x
        gc.collect(0)
        is_kept = reference() is not None
        fresh.Barrier()
        fresh.Barrier()
        deadline = time.monotonic() + HANG_S
        while in_flight and time.monotonic() < deadline:
            hpcdl.send(b"", MPI.PROC_NULL, fresh)
        assert is_kept and not in_flight
    else:
        fresh.Barrier()
        y = hpcdl.recv(np.zeros(LONG), 0, fresh)
        fresh.Barrier()
        assert np.array_equal(y, np.arange(LONG))


def test_a_rank_that_waits_for_a_message_advances_its_collectives(fresh, monkeypatch):
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)  # as without a progress thread
    work = hpcdl.iallreduce(np.ones(LONG), fresh, algorithm="ring")
    if fresh.rank == 0:
        hpcdl.send(work.result(), 1, fresh)
    else:
        assert (hpcdl.recv(np.zeros(LONG), 0, fresh) == 2).all()
    work.wait()


def test_an_interrupt_cancels_a_blocking_receive_but_not_a_work(fresh, monkeypatch):
    def interrupt(*_):
        if threading.current_thread() is threading.main_thread():  # no signal reaches the progress thread
            raise KeyboardInterrupt

    abandoned = np.zeros(4)
    work = hpcdl.irecv(np.zeros(2), fresh.rank, fresh, tag=1)
    with monkeypatch.context() as patch:
        patch.setattr("hpcdl.comm.backoff.Backoff.pause", interrupt)
        for wait in (
            work.wait,
            lambda: hpcdl.recv(abandoned[:2], comm=fresh),
            lambda: hpcdl.recv(abandoned[::2], comm=fresh),
        ):
            with pytest.raises(KeyboardInterrupt):
                wait()
    sends = [fresh.Isend(np.full(2, tag + 1.0), fresh.rank, tag) for tag in (0, 1)]
    assert work.result().tolist() == [2, 2] and not abandoned.any()
    assert hpcdl.recv(np.zeros(2), comm=fresh).tolist() == [1, 1]
    hpcdl.waitall(sends)


@pytest.mark.thorough
@pytest.mark.parametrize("call", ["recv", "any", "send", "work"])
def test_the_watchdog_names_the_peer(fresh, folder, monkeypatch, call):
    x, report = np.zeros(LONG), folder / "report"
    if call == "work":
        hpcdl.barrier(fresh)  # from now on the watchdogs know each other
    path = str(report)
    fresh.Barrier()  # from here on rank 1 calls no Python function, which the report would name
    if fresh.rank == 1:
        deadline = time.monotonic() + HANG_S
        while not os.access(path, os.F_OK) and time.monotonic() < deadline:
            time.sleep(0.02)
        fresh.Recv(x, 0) if call == "send" else fresh.Send(x, 0, 7)
        return
    monkeypatch.setattr("hpcdl.settings.STALL_S", 0.1)
    monkeypatch.setattr("hpcdl.diagnostics.watch.TICK_S", 0.1)
    monkeypatch.setattr("hpcdl.diagnostics.watch.Watch._say", staticmethod(report.write_text))
    wait, words = {
        "recv": (lambda: hpcdl.recv(x, 1, fresh, tag=7), "in a receive with tag 7"),
        "any": (lambda: hpcdl.recv(x, comm=fresh), "in a receive with any tag"),
        "send": (lambda: hpcdl.send(x, 1, fresh, tag=3), "in a send with tag 3"),
        "work": (lambda: hpcdl.waitall([hpcdl.irecv(x, 1, fresh)]), "it is in test_the_watchdog_names_the_peer"),
    }[call]
    wait()
    deadline = time.monotonic() + HANG_S
    while not (text := report.read_text()) and time.monotonic() < deadline:  # the file exists before it is written
        time.sleep(0.02)
    assert "has waited 0.1 s for rank 1, " in text and words in text, text
