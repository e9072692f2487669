"""What a process group says about itself, and what happens to its operations when it fails or ends."""

from contextlib import suppress
from datetime import timedelta

import pytest
from conditions import until
from limits import HANG_S
from mpi4py import MPI
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from torch import ones  # noqa: E402
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh  # noqa: E402
from torch.distributed.tensor import DTensor, Partial  # noqa: E402

from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.errors import RankEndedError  # noqa: E402
from hpcdl.launch.private import set_backend_name  # noqa: E402
from hpcdl.torch import monitored_barrier  # noqa: E402
from hpcdl.torch.backend.group import ProcessGroupHpcdl  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore::FutureWarning")]


def assert_unusable(group, why):
    for call in (
        lambda: group.allreduce(ones(1)),
        lambda: group.send(ones(1), 1),
        lambda: group.recv(ones(1), 1),
        lambda: monitored_barrier(group),
    ):
        with pytest.raises(dist.DistBackendError, match=why):
            call()


def test_a_group_answers_what_torch_and_libraries_ask_of_a_backend(world):
    group = dist.new_group(timeout=timedelta(seconds=HANG_S + 0.5), group_desc="pair")
    assert isinstance(group, ProcessGroupHpcdl)
    assert group.group_name == group.getGroupName() == dist.distributed_c10d._get_process_group_name(group)
    assert group.group_name not in ("", world.group_name) and group.group_desc == group.getGroupDesc() == "pair"
    assert group._get_backend_name() == group.getBackendName() == "hpcdl"
    assert group.get_backend(torch.device("cpu")) is group and not group._has_hooks()
    assert [each.type for each in group._device_types] == ["cpu", "cuda"]
    features = "coalescing", "time_estimate", "reconfigure", "window"
    assert not any(getattr(group, f"supports_{each}") for each in features)
    assert isinstance(group.get_group_store(), dist.Store)
    assert group.options._timeout.total_seconds() == pytest.approx(HANG_S + 0.5, abs=0.01)  # torch rounds it
    group.options._timeout = longer = timedelta(days=2, milliseconds=250)
    assert (group.options._timeout, world.options._timeout) == (longer, timedelta(seconds=HANG_S))


def test_an_algorithm_serves_every_collective_that_it_supports_and_leaves_the_others_to_auto(world):
    calls = [
        lambda: world.allreduce(ones(4)),
        lambda: world.reduce(ones(4), 1),
        lambda: world.broadcast(ones(4), 1),
        lambda: world.all_gather_single(ones(4), ones(2)),
        lambda: world.reduce_scatter_single(ones(2), ones(4)),
    ]
    for algorithm, others in {"ring": "ring", "doubling": "auto", "native": "auto", "radix": "auto"}.items():
        world.set_algorithm(algorithm)
        for call, expected in zip(calls, [algorithm, *[others] * 4], strict=True):
            call().wait()
            assert f" by {expected}" in record.snapshot()[-1][record.ABOUT].call


def test_a_timeout_fails_the_queued_collectives_and_all_later_calls(world, comm):
    if comm.rank == 0:
        pending = world.recv(ones(1), 1)
        works = [world.barrier(timeout=timedelta(milliseconds=20))]
        with suppress(dist.DistBackendError):  # on a busy machine the barrier has failed already
            works += [world.allreduce(ones(1)), world.barrier()]
        for work in works:
            with pytest.raises(dist.DistBackendError, match=r"timed out after 0\.02 s"):
                work.wait()
        assert_unusable(world, "cannot be used any more.*timed out")
        world.abort()
        assert_unusable(world, "cannot be used any more.*timed out")  # the first reason stays
        assert pending.is_completed() and not pending.is_success()
    comm.Barrier()


def test_abort_fails_all_operations_of_that_group_and_cancels_its_receives(world, comm):
    group, cancelled, kept = dist.new_group(), torch.zeros(1), torch.zeros(1)
    with rank_0_first(comm):
        if comm.rank == 0:
            works = [group.allreduce(ones(1)), group.barrier(), group.recv(ones(1), 1, 1), group.recv(ones(1), 1, 2)]
            assert not any(work.is_completed() for work in works)
            works.append(group.recv(cancelled, 1))
            other = world.recv(kept, 1)
            group.abort()
            assert all(work.is_completed() for work in works)
            for work in works:
                with pytest.raises(dist.DistBackendError, match="was aborted"):
                    work.wait()
            assert_unusable(group, "was aborted")
    if comm.rank:
        group.send(ones(1), 0).wait()
        other = world.send(ones(1), 0)
    assert other.wait()
    comm.Barrier()
    assert comm.rank or (cancelled.item(), kept.item()) == (0, 1)


def test_destroying_a_group_completes_its_collectives_and_leaves_other_groups_alone(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)
    group, tensors, note = dist.new_group(), [ones(1), ones(2)], torch.zeros(1)
    with rank_0_first(comm):
        works = [group.allreduce(each) for each in tensors]
    message = None if comm.rank else world.recv(note, 1)
    dist.destroy_process_group(group)
    assert torch.cat(tensors).tolist() == [2] * 3 and all(work.is_success() for work in works)
    group.shutdown()  # a second time
    assert_unusable(group, "was destroyed")
    comm.Barrier()
    assert (message or world.send(ones(1), 0)).wait() and note == 1 - comm.rank


def test_a_communicator_with_an_unreceived_message_is_not_freed(world, comm):
    """The next communicator could get its context, and with it the message."""
    group = dist.new_group()
    group.send(ones(1), 1 - comm.rank).wait()
    until(group.comm.Iprobe)
    comm.Barrier()
    dist.destroy_process_group(group)
    assert group.comm != MPI.COMM_NULL and group.channel.wire == MPI.COMM_NULL


def test_after_a_peer_has_ended_only_the_calls_that_need_it_fail(world, comm, monkeypatch):
    if comm.rank == 0:
        monkeypatch.setattr(type(world), "absent", lambda _, rank=None: "" if rank == 0 else "rank 1 has ended")
        with pytest.raises(RankEndedError, match="rank 1 has ended, so send of float32 1 to rank 1, tag 3 cannot"):
            world.send(ones(1), 1, 3).wait()
        works = [world.recv(note := torch.zeros(1), 0), world.send(ones(1), 0)]
        assert all(work.wait() for work in works) and note == 1
        with pytest.raises(RankEndedError, match="rank 1 has ended, so all_reduce cannot complete"):
            world.allreduce(ones(1)).wait()
        assert_unusable(world, "cannot be used any more")
    comm.Barrier()


@pytest.mark.exhaustive
@pytest.mark.parametrize("end", ["shutdown", "abort"])
def test_a_receive_fails_when_its_peer_has_left_the_group(world, comm, monkeypatch, end):
    """The ranks compare their counts of messages, to tell whether one is still in transit."""
    monkeypatch.setattr("hpcdl.diagnostics.messages.IN_TRANSIT_S", 10 * HANG_S)
    group, other = dist.new_group(), 1 - comm.rank
    for work in group.send(ones(1), other), group.recv(ones(1), other):
        work.wait()
    if comm.rank:
        getattr(group, end)()
    else:
        for work in group.recv(ones(1), 1), group.recv_anysource(ones(1), 1), group.send(ones(1 << 19), 1):
            with pytest.raises(RankEndedError, match=r"rank 1 .*destroyed"):
                work.wait()
    until(comm.Ibarrier().Test)


@pytest.mark.skipif(torch.__version__ < "2.16", reason="this torch splits only groups that are bound to a GPU")
@pytest.mark.parametrize("name", ["hpcdl", "gloo"])
def test_a_split_group_has_the_ranks_in_the_given_order(world, comm, name):
    set_backend_name(world, dist.Backend(name))  # as where it replaces gloo
    ranks = [comm.size - 1, 0] if comm.size > 1 else [0]
    for given in ranks, ranks[:1]:
        group = dist.split_group(split_ranks=[given])
        if comm.rank not in given:
            assert group in (None, dist.GroupMember.NON_GROUP_MEMBER)
            continue
        gathered = torch.empty(len(given))
        dist.all_gather(list(gathered.split(1)), torch.tensor([float(comm.rank)]), group=group)
        assert (gathered.tolist(), dist.get_rank(group)) == (given, given.index(comm.rank))
        dist.destroy_process_group(group)


@pytest.mark.skipif(torch.__version__ < "2.16", reason="this torch splits only groups that are bound to a GPU")
@pytest.mark.parametrize("name", ["hpcdl", "gloo"])
def test_a_mesh_works_over_a_split_group_and_beside_it(world, comm, name):
    set_backend_name(world, dist.Backend(name))
    group = dist.split_group(split_ranks=[[*range(comm.size)]])
    beside = init_device_mesh("cpu", (1, comm.size), mesh_dim_names=("alone", "all"))
    for mesh in DeviceMesh.from_group(group, "cpu"), beside["all"]:
        assert DTensor.from_local(ones(1), mesh, [Partial()]).full_tensor().item() == comm.size


@pytest.mark.parametrize("register", ["register_pre_hook", "register_post_hook"])
def test_a_hook_that_would_never_be_called_is_refused(world, register):
    with pytest.raises(NotImplementedError, match="does not call hooks"):
        getattr(world, register)(1, print)
