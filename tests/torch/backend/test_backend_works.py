"""The methods of the Work of a collective, a message and a coalesced batch: while pending, done and failed."""

import threading
from datetime import timedelta
from unittest.mock import Mock

import pytest
from conditions import stop_clock, until
from limits import HANG_S
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl import MismatchError  # noqa: E402
from hpcdl.comm.progress import engine  # noqa: E402
from hpcdl.diagnostics import record  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore::FutureWarning")]

CPU, SHORTLY = torch.device("cpu"), timedelta(milliseconds=1)


def batch_of(group, *calls):
    group._start_coalescing(CPU)
    for call in calls:
        call()
    return group._end_coalescing(CPU)


def start(kind, group):
    """Start an operation after which rank 0's tensor holds 3. Return its work and the tensor, which is strided."""
    x = torch.full((4,), 3.0 * group.rank())[::2]
    if kind == "collective":
        return group.allreduce(x), x
    return (group.send(x, 0) if group.rank() else group.recv(x, 1)), x


def no_progress_thread(monkeypatch):
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)


def test_a_pending_work_is_neither_complete_nor_successful_and_polling_completes_it(world, comm, monkeypatch):
    no_progress_thread(monkeypatch)
    for kind in ("collective", "message"):
        for poll in ("is_completed", "is_success"):
            with rank_0_first(comm):
                work, x = start(kind, world)
                early = work.is_completed(), work.is_success(), work.exception()
            until(getattr(work, poll))
            assert x.tolist() == [3, 3] and work.is_success() and work.exception() is None
            assert comm.rank or early == (False, False, None)


def test_every_way_of_waiting_completes_the_work(world, comm, monkeypatch):
    no_progress_thread(monkeypatch)
    ways = [("synchronize",), ("block_current_stream",), ("result",), ("wait", timedelta(0))]
    for kind in ("collective", "message"):
        for way, *arguments in ways:
            with rank_0_first(comm):
                work, x = start(kind, world)
            getattr(work, way)(*arguments)
            assert x.tolist() == [3, 3], (kind, way)
            assert [*map(id, work.result())] == [id(x)] and work.wait() is True
    assert not [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]


def test_an_operation_completes_in_the_background_and_has_one_future(world, comm):
    for kind in ("collective", "message"):
        with rank_0_first(comm):
            work, x = start(kind, world)
        until(x.all)
        assert work.get_future() is work.get_future() and work.get_future().wait()[0] is x
        with rank_0_first(comm):
            work, x = start(kind, world)
            future = work.get_future()
            is_early = future.done()
        assert future.wait()[0] is x and x.all() and (comm.rank or not is_early)


def test_every_way_of_waiting_raises_the_error_of_a_failed_work(world, comm):
    works = [world.allreduce(torch.ones(1 + comm.rank)), world.send(torch.ones(2, 2).to_sparse(), 0)]
    for work, kind in zip(works, (MismatchError, TypeError), strict=True):
        for way in work.wait, work.synchronize, work.block_current_stream, work.result:
            with pytest.raises(kind):
                way()
        with pytest.raises(RuntimeError, match=r"do not call the same|only dense"):
            work.get_future().wait()
        assert work.is_completed() and not work.is_success() and isinstance(work.exception(), kind)


def test_a_batch_waits_for_all_its_parts_and_gives_their_outputs_in_order(world, comm):
    for way in (lambda batch: batch.result()), (lambda batch: batch.get_future().wait()), (lambda batch: batch.wait()):
        tensors = [torch.full((4,), float(n * comm.rank))[::2] for n in (1, 2, 3)]
        first, second, third = tensors
        world._start_coalescing(CPU)
        world.allreduce(first).wait()
        with rank_0_first(comm):
            (world.send if comm.rank else world.recv)(second, 1 - comm.rank)
            world.allreduce(third)
            batch = world._end_coalescing(CPU)
            if comm.rank == 0:
                assert not (batch.is_completed() or batch.is_success() or batch.get_future().done())
                with pytest.raises(dist.DistBackendError, match="still running"):
                    batch.wait(SHORTLY)
        result = way(batch)
        assert [each[0].item() for each in tensors] == [1, 2, 3] and batch.is_completed() and batch.is_success()
        assert result is True or [*map(id, result)] == [*map(id, tensors)]


def test_a_batch_fails_if_one_of_its_parts_does(world, comm):
    calls = [lambda n=n: world.allreduce(torch.ones(n)) for n in (1, 1 + comm.rank, 1)]
    batch = batch_of(world, *calls)
    for way in batch.wait, batch.result, batch.get_future().wait:
        with pytest.raises(RuntimeError, match="do not call the same"):
            way()
    assert batch.is_completed() and not batch.is_success()


def test_a_batch_holds_only_the_calls_between_its_start_and_its_end(world):
    assert len(batch_of(world, lambda: dist.broadcast(torch.ones(1), 0)).result()) == 1
    world.allreduce(torch.ones(1)).wait()
    for empty in world._end_coalescing(CPU), batch_of(world):
        assert empty.is_completed() and empty.is_success() and empty.wait() and empty.result() == []
        assert empty.get_future().done() and empty.get_future().value() == []


def test_a_callback_does_not_run_inside_a_call_on_another_group(world, comm):
    other, threads = dist.new_group(), []

    def callback(_):
        threads.append(threading.current_thread())
        comm.send(None, 1)

    with rank_0_first(comm):
        future = world.allreduce(torch.ones(1)).get_future()
        future = future if comm.rank else future.then(callback)
    if comm.rank:
        comm.recv(source=0)
    dist.barrier(other)
    future.wait()
    assert threading.current_thread() not in threads


def test_a_hook_may_block_on_a_future_during_backward(world, comm):
    def summed(gradient):
        with rank_0_first(comm):
            future = world.allreduce(gradient.clone()).get_future()
        return future.wait()[0]

    x = torch.ones(2, requires_grad=True)
    x.register_hook(summed)
    (x * (comm.rank + 1)).sum().backward()
    assert x.grad.tolist() == [3, 3]


def test_waiting_for_a_tracked_work_does_not_wait_for_a_later_one_on_the_same_storage(world, comm):
    native, whole = torch._C._distributed_c10d, torch.ones(2)
    before = native._get_work_registry_size()
    native._set_allow_inflight_collective_as_graph_input(True)
    try:
        with rank_0_first(comm):
            message = (world.send if comm.rank else world.recv)(whole[:1], 1 - comm.rank)
        with rank_0_first(comm):
            later = world.allreduce(whole[1:])
            message.wait()
        later.wait()
        world.allreduce(torch.eye(2).to_sparse()).wait()  # which has no storage
        assert whole.tolist() == [1, 2] and native._get_work_registry_size() == before
    finally:
        native._set_allow_inflight_collective_as_graph_input(False)


def test_the_future_of_a_message_fails_at_the_timeout_of_the_group(world, comm):
    if comm.rank == 0:
        world.set_timeout(SHORTLY)
        with pytest.raises(RuntimeError, match=r"timed out after 0\.001 s.*recv of float32 2x3 from any rank, tag 4"):
            world.recv_anysource(torch.ones(2, 3), 4).get_future().wait()
    comm.Barrier()


def test_a_wait_that_gives_up_leaves_the_future_of_a_message_timed_and_watched(world, comm, monkeypatch):
    if comm.rank == 0:
        work = world.recv(torch.ones(1), 1)
        future = work.get_future()
        with pytest.raises(dist.DistBackendError, match="still running: recv"):
            work.wait(SHORTLY)
        (entry,) = [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]
        assert entry[record.WAITS] and entry[record.WAIT_STARTED]
        stop_clock(monkeypatch, "hpcdl.torch.backend.progress")(2 * HANG_S)
        until(future.done)
        assert "timed out" in str(work.exception())
    comm.Barrier()


@pytest.mark.parametrize(("nodes", "at_once"), [("1+1", [False, True]), ("2", [False, False])])
def test_the_progress_thread_takes_over_at_once_only_a_long_collective_between_nodes(
    begin, comm, monkeypatch, nodes, at_once
):
    no_progress_thread(monkeypatch)  # it alerts itself if a call comes just as it has emptied the lane
    monkeypatch.setattr("hpcdl.settings.NODES", nodes)
    world, seen = begin(), []
    for length in (1000, 20_000):
        world.allreduce(x := torch.ones(length)).wait()
        with rank_0_first(comm), monkeypatch.context() as patch:
            patch.setattr(engine, "alert", alert := Mock(wraps=engine.alert))
            work = world.allreduce(x)
            seen.append(alert.called)
        work.wait()
    assert comm.rank or seen == at_once
