"""Where no launcher ends the job, a call that needs a rank that is known to have died raises before it sends."""

import numpy as np
import pytest
from mpi4py import MPI

import hpcdl
from hpcdl.comm.absence import known_ends
from hpcdl.comm.channel import channel
from hpcdl.comm.waits import watched
from hpcdl.diagnostics.watch import watch

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def fresh(comm):
    hpcdl.barrier()  # as under torchrun, the watchdogs of the world know each other
    duplicate = comm.Dup()
    yield duplicate
    duplicate.Free()


@pytest.fixture
def lose_peer(comm, monkeypatch):
    """Return a function that tells this rank that the other has died. Both ranks call it."""

    def lose():
        comm.Barrier()
        exits = watch().exits
        monkeypatch.setattr("hpcdl.diagnostics.job_abort._ends_job", False)
        monkeypatch.setattr("hpcdl.runtime.point_to_point.IN_TRANSIT_S", 0)
        monkeypatch.setattr(exits, "disconnected", {1 - MPI.COMM_WORLD.rank})
        monkeypatch.setattr(exits, "any_absent", False)
        exits.note_ends()

    yield lose
    known_ends.clear()


def test_every_form_of_collective_raises_and_local_calls_go_on(fresh, lose_peer, monkeypatch):
    x, unused = np.ones(4), fresh.Dup()
    plan = hpcdl.plan_allreduce(x, fresh)
    calls = [
        lambda: hpcdl.allreduce(x, fresh),
        lambda: hpcdl.allreduce(x[::2], fresh),
        lambda: hpcdl.iallreduce(x, fresh).wait(),
        lambda: hpcdl.barrier(fresh),
        lambda: hpcdl.ibarrier(fresh).wait(),
        lambda: hpcdl.alltoallv(x, [2, 2], fresh),
        lambda: hpcdl.ialltoallv(x, [2, 2], fresh).wait(),
        lambda: hpcdl.plan_allreduce(x, fresh),
        lambda: watched(fresh).allgather(1),
        plan,
        lambda: plan.start().wait(),
    ]
    for call in calls:  # from now on the shortcuts know them
        call()
    monkeypatch.setattr(channel(fresh), "nodes", [[0], [1]])
    lose_peer()
    for call in *calls, lambda: hpcdl.barrier(unused), lambda: watched(unused).Barrier():
        with pytest.raises(hpcdl.RankEndedError, match=f"rank {1 - fresh.rank} .* is gone"):
            call()
        assert hpcdl.share(2, fresh) == slice(fresh.rank, fresh.rank + 1)
    assert hpcdl.allreduce(np.ones(1), MPI.COMM_SELF) == 1
    unused.Free()


def test_what_a_dead_rank_has_sent_is_received_and_other_messages_raise(fresh, lose_peer):
    peer = 1 - fresh.rank
    hpcdl.send(np.ones(1), peer, fresh)
    fresh.Probe(peer)
    earlier = hpcdl.irecv(np.zeros(1), peer, fresh, tag=5)
    lose_peer()
    assert hpcdl.recv(np.zeros(1), peer, fresh) == 1
    for call in hpcdl.send, hpcdl.isend, hpcdl.recv, hpcdl.sendrecv:
        with pytest.raises(hpcdl.RankEndedError, match=f"rank {peer} .* is gone"):
            call(np.zeros(1), peer, comm=fresh)
    for wait in earlier.wait, lambda: hpcdl.recv(np.zeros(1), comm=fresh):
        with pytest.raises(hpcdl.RankEndedError, match=f"rank {peer} .* is gone"):
            wait()
    hpcdl.send(np.ones(1), MPI.PROC_NULL, fresh)
    assert hpcdl.sendrecv(np.ones(1), fresh.rank, fresh.rank, fresh) == 1
