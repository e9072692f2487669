"""The callbacks of futures: where their collectives run, what they may wait for, and who waits for them."""

import signal
import threading
from functools import partial

import pytest
from conditions import until
from limits import HANG_S
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl.comm.backoff import Backoff  # noqa: E402
from hpcdl.comm.progress import engine  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def powers(count):
    return [torch.full((4,), 10.0**n) for n in range(count)]


def are_sums(tensors):
    return [x[0].item() for x in tensors] == [2 * 10.0**n for n in range(len(tensors))]


def future(x, group=None):
    return dist.all_reduce(x, group=group, async_op=True).get_future()


ATTACH = {
    "then": lambda first, callback: first.then(callback),
    "add_done_callback": lambda first, callback: first.add_done_callback(callback),
    "then of then": lambda first, callback: first.then(lambda _: None).then(callback),
}


@pytest.mark.parametrize("way", ATTACH)
def test_a_callbacks_collectives_run_where_it_was_attached(world, comm, way):
    """On rank 0 the future is pending then, and on rank 1 complete."""
    for is_async in (False, True):
        a, b, c, d = tensors = powers(4)
        with rank_0_first(comm):
            first, second = future(a), future(b)
            comm.rank and first.wait()
            ATTACH[way](first, lambda _, c=c, is_async=is_async: dist.all_reduce(c, async_op=is_async))
            last = dist.all_reduce(d, async_op=True)
        assert last.wait() and second.done() and are_sums(tensors)


@pytest.mark.parametrize("has_two_groups", [False, True])
def test_callbacks_may_be_attached_in_another_order_than_that_of_their_futures(world, comm, has_two_groups):
    group, (a, b, c, d) = dist.new_group() if has_two_groups else None, (tensors := powers(4))
    with rank_0_first(comm):
        first, second = future(a), future(b)
        comm.rank and second.wait()
        futures = [second.then(lambda _: future(c, group).wait()), first.then(lambda _: future(d, group).wait())]
    torch.futures.wait_all(futures)
    assert are_sums(tensors)


def test_a_callback_of_torchs_collect_all_runs_right_after_its_operation(world, comm):
    a, b, c = tensors = powers(3)
    with rank_0_first(comm):
        first = future(a)
        comm.rank and first.wait()
        torch.futures.collect_all([first]).then(lambda _: dist.all_reduce(b))
        last = dist.all_reduce(c, async_op=True)
    assert last.wait() and are_sums(tensors)


@pytest.mark.thorough
def test_a_callback_of_collect_all_may_be_attached_after_a_later_call(world, comm):
    a, b, c, d, e = tensors = powers(5)
    with rank_0_first(comm):
        first, second, _ = future(a), future(b), future(c)
        comm.rank and second.wait()
        chained = torch.futures.collect_all([second, first]).then(lambda both: (dist.all_reduce(d), both.value())[1])
        last = dist.all_reduce(e, async_op=True)
    assert last.wait() and len(chained.wait()) == 2 and are_sums(tensors)


@pytest.mark.thorough
def test_a_work_does_not_wait_for_a_later_one_that_is_collected_with_it(world, comm):
    a, b = tensors = powers(2)
    if comm.rank == 0:
        first, second = dist.all_reduce(a, async_op=True), future(b)
        chained = torch.futures.collect_all([second, first.get_future()]).then(lambda _: None)
    comm.Barrier()
    dist.all_reduce(a) if comm.rank else first.wait()
    comm.Barrier()
    dist.all_reduce(b) if comm.rank else chained.wait()
    assert are_sums(tensors)


def test_a_callback_does_not_wait_for_the_calls_before_its_place(world, comm):
    a, b = tensors = powers(2)
    if comm.rank == 0:
        first, second = future(a), future(b)
        chained = first.then(lambda done: done.value()[0] + 1)
    comm.Barrier()
    dist.all_reduce(a) if comm.rank else chained.wait()
    comm.Barrier()
    dist.all_reduce(b) if comm.rank else second.wait()
    assert are_sums(tensors)


def test_a_callback_may_wait_for_any_future_of_another_group(world, comm):
    other, (a, b, c) = dist.new_group(), (tensors := powers(3))
    began = threading.Event()

    def callback(_):
        began.set()
        earlier.wait()
        future(c, other).wait()

    if comm.rank == 0:
        earlier = future(b, other)
        chained = future(a).then(callback)
    comm.Barrier()
    dist.all_reduce(a) if comm.rank else began.wait(HANG_S)
    comm.Barrier()
    (dist.all_reduce(b, group=other), dist.all_reduce(c, group=other)) if comm.rank else chained.wait()
    assert are_sums(tensors)


@pytest.mark.parametrize("attached", [0, 2])
@pytest.mark.parametrize("kind", ["own group", "other group", "behind a callback"])
def test_a_callback_gets_a_future_and_attaches_to_it_without_waiting(world, comm, kind, attached):
    group = None if kind == "own group" else dist.new_group()
    (a, b, c), note = (tensors := powers(3)), torch.tensor([comm.rank + 7])

    def callback(_):
        earlier = future(b, group) if first is None else first
        pending = future(c, group)
        for _ in range(attached):
            pending = pending.then(lambda done: done.value())
        dist.send(note, 1)
        torch.futures.wait_all([earlier, pending])

    if comm.rank == 0:
        first = future(b, group).then(lambda _: None) if kind == "behind a callback" else None
        chained = future(a).then(callback)
    comm.Barrier()
    if comm.rank:
        dist.all_reduce(a), dist.recv(note, 0), dist.all_reduce(b, group=group), dist.all_reduce(c, group=group)
    else:
        chained.wait()
    assert are_sums(tensors) and note == 7


@pytest.mark.parametrize("waits", [True, False])
def test_a_callback_in_a_callback_may_return_to_the_first_group(world, comm, waits):
    """Rank 1 runs the outer callback at once. If that does not wait, its other future is still pending at `last`."""
    other, (a, b, c, d), inner = dist.new_group(), (tensors := powers(4)), []

    def callback(_):
        if comm.rank == 0 and not waits:
            comm.recv(source=1)
        inner.append(future(b, other).then(lambda _: dist.all_reduce(c)))
        return waits and inner[0].wait()

    with rank_0_first(comm):
        first = future(a)
        comm.rank and first.wait()
        chained, last = first.then(callback), future(d)
        if comm.rank and not waits:
            comm.send(None, 0)
    torch.futures.wait_all([chained, last]), inner[0].wait()
    assert are_sums(tensors)


def test_the_callbacks_of_two_groups_may_each_attach_to_a_future_of_the_other(world, comm):
    other, (a, b, c, d), inner = dist.new_group(), (tensors := powers(4)), []

    def attach(x, group, _):
        inner.append(future(x, group).then(lambda _: None))

    if comm.rank == 0:
        outer = [future(a).then(partial(attach, c, other)), future(b, other).then(partial(attach, d, None))]
    comm.Barrier()
    if comm.rank:
        dist.all_reduce(a), dist.all_reduce(b, group=other), torch.futures.wait_all([future(c, other), future(d)])
    else:
        torch.futures.wait_all(outer), torch.futures.wait_all(inner)
    assert are_sums(tensors)


WAITS = {
    "work": lambda work: work.wait(),
    "future": lambda work: work.get_future().wait(),
    "then": lambda work: work.get_future().then(lambda _: None).wait(),
    "wait_all": lambda work: torch.futures.wait_all([work.get_future()]),
}


@pytest.mark.parametrize("way", WAITS)
def test_a_callback_may_wait_for_a_later_call_of_its_group(world, comm, way):
    a, b = tensors = powers(2)
    with rank_0_first(comm):
        first = future(a)
        chained = first if comm.rank else first.then(lambda _: WAITS[way](later)).then(lambda done: done.value())
        later = dist.all_reduce(b, async_op=True)
    chained.wait(), later.wait()
    assert are_sums(tensors)


def test_two_callbacks_may_each_wait_for_another_later_call(world, comm):
    a, b, c = tensors = powers(3)
    with rank_0_first(comm):
        first = future(a)
        chained = [first if comm.rank else first.then(lambda _, n=n: later[n].wait()) for n in (0, 1)]
        later = [dist.all_reduce(x, async_op=True) for x in (b, c)]
    torch.futures.wait_all(chained), later[1].wait()
    assert are_sums(tensors)


@pytest.mark.parametrize("is_async", [False, True])
def test_the_callbacks_of_promises_that_callbacks_keep_may_be_attached_after_a_later_call(world, comm, is_async):
    """On rank 0 the promises are pending then, and on rank 1 complete."""
    a, b, c, d, e = tensors = powers(5)
    promises = [torch.futures.Future(), torch.futures.Future()]
    with rank_0_first(comm):
        first = future(a)
        kept = [first.then(promise.set_result) for promise in promises]
        future(b)
        comm.rank and torch.futures.wait_all(kept)
        for promise, x in zip(promises, (c, d), strict=True):
            promise.then(lambda _, x=x: dist.all_reduce(x, async_op=is_async))
        last = dist.all_reduce(e, async_op=True)
    assert last.wait() and are_sums(tensors)


@pytest.mark.parametrize("waits", ["wait", "destroy"])
def test_a_running_callback_is_waited_for(world, comm, monkeypatch, waits):
    group, (a, b) = dist.new_group(), (tensors := powers(2))
    began, is_awaited, pause = threading.Event(), threading.Event(), Backoff.pause

    def callback(_):
        began.set()
        assert is_awaited.wait(HANG_S)
        group.allreduce(b).wait()

    def noted_pause(*arguments, **keywords):
        if threading.current_thread() is threading.main_thread():
            is_awaited.set()
        pause(*arguments, **keywords)

    if comm.rank == 0:
        work = group.allreduce(a)
        work.get_future().then(callback)
    comm.Barrier()
    if comm.rank:
        group.allreduce(a).wait(), group.allreduce(b).wait()
    else:
        until(began.is_set)
        monkeypatch.setattr(Backoff, "pause", noted_pause)
        work.wait() if waits == "wait" else dist.destroy_process_group(group)
        is_awaited.set()
    assert are_sums(tensors)


@pytest.mark.thorough
def test_a_call_that_starts_just_before_a_callback_gets_a_progress_thread(world, comm, monkeypatch):
    a, note, receives, run_detached = torch.ones(4), torch.tensor([comm.rank + 7]), [], engine._run_detached

    def start_a_call_first(action, needs_successor):
        if isinstance(action, partial):  # the program's callback, not the completion of its future
            receives.append(dist.irecv(note, 1))
        run_detached(action, needs_successor)

    def callback(_):
        comm.send(None, 1)
        until(lambda: receives[0]._task.done)  # which drives nothing

    if comm.rank == 0:
        monkeypatch.setattr(engine, "_run_detached", start_a_call_first)
        chained = future(a).then(callback)
    comm.Barrier()
    (dist.all_reduce(a), comm.recv(source=0), dist.send(note, 0)) if comm.rank else chained.wait()
    assert note == 8


def test_a_signal_handler_may_make_a_call_while_the_rank_waits(world, comm, monkeypatch):
    a, b = tensors = powers(2)
    has_passed = type(world.lane).has_passed

    def handler(*_):
        comm.Barrier()
        dist.all_reduce(b)

    def signalled(lane, awaited):
        monkeypatch.undo()
        passed = has_passed(lane, awaited)
        signal.raise_signal(signal.SIGUSR2)
        return passed

    previous = signal.signal(signal.SIGUSR2, handler)
    try:
        comm.Barrier() if comm.rank else monkeypatch.setattr(type(world.lane), "has_passed", signalled)
        dist.all_reduce(a)
        comm.rank and dist.all_reduce(b)
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert are_sums(tensors)
