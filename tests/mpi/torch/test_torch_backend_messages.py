"""A message may be posted long before its peer's: as with gloo, its time counts from wait()."""

from __future__ import annotations

import time
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from conditions import stop_clock, until
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl.comm import progress  # noqa: E402
from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.torch.backend import messages  # noqa: E402

pytestmark = pytest.mark.ranks(2)

LONG = 1 << 19  # more elements than MPI sends ahead of their receive
SHORTLY = timedelta(seconds=0.01)


def outlast(group, comm):
    """Let more than the group's timeout pass, with every pending message looked at."""
    comm.Barrier()
    time.sleep(0.15)
    group.set_timeout(timedelta(seconds=HANG_S))
    dist.all_reduce(torch.ones(1), group=group)


def test_messages_stand_for_longer_than_the_timeout(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.comm.backoff.SHARE", 0.1)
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
    for work in works:
        assert not work.is_completed()
        with pytest.raises(dist.DistBackendError, match="still running"):
            work.wait(SHORTLY)
    standing = [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]
    assert len(standing) == 4 and not any(each[record.WAITS] for each in standing)  # or the watch reports a stall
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
    for work in works:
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
