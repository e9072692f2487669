"""monitored_barrier: whom it waits for, for how long, and whom it names."""

import re
from datetime import timedelta

import numpy as np
import pytest
from conditions import until
from limits import HANG_S

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.torch import monitored_barrier  # noqa: E402
from hpcdl.torch.backend import monitored  # noqa: E402

pytestmark = pytest.mark.ranks(3)

SHORTLY = timedelta(milliseconds=1)


def elsewhere(comm):
    until(comm.Ibarrier().Test)


def failure(call, *arguments, **keywords):
    with pytest.raises(dist.DistBackendError) as error:
        call(*arguments, **keywords)
    return str(error.value)


def test_it_names_the_first_missing_rank_or_all_and_late_ranks_get_the_same_error(world, comm, monkeypatch):
    monkeypatch.setattr(monitored, "GRACE_S", HANG_S)
    first, both = "rank 1 did not enter", "ranks 1, 2 did not enter"
    for call, who in [
        (lambda: monitored_barrier(timeout=SHORTLY), first),
        (lambda: monitored_barrier(world, SHORTLY, True), both),
        (lambda: world.monitored_barrier(SHORTLY), first),
        (lambda: world.monitored_barrier(SHORTLY, wait_all_ranks=True), both),
    ]:
        if comm.rank:
            comm.send(None, 0)
            elsewhere(comm)
        else:
            comm.recv(source=1), comm.recv(source=2)
        text = failure(call)
        if comm.rank == 0:
            elsewhere(comm)
        assert comm.allgather(text) == [text] * 3 and text.startswith(f"{who} monitored_barrier within 0.001 s:\n")
        details = text.partition("\n")[2]
        assert re.search(r"ranks? 1\b", details) and bool(re.search(r"(rank |1-)2 \(", details)) == (who == both)
    monitored_barrier()
    assert not [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]


def test_it_involves_only_the_given_group_and_takes_its_timeout(world, comm):
    pair = dist.new_group([1, 2])
    if comm.rank:
        monitored_barrier(pair)
    if comm.rank == 1:
        pair.set_timeout(SHORTLY)
        assert failure(monitored_barrier, pair).startswith("rank 1 did not enter monitored_barrier within 0.001 s")
    elsewhere(comm)
    if comm.rank == 2:
        failure(monitored_barrier, pair)
    if comm.rank:
        monitored_barrier(pair, timedelta(seconds=HANG_S))


def test_the_others_give_up_on_a_late_rank_0_and_ignore_its_late_answer(world, comm, monkeypatch):
    monkeypatch.setattr(monitored, "GRACE_S", 0.002)
    if comm.rank:
        text = failure(monitored_barrier, timeout=SHORTLY)
        assert re.match(r"rank 0 did not answer .* within 0\.001 s, and 0\.002 s more:\s+rank 0 \(", text)
    elsewhere(comm)
    monkeypatch.setattr(monitored, "GRACE_S", HANG_S)
    if comm.rank == 0:
        monitored_barrier()  # both have reported
    if comm.rank < 2:
        assert "2 did not enter" in failure(monitored_barrier, timeout=SHORTLY, wait_all_ranks=True)
    elsewhere(comm)
    if comm.rank == 2:
        assert "2 did not enter" in failure(monitored_barrier)
    monitored_barrier()


def test_a_long_report_is_cut_for_the_other_ranks(world, comm, monkeypatch):
    monkeypatch.setattr(monitored, "GRACE_S", HANG_S)
    monkeypatch.setattr("hpcdl.diagnostics.watch.Watch.activity_lines", lambda *_: ["x" + "é" * 5000, "end"])
    if comm.rank:
        elsewhere(comm)
    text = failure(monitored_barrier, timeout=SHORTLY)
    if comm.rank == 0:
        elsewhere(comm)
    assert text.startswith("rank 1 did not enter") and "é" * 100 in text and text.endswith("end") == (comm.rank == 0)
    monitored_barrier()


def test_a_message_of_another_groups_barrier_does_not_count(world, comm, monkeypatch):
    monkeypatch.setattr(monitored, "GRACE_S", HANG_S)
    earlier = dist.new_group()
    if comm.rank:  # as if MPI had delivered it to the next communicator
        world.channel.wire.Send(np.array([earlier.monitored + 1]), 0, monitored.ARRIVAL_TAG)
    elsewhere(comm)
    if comm.rank == 0:
        assert failure(monitored_barrier, None, timedelta(seconds=0.05), True).startswith("ranks 1, 2 did not enter")
    elsewhere(comm)
    if comm.rank:
        failure(monitored_barrier)
    dist.destroy_process_group()
    assert world.comm  # it is kept, with the messages that nobody has received


def test_a_timeout_must_be_positive(world):
    for seconds in (0, -1):
        with pytest.raises(ValueError, match="timeout must be positive"):
            monitored_barrier(timeout=timedelta(seconds=seconds))
    monitored_barrier()


@pytest.mark.thorough
@pytest.mark.parametrize("leaving", [0, 2])
def test_it_fails_on_all_others_when_a_rank_has_left_the_group(world, comm, leaving):
    group = dist.new_group()
    if comm.rank == leaving:
        group.abort()
    else:
        with pytest.raises(RuntimeError, match=rf"rank {leaving} .*destroyed.*monitored_barrier cannot complete"):
            monitored_barrier(group, timedelta(seconds=10 * HANG_S))
    elsewhere(comm)
