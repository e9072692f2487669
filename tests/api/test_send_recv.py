"""hpcdl's sends and receives are mpi4py's messages, for host arrays of any library and layout."""

import array
import contextlib
import gc
import itertools
import os
import random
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
from hpcdl.comm.receive import Receive
from hpcdl.comm.unposted import unposted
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


@pytest.fixture(params=["as_is", "unposted"])
def matching(request, monkeypatch):
    """Who matches a non-blocking receive from any source: as on these nodes, or hpcdl as it does between nodes."""
    if request.param == "unposted":
        if MPI.get_vendor()[0] == "Open MPI":
            pytest.skip("only MPICH's receives are left unposted")
        monkeypatch.setattr("hpcdl.comm.unposted.is_ucx_between_nodes", lambda: True)
    yield
    assert not unposted


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 150), marks=pytest.mark.exhaustive)], ids=str)
def test_random_programs_give_what_mpi4py_gives(fresh, seeds):
    message_programs.check(fresh, seeds, [np.asarray], ["float64", "int16", "complex128", "uint8"])


@pytest.mark.thorough
def test_random_programs_with_tensors_give_what_mpi4py_gives(fresh):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    message_programs.check(fresh, range(10), [np.asarray, torch.from_numpy], ["float32", "float16", "int64"])


@pytest.mark.thorough
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 20), marks=pytest.mark.exhaustive)], ids=str)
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
    arrays = [records, grid[::-1], grid[:, :2].T, grid.astype(">f4"), np.array(["ab", "c"]), np.array(2.5)]
    arrays += [np.float32(3), np.broadcast_to(np.int8(1), (2, 2)), b"bytes", array.array("i", [1, 2]), grid > 2]
    for x in arrays:
        expected = np.array(memoryview(x) if isinstance(x, bytes) else x, order="C")
        if comm.rank == 0:
            hpcdl.send(x, 1, comm)
            assert hpcdl.recv(np.zeros_like(expected), 1, comm).tobytes() == expected.tobytes()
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
        assert hpcdl.sendrecv(x[:, :2].T, peer, peer, comm).float().unique().tolist() == [peer + 1]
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
    request = SimpleNamespace(Test=lambda status: status.Set_elements(MPI.BYTE, 3 << 30) or True)
    receive = Receive(SimpleNamespace(Irecv=lambda *_: request), 0, 0, bytearray(), 4 << 30, None, None)
    receive.post()
    assert receive.Test() and receive.length == 3 << 30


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
    peer = 1 - fresh.rank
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


RECEIVES = {
    "recv": hpcdl.recv,
    "irecv": lambda x, source, comm: hpcdl.irecv(x, source, comm).result(),
    "sendrecv": lambda x, source, comm: hpcdl.sendrecv(b"", MPI.PROC_NULL, source, comm, out=x),
}


@pytest.mark.parametrize("call", RECEIVES)
def test_an_arrived_message_from_any_source_is_received_whole_or_refused(fresh, matching, call):
    peer = 1 - fresh.rank
    for length, step in itertools.product((4, 2000, LONG), (1, 2)):
        for room, source in (length, None), (length // 2, None), (length // 2, peer):
            memory = np.zeros(step * length)
            send = fresh.Isend(np.ones(length), peer)
            fresh.Probe(peer)
            if room == length:
                assert RECEIVES[call](memory[::step], source, fresh).all()
            else:
                with pytest.raises(MPI.Exception) as caught:
                    RECEIVES[call](memory[: step * room : step], source, fresh)
                assert caught.value.Get_error_class() == MPI.ERR_TRUNCATE and not memory[step * room :].any()
            send.Wait()


def test_a_message_that_is_too_long_for_a_waiting_receive_is_not_written_past_it(fresh, matching):
    for room, excess, step in itertools.product((0, 1, 5000, 8 * LONG), (-1, 0, 1, 2, LONG), (1, 2)):
        length = max(room + excess, 0)
        sent = np.random.default_rng(room).integers(1, 256, length, np.uint8)
        if fresh.rank == 0:
            fresh.Barrier()
            fresh.Send(sent, 1)
            continue
        memory, status = np.zeros(step * (room + LONG), np.uint8), MPI.Status()
        work = hpcdl.irecv(memory[: step * room : step], 0 if step == 1 else None, fresh, status=status)
        fresh.Barrier()
        if excess > 0:
            with pytest.raises(MPI.Exception) as caught:
                work.wait()
            assert caught.value.Get_error_class() == MPI.ERR_TRUNCATE
        else:
            assert np.array_equal(work.result()[:length], sent) and status.Get_count() == length
        assert not memory[step * min(room, length) :].any()


def test_marks_leave_no_trace_behind_a_shorter_message_or_after_an_error(fresh, monkeypatch):
    monkeypatch.setattr(point_to_point, "_needs_marks", lambda: True)
    for call, length in itertools.product(RECEIVES.values(), (0, 3, 1500, 1995, 2000, 2001)):
        memory = np.full(2000, 7, np.uint8)
        send = fresh.Isend(np.ones(length, np.uint8), fresh.rank)
        with pytest.raises(MPI.Exception) if length > 2000 else contextlib.nullcontext():
            call(memory, fresh.rank, fresh)
            assert (memory[:length] == 1).all() and (memory[length:] == 7).all()
        assert np.isin(memory, (1, 7)).all()
        send.Wait()


def drawn_receives(rng, tags):
    """Return a pattern for a receive of each message, in an order in which each finds one."""
    patterns, left = [], list(tags)
    while left:
        tag = rng.choice([MPI.ANY_TAG, rng.choice(left)])
        left.remove(left[0] if tag == MPI.ANY_TAG else tag)
        patterns.append((rng.choice([0, MPI.ANY_SOURCE]), tag))
    return patterns


def test_receives_from_any_source_and_from_a_rank_take_their_messages_in_mpis_order(fresh, matching):
    for seed in range(40):
        rng = random.Random(seed)
        tags = rng.choices(range(3), k=8)
        patterns = drawn_receives(rng, tags)
        early_receives, step = rng.randrange(len(tags)), rng.choice([1, 2])
        if fresh.rank == 0:
            fresh.Barrier()
            MPI.Request.Waitall([fresh.Isend(np.full(2, number), 1, tag) for number, tag in 2 * [*enumerate(tags)]])
            continue
        found, expected, works = np.full((len(tags), 2 * step), -1)[:, ::step], np.full((len(tags), 2), -1), []
        for number, (source, tag) in enumerate(patterns):
            if number == early_receives:
                fresh.Barrier()
            if number >= early_receives and rng.random() < 0.4:
                hpcdl.recv(found[number], source, fresh, tag=tag)
            else:
                works.append(hpcdl.irecv(found[number], source, fresh, tag=tag))
        rng.shuffle(works)
        hpcdl.waitall(works)
        for row, (_, tag) in zip(expected, patterns, strict=True):
            fresh.Recv(row, 0, tag)
        assert found.tolist() == expected.tolist(), seed


def test_a_receive_from_any_source_lets_a_send_end_while_its_rank_is_in_mpi4py(fresh, matching):
    work = hpcdl.irecv(np.zeros(LONG), comm=fresh)
    fresh.Barrier()
    fresh.Ssend(np.ones(LONG), 1 - fresh.rank)
    assert work.result().all()


def test_a_receive_from_a_rank_is_posted_at_once_beside_one_from_any_source(fresh, matching):
    peer = 1 - fresh.rank
    works = [hpcdl.irecv(np.zeros(1), comm=fresh, tag=1), hpcdl.irecv(np.zeros(1), peer, fresh, tag=2)]
    fresh.Barrier()
    sends = [fresh.Isend(np.full(1, value), peer, tag) for value, tag in ((1.0, 2), (2.0, 2), (3.0, 1))]
    fresh.Recv(later := np.zeros(1), peer, 2)
    assert [*hpcdl.waitall(works), later] == [3, 1, 2]
    hpcdl.waitall(sends)


def test_a_receive_from_any_source_holds_up_none_on_another_communicator(comm, fresh, matching):
    work = hpcdl.irecv(np.zeros(1), comm=comm)
    later = hpcdl.irecv(np.zeros(1), fresh.rank, fresh)
    assert len(unposted) <= 1
    hpcdl.send(np.ones(1), fresh.rank, fresh)
    hpcdl.send(np.full(1, 2.0), comm.rank, comm)
    assert hpcdl.waitall([later, work]) == [1, 2]


def test_a_receive_from_any_source_outlives_its_communicator(comm, fresh, matching):
    work = hpcdl.irecv(np.zeros(3), comm=fresh) if comm.rank else None
    if comm.rank:
        fresh.Free()
    comm.Barrier()
    assert work.result().all() if comm.rank else not hpcdl.send(np.ones(3), 1, fresh)


@pytest.mark.parametrize("library", ["numpy", pytest.param("torch", marks=pytest.mark.thorough)])
def test_an_array_in_fortran_order_is_refused_and_its_transpose_is_mpi4pys_message(fresh, library):
    convert = np.asarray if library == "numpy" else pytest.importorskip("torch").from_numpy
    peer = 1 - fresh.rank
    for shape in (2, 3), (2, 1, 3), (2, 3, 4):
        values = np.asfortranarray(np.arange(np.prod(shape)).reshape(shape))
        for call in (hpcdl.send, hpcdl.isend, hpcdl.recv, hpcdl.irecv, hpcdl.sendrecv):
            with pytest.raises(hpcdl.UnsupportedArrayError, match=r"contiguous copy.*Fortran order, as x\[:, mask\]"):
                call(convert(values), peer, comm=fresh)
        with pytest.raises(hpcdl.UnsupportedArrayError, match="Fortran order"):
            hpcdl.sendrecv(values.flatten(), peer, comm=fresh, out=convert(values))
        work = hpcdl.isend(convert(values.T), peer, fresh)
        fresh.Recv(received := np.zeros_like(values), peer)
        assert work.result() is None and np.array_equal(received, values)
    for x in np.ones((1, 3)).T, np.ones((0, 3)).T, np.ones((3, 3)).T[0], np.ones((3, 3)).T[1:]:
        assert hpcdl.sendrecv(convert(x), peer, comm=fresh).all()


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


def test_an_interrupt_cancels_a_blocking_receive_but_not_a_work(fresh, matching, monkeypatch):
    def interrupt(*_):
        if threading.current_thread() is threading.main_thread():  # no signal reaches the progress thread
            raise KeyboardInterrupt

    abandoned = np.zeros(4)
    work = hpcdl.irecv(np.zeros(2), comm=fresh, tag=1)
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
