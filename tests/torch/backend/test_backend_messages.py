"""A message may be posted long before its peer's: as with gloo, its time counts from wait()."""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from conditions import stop_clock, until
from limits import HANG_S
from mpi4py import MPI
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from torch.multiprocessing.reductions import StorageWeakRef  # noqa: E402

from hpcdl.comm import progress  # noqa: E402
from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.torch.backend import messages  # noqa: E402

pytestmark = pytest.mark.ranks(2)

LONG = 1 << 19  # more elements than MPI sends ahead of their receive, within a node
SHORTLY = timedelta(seconds=0.01)


def outlast(group, comm):
    """Let more than the group's timeout pass, with every pending message looked at."""
    comm.Barrier()
    time.sleep(0.15)
    group.set_timeout(timedelta(seconds=HANG_S))
    dist.all_reduce(torch.ones(1), group=group)


def test_messages_stand_for_longer_than_the_timeout(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.comm.backoff.IDLE_NAP_FRACTION", 0.1)
    notes, long = torch.zeros(3, 1), torch.zeros(LONG)
    if comm.rank == 0:
        outlast(world, comm)
        for tag, note in enumerate(notes):
            dist.send(note + tag + 7, 1, tag=tag)
        dist.recv(long, 1, tag=3)
        assert (long == 5).all()
        return
    world.set_timeout(timedelta(seconds=0.05))
    works = [dist.irecv(notes[0], 0), dist.irecv(notes[1], tag=1)]
    works += dist.batch_isend_irecv(
        [dist.P2POp(dist.irecv, notes[2], 0, tag=2), dist.P2POp(dist.isend, long + 5, 0, tag=3)]
    )
    pending = works if len(world.channel.nodes) == 1 else works[:3]
    for work in pending:
        assert not work.is_completed()
        with pytest.raises(dist.DistBackendError, match="still running"):
            work.wait(SHORTLY)
    standing = [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]
    assert len(standing) >= len(pending) and not any(each[record.WAITS] for each in standing)  # or a stall is reported
    outlast(world, comm)
    until(notes.all)  # they arrive although nobody asks
    assert notes.flatten().tolist() == [7, 8, 9]
    assert all(work.wait(timedelta(seconds=HANG_S)) for work in works) and works[1]._source_rank() == 0


def test_a_wait_may_be_longer_than_the_timeout_of_the_group(world, comm):
    note = torch.tensor([comm.rank + 7])
    if comm.rank == 0:
        comm.Barrier()
        time.sleep(0.15)
        dist.send(note, 1)
        return
    world.set_timeout(timedelta(seconds=0.05))
    work = dist.irecv(note, 0)
    comm.Barrier()
    assert work.wait(timedelta(seconds=HANG_S)) and note == 7


def test_a_collective_is_timed_from_its_turn(world, comm, monkeypatch):
    world.set_timeout(timedelta(seconds=10 * HANG_S))
    if comm.rank:
        comm.Barrier()
    first = dist.all_reduce(torch.ones(1), async_op=True)
    if comm.rank:
        first.wait()
        time.sleep(0.1)  # rank 0 compares its barrier's deadline meanwhile
    second = world.barrier(timeout=timedelta(seconds=HANG_S))
    if comm.rank == 0:
        stop_clock(monkeypatch, "hpcdl.torch.backend.progress")(2 * HANG_S)
        comm.Barrier()
    assert first.wait() and second.wait()


def test_a_group_is_destroyed_with_messages_pending_and_they_reach_no_later_one(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.torch.backend.group.LINGER_S", 0.05)
    group, note, other = dist.new_group(), torch.zeros(1), 1 - comm.rank
    works = [dist.irecv(note, other, group), dist.irecv(note, None, group, tag=1)]
    works.append(dist.isend(torch.ones(LONG), other, group, tag=2))
    dist.destroy_process_group(group)
    for work in works if len(world.channel.nodes) == 1 else works[:2]:
        with pytest.raises(dist.DistBackendError, match="destroyed"):
            work.wait()
    for number in range(2):
        group = dist.new_group()
        for work in dist.isend(torch.tensor([number + 3.0]), other, group), dist.irecv(note, other, group):
            work.wait()
        assert note == number + 3
        dist.send(torch.ones(1), other, group)  # is never received
        dist.barrier(group)
        comm.Barrier()
        dist.destroy_process_group(group)


@pytest.mark.parametrize("failing", ["Test", "Cancel"])
def test_a_group_is_destroyed_with_a_long_receive_from_a_dead_rank(world, comm, monkeypatch, failing):
    """Open MPI reports the death in each call on a request of that rank, also in those that clean up."""
    monkeypatch.setattr("hpcdl.torch.backend.group.LINGER_S", HANG_S if failing == "Test" else 0.05)
    group, signal = dist.new_group(), Mock(**{"Test.return_value": False})
    with monkeypatch.context() as patch:
        patch.setattr(group.channel, "wire", Mock(wraps=group.channel.wire, Irecv=lambda *_: signal))
        work = dist.irecv(torch.zeros(LONG), 1 - comm.rank, group)
    getattr(signal, failing).side_effect = MPI.Exception(MPI.ERR_OTHER)
    dist.destroy_process_group(group)
    with pytest.raises(MPI.Exception if failing == "Test" else dist.DistBackendError):
        work.wait()
    assert signal.Cancel.called


def test_what_an_absent_rank_has_sent_is_delivered_and_nothing_else_reaches_the_tensor(world, comm, monkeypatch):
    tensors = [*(torch.zeros(length) for length in (0, 1, 5, 500)), torch.zeros(20, 30).t()]
    flag = torch.zeros(200, dtype=torch.int64)
    if comm.rank:
        monkeypatch.setattr(type(world), "absent", lambda _, rank=None: "rank 0 has left" if rank == 0 else "")
        works = [dist.irecv(flag, 0, tag=1) for _ in range(2)]
    is_untouched = comm.allreduce(not flag.any(), MPI.LAND)
    for tensor in tensors:
        dist.recv(tensor, 0) if comm.rank else dist.send(tensor.add_(7), 1)
    for i in range(2):
        works[i].wait() if comm.rank else dist.send(flag.fill_(7), 1, tag=1)
    assert is_untouched and all(tensor.eq(7).all() for tensor in (*tensors, flag))


def test_a_message_that_comes_at_once_is_received_by_a_group_that_is_being_destroyed(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.torch.backend.group.LINGER_S", HANG_S)
    note = torch.tensor([comm.rank + 7])
    if comm.rank == 0:
        time.sleep(0.05)
    (dist.irecv if comm.rank else dist.isend)(note, 1 - comm.rank)
    dist.destroy_process_group()
    assert note == 7


@pytest.mark.parametrize("late", [0, 1])
def test_a_long_message_keeps_a_rank_awake_from_when_its_peer_has_come(world, comm, monkeypatch, late):
    """The data is held back, as MPI might move it in one poll."""
    notes, is_held, signalled = [], True, messages.Signalled
    gate = lambda request: SimpleNamespace(Test=lambda: not is_held and request.Test())  # noqa: E731
    monkeypatch.setattr(messages, "note_transfer", lambda: notes.append(True))
    monkeypatch.setattr(messages, "Signalled", lambda request, signal: signalled(gate(request), signal))
    x = torch.full((LONG,), comm.rank)
    if comm.rank == late:
        comm.Barrier()
    work = (dist.isend if comm.rank else dist.irecv)(x, 1 - comm.rank)
    if comm.rank != late:
        assert not any(work.is_completed() for _ in range(20)) and not notes
        comm.Barrier()
    until(lambda: work.is_completed() or notes)
    is_held = False
    assert work.wait() and x.all()


@pytest.mark.parametrize(("nodes", "length", "at_once"), [("1+1", LONG, True), ("1+1", 9, False), ("2", LONG, False)])
def test_the_thread_takes_over_at_once_only_a_long_message_between_nodes(
    begin, comm, monkeypatch, nodes, length, at_once
):
    monkeypatch.setattr("hpcdl.settings.NODES", nodes)
    begin()
    monkeypatch.setattr(progress.engine, "alert", alert := Mock(wraps=progress.engine.alert))
    if comm.rank:
        work = dist.irecv(torch.ones(length), 0)
        assert alert.called == at_once
    comm.Barrier()
    work.wait() if comm.rank else dist.send(torch.ones(length), 1)


def test_the_short_forms_use_tag_0_and_a_rank_may_send_to_itself_with_the_largest_tag(world, comm):
    me, other, largest = comm.rank, 1 - comm.rank, MPI.COMM_WORLD.Get_attr(MPI.TAG_UB)
    notes, sent = torch.zeros(4, 1), record.traffic.sent_bytes
    receives = [world.recv(notes[3], me, largest), world.recv(notes[0], other), world.recv(notes[1], other, 0)]
    receives.append(world.recv_anysource(notes[2]))
    assert receives[0].source_rank() == -1
    sends = [world.send(torch.tensor([n + 1.0]), *to) for n, to in enumerate([(other, 0), (other,), (other, 0)])]
    sends.append(world.send(torch.tensor([4.0]), me, largest))
    assert all(work.wait() for work in receives + sends) and notes.flatten().tolist() == [1, 2, 3, 4]
    assert [work.source_rank() for work in receives + sends] == [me, other, other, other, -1, -1, -1, -1]
    assert record.traffic.sent_bytes - sent == 16


def test_a_message_carries_the_values_of_any_view_and_raises_only_the_receivers_version(world, comm):
    class Subclass(torch.Tensor):
        pass

    numbers = torch.tensor([[1 + 2j, 3 - 4j], [5j, 6]])
    views = {
        "plain": torch.clone,
        "conjugated": lambda x: x.conj().resolve_conj().conj(),
        "negated": lambda x: torch._neg_view(-x),
        "transposed": lambda x: x.t().contiguous().t(),
        "subclass": lambda x: x.clone().as_subclass(Subclass),
    }
    wrong = []
    for name, sender in product(views, (0, 1)):
        is_sender = comm.rank == sender
        x = views[name if comm.rank else "plain"](numbers * is_sender)
        version = x._version
        (world.send if is_sender else world.recv)(x, 1 - comm.rank).wait()
        if not (x == numbers).all() or (x._version == version) != is_sender:
            wrong.append((name, sender))
    assert wrong == []


def test_a_send_keeps_its_memory_if_the_tensor_is_given_other_memory(world, comm):
    x = torch.full((LONG,), 1.0 - comm.rank)
    with rank_0_first(comm):
        work = (world.recv if comm.rank else world.send)(x, 1 - comm.rank)
        if comm.rank == 0:
            storage = StorageWeakRef(x.untyped_storage())
            x.set_()
            assert not storage.expired() or work.is_completed()  # over TCP, MPI may have taken it at once
    assert work.wait() and x.all()


@pytest.mark.thorough
def test_a_message_that_ends_in_its_call_leaves_no_reference_cycle(world, comm):
    note = torch.tensor([comm.rank + 7])
    while comm.rank and not world.comm.Iprobe(0):
        time.sleep(0.001)
    work = (dist.irecv if comm.rank else dist.isend)(note, 1 - comm.rank)
    assert work.wait() and note == 7
    until(lambda: not work._task.lane.entries)  # the task refers to its lane


@pytest.mark.ranks(3)
def test_all_pieces_of_a_message_from_any_rank_come_from_one_sender(world, comm, monkeypatch):
    monkeypatch.setattr(messages, "MESSAGE_BYTES", 8)
    for length in (1, 3):
        if comm.rank:
            dist.send(torch.arange(length) + 10 * comm.rank, 0, tag=length)
        comm.Barrier()
        for _ in range(0 if comm.rank else 2):
            source = dist.recv(x := torch.zeros(length, dtype=torch.int64), tag=length)
            assert x.tolist() == [10 * source + n for n in range(length)]


@pytest.mark.parametrize("length", [0, 4, LONG])
@pytest.mark.parametrize("is_sender_first", [True, False])
def test_receives_from_any_rank_and_from_one_match_in_the_order_of_posting(world, comm, length, is_sender_first):
    sources = [None, 0, None, None, 0]
    tensors = [torch.full((length,), 0.0 if comm.rank else n + 1.0) for n in range(len(sources))]
    if bool(comm.rank) == is_sender_first:
        dist.barrier()
    pairs = zip(tensors, sources, strict=True)
    works = [dist.irecv(x, source, tag=3) if comm.rank else dist.isend(x, 1, tag=3) for x, source in pairs]
    if bool(comm.rank) != is_sender_first:
        dist.barrier()
    assert all(work.wait() for work in reversed(works))
    assert all(x.eq(n + 1).all() for n, x in enumerate(tensors))
    assert [work.source_rank() for work in works] == [comm.rank - 1] * len(works)


def test_a_standing_receive_from_any_rank_holds_up_no_other_tag(world, comm):
    standing, x = torch.zeros(1), torch.full((1,), 1.0 - comm.rank)
    work = dist.irecv(standing, tag=1) if comm.rank else None
    dist.recv(x, 0) if comm.rank else dist.send(x, 1)
    dist.barrier()
    work.wait() if comm.rank else dist.send(x + 1, 1, tag=1)
    assert x == 1 and standing == 2 * comm.rank


@pytest.mark.parametrize("source", [0, None])
def test_a_standing_long_receive_does_not_take_the_signal_of_another_message(world, comm, monkeypatch, source):
    notes, standing, x = [], torch.zeros(LONG), torch.zeros(LONG)
    monkeypatch.setattr(messages, "note_transfer", lambda: notes.append(True))
    work = dist.irecv(standing, source, tag=1024) if comm.rank else None
    dist.recv(x, 0) if comm.rank else dist.send(x, 1)
    dist.barrier()
    if comm.rank:
        with work._task.lane._lock:  # no other thread is in the midst of a test
            notes.clear()
        assert not any(work.is_completed() for _ in range(20)) and not notes
    dist.barrier()
    work.wait() if comm.rank else dist.send(standing, 1, tag=1024)


def test_a_wait_for_a_message_can_be_repeated_after_ctrl_c_in_a_poll(world, comm, monkeypatch):
    x = torch.full((4,), 1.0 - comm.rank)
    if comm.rank:
        work = dist.irecv(x, 0)
        with monkeypatch.context() as patch:
            patch.setattr(messages.Receive, "Test", interrupt_main_thread)
            with pytest.raises(KeyboardInterrupt):
                work.wait()
    comm.Barrier()
    work.wait() if comm.rank else dist.send(x, 1)
    assert x.all()


def interrupt_main_thread(*_):
    if threading.current_thread() is threading.main_thread():
        raise KeyboardInterrupt
    return False
