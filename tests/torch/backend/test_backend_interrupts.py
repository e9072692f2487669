"""A blocking call in which a signal handler raises gives its tensors back only when it has ended, as with gloo."""

import threading
from contextlib import contextmanager

import pytest
from conditions import until

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl.comm.backoff import Backoff  # noqa: E402
from hpcdl.comm.channel import Channel  # noqa: E402
from hpcdl.torch.backend.messages import Signalled  # noqa: E402

pytestmark = pytest.mark.ranks(2)

LENGTH = 1 << 18


CALLS = {
    "all_reduce": (dist.all_reduce, 3),
    "broadcast": (lambda x: dist.broadcast(x, 0), 1),
    "reduce": (lambda x: dist.reduce(x, 1), 3),
    "all_gather": (lambda x: dist.all_gather([x, torch.empty_like(x)], x.clone() if dist.get_rank() else x), 1),
    "send": (lambda x: dist.recv(x, 0) if dist.get_rank() else dist.send(x, 1), 1),
    "recv": (lambda x: dist.send(x, 0) if dist.get_rank() else dist.recv(x, 1), 2),
}
"""Each call, and what rank 1 has after it if the ranks begin with 1 and 2."""


@pytest.fixture(params=["2", "1+1"])
def group(request, begin, monkeypatch):
    monkeypatch.setattr("hpcdl.settings.NODES", request.param)
    return begin()


@contextmanager
def at_each_turn(place, *actions):
    """Let each turn of the main thread's wait call the next action: in a pause, or in a test of the request."""
    remaining = list(actions)

    def acting(method):
        def wrapper(*arguments, **keywords):
            if remaining and threading.current_thread() is threading.main_thread():
                remaining.pop(0)()
            return method(*arguments, **keywords)

        return wrapper

    methods = {"pause": [(Backoff, "pause")], "test": [(Channel, "progress_mpi"), (Signalled, "Test")]}[place]
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in methods:
            patch.setattr(owner, name, acting(getattr(owner, name)))
        yield


@contextmanager
def after_long_waits(*actions):
    """Call the next action in each pause of the main thread's wait, once that wait has begun to sleep."""
    remaining = list(actions)
    pause = Backoff.pause

    def acting(backoff, *arguments, **keywords):
        if remaining and backoff.is_long and threading.current_thread() is threading.main_thread():
            remaining.pop(0)()
        pause(backoff, *arguments, **keywords)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Backoff, "pause", acting)
        yield


class Heads(torch.nn.Module):
    """Two layers with a loss and a bucket each."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(600, 600, bias=False) for _ in range(2))

    def forward(self, x):
        return [layer(x).sum() for layer in self.layers]


def raising(kind):
    def handler():
        raise kind

    return handler


def arrive(comm):
    until(comm.Ibarrier().Test)


def go_on():
    """The first test of a message is a part of posting it."""


@pytest.mark.parametrize("name", CALLS)
def test_a_late_peer_gets_nothing_that_is_written_after_the_interrupt(group, comm, name):
    call, expected = CALLS[name]
    for place, kind in ("pause", KeyboardInterrupt), ("test", TimeoutError), ("test", SystemExit), ("pause", OSError):
        x = torch.full((LENGTH,), comm.rank + 1.0)
        call(x.clone())
        if comm.rank:
            arrive(comm)
            call(x)
            dist.barrier()
            assert (x == expected).all()
            continue
        arrivals = []
        actions = go_on, raising(kind), lambda arrivals=arrivals: arrivals.append(comm.Ibarrier())
        with at_each_turn(place, *actions), pytest.raises(kind):
            call(x)
        x.zero_()
        until((arrivals[0] if arrivals else comm.Ibarrier()).Test)
        dist.barrier()
        assert not x.any()


@pytest.mark.parametrize("name", ["all_reduce", "broadcast", "recv"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["all_reduce", "2-recv", "1+1-broadcast"])
def test_a_second_interrupt_gets_out_and_the_peer_raises(group, comm, name):
    call, _ = CALLS[name]
    x = torch.ones(LENGTH)
    call(x.clone())
    arrive(comm)  # the report of an interrupt would fail a rank that is still in that call
    if comm.rank:
        arrive(comm)
        with pytest.raises(RuntimeError, match=r"rank 0 .*(was interrupted|has destroyed the process group)"):
            call(x)
    else:
        with at_each_turn("pause", raising(TimeoutError), raising(KeyboardInterrupt)), pytest.raises(KeyboardInterrupt):
            call(x)
        x.zero_()
        arrive(comm)
        with pytest.raises(dist.DistBackendError, match=r"cannot be used any more.*KeyboardInterrupt"):
            dist.barrier()
    arrive(comm)


def test_an_interrupt_ends_the_wait_for_an_asynchronous_call_at_once(world, comm):
    x = torch.ones(LENGTH)
    if comm.rank:
        arrive(comm)
    work = dist.all_reduce(x, async_op=True)
    if not comm.rank:
        with at_each_turn("pause", raising(KeyboardInterrupt)), pytest.raises(KeyboardInterrupt):
            work.wait()
        arrive(comm)
    work.wait()
    assert (x == 2).all()


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
def test_torchs_wrapper_ends_its_pass_before_an_interrupt_comes_out_and_trains_on(world, comm, kind):
    model = torch.nn.parallel.DistributedDataParallel(Heads(), bucket_cap_mb=1)
    for step in range(4):
        model.zero_grad()
        loss = sum(model(torch.full((600,), comm.rank + 1.0)))
        if step != 2:
            loss.backward()
        elif comm.rank:
            arrive(comm)
            loss.backward()
        else:
            arrivals = []
            actions = raising(kind), lambda arrivals=arrivals: arrivals.append(comm.Ibarrier())
            with after_long_waits(*actions), pytest.raises(kind):
                loss.backward()
            until(arrivals[0].Test)
        assert all(each.grad.eq(1.5).all() for each in model.parameters())


def test_torchs_wrapper_does_not_wait_in_a_pass_that_leaves_it_gradients_to_compute(world, comm):
    model = torch.nn.parallel.DistributedDataParallel(Heads(), bucket_cap_mb=1)
    for step in range(6):
        model.zero_grad()
        first, second = model(torch.full((600,), comm.rank + 1.0))
        if step < 3:
            (first + second).backward()
        elif comm.rank:
            arrive(comm)
            (first + second).backward()
        else:
            second.backward()
            arrive(comm)
            first.backward()
        assert all(each.grad.eq(1.5).all() for each in model.parameters())
