"""The scenarios of explore.py: each function of `run` is a short program for 2 ranks with a known result."""

import copy
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import cache, partial
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from conditions import until
from limits import HANG_S
from mpi4py import MPI

import hpcdl
import hpcdl.torch
from hpcdl.comm import backoff
from hpcdl.comm.channel import channel
from hpcdl.comm.progress import in_flight
from hpcdl.comm.start_and_wait import Queued
from hpcdl.diagnostics import deadlock
from hpcdl.diagnostics.watch import watch
from hpcdl.runtime.chain import Chain
from hpcdl.torch.calls import CallQueue, call

world, side = MPI.COMM_WORLD.Dup(), MPI.COMM_WORLD.Dup()
RANK, PEER = world.rank, 1 - world.rank
FAILURES = RuntimeError, ValueError, hpcdl.HpcdlError
backoff.is_oversubscribed = lambda: True  # a rank that waits for a held one naps
torch.set_num_threads(1)


def barrier():
    until(world.Ibarrier().Test)


def from_rank_0(value):
    barrier()
    return world.bcast(value)


def check_at_rest():
    """Nothing may stay in flight, or the progress thread would poll for ever."""
    until(lambda: not in_flight)
    barrier()


@cache
def second_group():
    dist.init_process_group("hpcdl", timeout=timedelta(seconds=2 * HANG_S))
    return dist.new_group()


def new_group():
    second_group()
    return dist.new_group()


@cache
def communicators():
    return world.Dup(), world.Dup()


def array(n, value):
    return np.full(n, value * (RANK + 1.0))


def tensor(n, value):
    return torch.from_numpy(array(n, value))


def powers(count, n=4):
    return [tensor(n, 10**i) for i in range(count)]


def check(x, value):
    assert (x == value).all(), f"wrong on rank {RANK}: {float(x.min())} to {float(x.max())}, not {value}"


def check_sums(xs):
    for i, x in enumerate(xs):
        check(x, 3 * 10**i)


def finish(work, how):
    {"wait": work.wait, "poll": partial(until, work.is_completed), "future": lambda: work.get_future().wait()}[how]()


def future(x, group=None):
    return dist.all_reduce(x, group=group, async_op=True).get_future()


def in_two_threads(first, second):
    thread = threading.Thread(target=second, name="second")
    thread.start()
    first()
    thread.join()


# ---- the backend of torch.distributed


def messages(run):
    second_group()
    n, how = run.both.choice([4, 20_000, 50_000]), run.both.choice(["wait", "wait", "poll", "future"])
    sources, mine, theirs = run.both.choices([PEER, PEER, None], k=2), powers(2, n), [tensor(n, 0), tensor(n, 0)]
    is_last = run.both.random() < 0.6  # whether rank 1 begins only when rank 0 is about to wait
    barrier()
    with run.explored():
        until(side.Ibarrier().Test) if RANK and is_last else run.be_late()
        receives = [dist.irecv(x, source) for x, source in zip(theirs, sources, strict=True)]
        sends = [dist.isend(x, PEER) for x in mine]
        run.compute()
        arrival = side.Ibarrier() if is_last and not RANK else MPI.Request()
        for i in (0, 1) if run.hit.is_set() else (1, 0):  # a thread is most often held in the oldest
            finish(receives[i], how)
            check(theirs[i], (PEER + 1) * 10**i)
            finish(sends[i], how)
            mine[i].zero_()
        until(arrival.Test)


def collectives(run):
    groups = None, None, second_group()
    xs, how = powers(4, run.both.choice([4, 50_000])), run.both.choice(["wait", "poll", "future"])
    with run.explored():
        run.be_late()
        works = [dist.all_reduce(x, group=group, async_op=True) for x, group in zip(xs, groups, strict=False)]
        run.compute()
        dist.all_reduce(xs[3])
        for i in (0, 1, 2) if RANK else (2, 1, 0):
            finish(works[i], how)
            check(xs[i], 3 * 10**i)
        check(xs[3], 3000)


def callbacks(run):
    """Callbacks with collectives are attached before and after other calls, to two futures and to a callback's."""
    groups, xs = run.both.choices([None, None, second_group()], k=3), powers(6)
    with run.explored():
        run.be_late()
        futures = [future(xs[0]), future(xs[1])]
        for x, group in zip(xs[2:5], groups, strict=True):
            run.both.random() < 0.5 and run.compute()
            futures.append(run.both.choice(futures).then(lambda _, x=x, group=group: future(x, group).wait()))
        work = dist.all_reduce(xs[5], async_op=True)
        run.compute()
        work.wait()
        torch.futures.wait_all(futures)
        check_sums(xs)


def crosswise_callbacks(run):
    """The callback of each group waits for a collective of the other."""
    other, xs = second_group(), powers(4)
    with run.explored():
        run.be_late()
        first, second = future(xs[0]), future(xs[1], other)
        futures = [first.then(lambda _: future(xs[2], other).wait()), second.then(lambda _: dist.all_reduce(xs[3]))]
        run.compute()
        torch.futures.wait_all(futures)
        check_sums(xs)


def nested_callbacks(run):
    """A callback sums in either group, and attaches one that sums in the first. It may return without waiting."""
    group, waits, xs, inner = run.both.choice([None, second_group()]), run.both.random() < 0.5, powers(5), []

    def outer(_):
        inner.append(future(xs[1], group).then(lambda _: future(xs[2]).wait()).then(lambda _: future(xs[3])))
        waits and inner[0].wait()

    with run.explored():
        run.be_late()
        first = future(xs[0])
        run.both.random() < 0.5 and run.compute()
        chained, last = first.then(outer), future(xs[4])
        run.compute()
        chained.wait(), inner[0].wait(), last.wait()
        check_sums(xs)


def promises(run):
    """Callbacks complete promises, whose own callbacks are attached after a later call."""
    second_group()
    xs, promised = powers(5), [torch.futures.Future(), torch.futures.Future()]
    with run.explored():
        run.be_late()
        first = future(xs[0])
        kept = [*(first.then(each.set_result) for each in promised), future(xs[1])]
        for each, x in zip(promised, xs[2:], strict=False):
            run.both.random() < 0.5 and run.compute()
            kept.append(each.then(lambda _, x=x: dist.all_reduce(x)))
        dist.all_reduce(xs[4])
        torch.futures.wait_all(kept)
        check_sums(xs)


def backend_in_two_threads(run):
    def work(group, value):
        x, y, z = tensor(4, value), tensor(4, value), tensor(4, 0)
        time.sleep(0.005 * RANK)
        started = dist.all_reduce(x, group=group, async_op=True)
        run.compute()
        receive = dist.irecv(z, PEER, group)
        dist.send(y, PEER, group)
        dist.all_reduce(y, group=group)
        started.wait(), receive.wait()
        check(x, 3 * value), check(y, 3 * value), check(z, (PEER + 1) * value)

    other = second_group()
    with run.explored():
        in_two_threads(lambda: work(None, 1), lambda: work(other, 10))


def destroy(run):
    group, xs, note = new_group(), powers(3), tensor(4, 1)
    hpcdl.torch.backend.group.LINGER_S = HANG_S
    barrier()
    with run.explored():
        run.be_late()
        message = dist.isend(note, 0, group) if RANK else dist.irecv(note, 1, group)
        work = dist.all_reduce(xs[0], group=group, async_op=True)
        last = future(xs[1], group).then(lambda _: group.allreduce([xs[2]]).wait())
        run.compute()
        dist.destroy_process_group(group)
        check_sums(xs), check(note, 2)
        work.wait(), last.wait(), message.wait()


@cache
def model(kind):
    def two_sums(_, bucket):  # as PowerSGD does
        return future(bucket.buffer()).then(lambda done: future(done.value()[0], group).wait()[0].div_(4))

    group = {"hook": None, "two groups": second_group()}.get(kind)
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(3))).double()
    plain, inputs = copy.deepcopy(net), torch.randn(2, 16).double()
    plain(inputs).sum().div(2).backward()
    if kind == "own":
        wrapped = hpcdl.torch.DistributedDataParallel(net, bucket_cap_mb=0.002, overlap=True)
    else:
        wrapped = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.002)
        if kind != "plain":
            wrapped.register_comm_hook(None, two_sums)
    for _ in range(3):
        wrapped(inputs[RANK]).sum().backward()
    return wrapped, plain, inputs[RANK]


def _step(run, kind):
    (wrapped, plain, x), scale = model(kind), run.both.randint(1, 1000)
    wrapped.zero_grad()
    with wrapped.module[0].register_forward_hook(lambda _, __, y: y.register_hook(lambda _: run.compute()) and None):
        loss = wrapped(x).sum() * scale
    with run.explored():
        run.be_late()
        loss.backward()
        for mine, right in zip(wrapped.parameters(), plain.parameters(), strict=True):
            assert torch.allclose(mine.grad, right.grad * scale), "wrong gradient"


def torch_ddp(run):
    _step(run, run.both.choice(["plain", "hook", "two groups"]))


# ---- hpcdl's own calls


def own_ddp(run):
    _step(run, "own")


def iallreduce(run):
    comm, n, in_background = communicators()[0], run.both.choice([4, 50_000]), run.both.random() < 0.5
    algorithm, xs = run.both.choice(["auto", "ring"]), [array(n, 10**i) for i in range(3)]
    with run.explored():
        run.be_late()
        works = [hpcdl.iallreduce(x, comm, algorithm=algorithm) for x in xs[:2]]
        run.compute()
        if in_background:  # rank 0 waits elsewhere until rank 1 has its results, so only the progress thread can help
            RANK and hpcdl.waitall(works)
            barrier()
        check(hpcdl.allreduce(xs[2], comm), 300), check(works[1].result(), 30), check(works[0].result(), 3)


@cache
def planned(n):
    return [(x := array(n, 0), hpcdl.plan_allreduce(x, communicators()[0], algorithm=way)) for way in ("auto", "ring")]


def plans(run):
    pairs = planned(run.both.choice([4, 50_000]))
    with run.explored():
        for value in 1, 10:
            run.be_late()
            works = [x.fill(value * (RANK + 1)) or plan.start() for x, plan in pairs]
            value == 1 and run.compute()
            for work in works[:: 1 if RANK else -1]:
                check(work.result(), 3 * value)


def first_call_and_free(run):
    comm, a, b = world.Dup(), array(4, 1), array(4, 10)
    with run.explored():
        run.be_late()
        first = hpcdl.iallreduce(a, comm)
        run.compute()
        second = hpcdl.iallreduce(b, comm)
        comm.Free()
        run.compute()
        check(second.result(), 30), check(first.result(), 3)


def own_in_two_threads(run):
    def work(comm, value):
        started = hpcdl.iallreduce(array(n, value), comm, algorithm=algorithm)
        run.compute()
        check(hpcdl.allreduce(array(n, 2 * value), comm, algorithm=algorithm), 6 * value)
        check(started.result(), 3 * value)

    (one, other), n, algorithm = communicators(), run.both.choice([4, 50_000]), run.both.choice(["auto", "ring"])
    with run.explored():
        in_two_threads(lambda: work(one, 1), lambda: work(other, 10))


def _queued(queue, comm, xs):
    """Queue two sums as one generator, as sharding does."""

    def calls():
        yield call("allreduce", xs[0], comm)
        yield call("allreduce", xs[1], comm, is_last=True)

    return queue.add(calls(), xs[0])


def sharding_queue(run):
    comm, xs = communicators()[0], powers(4, run.both.choice([4, 50_000]))
    queue = CallQueue(channel(comm))
    with run.explored():
        run.be_late()
        first = _queued(queue, comm, xs[:2])
        run.compute()
        second = _queued(queue, comm, xs[2:])
        queue.poll()
        run.compute()
        queue.wait(first)
        check_sums(xs[:2])
        queue.wait(second)
        check_sums(xs)


# ---- a signal handler raises on rank 0: Ctrl-C must come out of the call, and later calls must be right or raise


def _interrupted(run, action):
    """Return whether the action was interrupted. Another error than Ctrl-C may instead become that of a work."""
    try:
        with run.explored(interrupts=True):
            action()
    except (KeyboardInterrupt, *FAILURES) as error:
        if not run.hit.is_set() or isinstance(error, KeyboardInterrupt) != (run.error is KeyboardInterrupt):
            raise
        return True
    assert not run.hit.is_set() or run.error is not KeyboardInterrupt, "the KeyboardInterrupt was swallowed"
    return False


@contextmanager
def _slow_transfers():
    """Make this rank pause before each poll of the kernel, so that its peer's sends stay pending."""
    test = Queued.Test

    def slow_test(request, _=0):
        time.sleep(0.005)
        return test(request)

    with (
        patch.object(Queued, "Test", slow_test),
        patch("hpcdl.runtime.fast_paths.KERNEL_WAIT_NS", 1),
        patch("hpcdl.runtime.call.KERNEL_WAIT_NS", 1),
    ):
        yield


def _check_writes(run, results, is_broken_off):
    """Fail if rank 1 has got what rank 0 wrote after its interrupt, unless that broke off a transfer.

    That exception is the limit in docs/cluster/failures.md. The explorer counts such runs, and `--strict` fails them.
    """
    is_excused = from_rank_0(run.hit.is_set() and is_broken_off())
    if world.allreduce(any(np.isnan(np.asarray(each)).any() for each in results)):
        assert is_excused and not run.is_strict, "rank 1 has got values that rank 0 wrote after the interrupt"
        run.has_met_limit = True


def _sums(run, add, is_broken_off, add_later=None, add_on_peer=None, give_up=lambda: None, *, is_blocking=True):
    """Rank 0 adds 1, then 2 and 3. Rank 1 adds 1000 until it has seen the 3, or its call fails.

    After an interrupt in a blocking call, rank 0 overwrites the array.
    """
    n = run.both.choice([4, 50_000])
    is_slow = is_blocking and run.both.random() < 0.5
    last, results = 1000, []
    if RANK == 0:
        x = np.ones(n)
        if not _interrupted(run, lambda: add(x)):
            check(x, 1001)
        elif is_blocking:
            x.fill(np.nan)
            for _ in range(30 * is_slow):  # the program calls MPI before the watchdog reports the interrupt
                side.Iprobe()
                time.sleep(0.001)
        try:
            (add_later or add)(y := np.full(n, 2.0)), check(y, 1002)
            add(y := np.full(n, 3.0)), check(y, 1003)
        except FAILURES:
            give_up()
    else:
        run.compute()
        with suppress(RuntimeError, hpcdl.HpcdlError), _slow_transfers() if is_slow else nullcontext():
            while last < 1003:
                with suppress(ValueError):  # rank 0 has refused the call
                    (add_on_peer or add)(x := np.full(n, 1000.0))
                    results.append(x)
                    if not np.isnan(x).any():
                        check(x, last := min(max(x[0], last + 1), 1003))
    _check_writes(run, results, is_broken_off)


def _own_sums(run, make_add, *, is_blocking=False):
    comm = world.Dup()
    state = channel(comm)

    def give_up():  # as the watchdog would within a second
        assert state.interrupted, "the call has failed, and the other ranks will not learn of it"
        deadlock.report_interruption(watch().client, state)

    add = make_add(comm, run.both.choice(["auto", "ring"]))
    barrier()  # both watchdogs know the communicator
    _sums(run, add, lambda: state.interrupted, give_up=give_up, is_blocking=is_blocking)
    comm.Free()


def interrupted_allreduce(run):
    _own_sums(run, lambda comm, algorithm: partial(hpcdl.allreduce, comm=comm, algorithm=algorithm), is_blocking=True)


def interrupted_iallreduce(run):
    def make_add(comm, algorithm):
        for n in (4, 50_000) if run.both.random() < 0.6 else ():  # so that the kernel starts it
            hpcdl.iallreduce(np.zeros(n), comm, algorithm=algorithm).wait()
        return lambda x: hpcdl.iallreduce(x, comm, algorithm=algorithm).wait()

    _own_sums(run, make_add)


def interrupted_plans(run):
    def make_add(comm, algorithm):
        step, how = run.both.choice([1, 1, 2]), run.both.choice(["call", "start", "chain"])
        arrays = {n: np.zeros(step * n)[::step] for n in (4, 50_000)}
        made = {n: hpcdl.plan_allreduce(x, comm, algorithm=algorithm) for n, x in arrays.items()}
        pending = []

        def add(x):
            while pending:  # the array is not to be touched before the interrupted run has ended
                with suppress(*FAILURES):
                    pending.pop().wait()
            plan = made[len(x)]
            if plan.state != "interrupted":  # else MPI may still be sending the array, and the plan must raise
                np.copyto(arrays[len(x)], x)
            if how == "call":
                plan()
            else:
                pending.append(plan.start() if how == "start" else Chain(iter([plan])))
                pending[0].wait()
            np.copyto(x, arrays[len(x)])

        return add

    _own_sums(run, make_add)


def interrupted_sharding_queue(run):
    """Signal handlers are postponed while the queue advances, so a program that goes on gets all sums."""
    comm, xs, begun = communicators()[0], powers(2), []
    queue = CallQueue(channel(comm))

    def calls(sums):
        begun.append(True)
        for x in sums:
            yield call("allreduce", x, comm)

    def add_and_wait():
        ticket = queue.add(calls(xs), xs[0])
        queue.poll()
        queue.wait(ticket)

    run.be_late()
    _interrupted(run, add_and_wait)
    queue.wait(queue.add(calls([] if begun else xs), xs[0]))
    check_sums(xs)


def _group_sums(run, add, *, is_blocking=False):
    group = new_group()

    def add_on_peer(x):
        work = dist.all_reduce(torch.from_numpy(x), group=group, async_op=True)
        until(lambda: work.is_completed() or side.Iprobe(0))
        if not work.is_completed():
            group.abort()
        work.wait()

    for n in (4, 50_000) if run.both.random() < 0.7 else ():  # so that the kernel starts it
        dist.all_reduce(tensor(n, 0), group=group)
    gave_up = []

    def add_later(x):
        future(torch.from_numpy(x), group).wait()

    def give_up():
        gave_up.append(side.isend(None, 1))

    def add_first(x):
        add(torch.from_numpy(x), group)

    _sums(run, add_first, lambda: bool(group.health.broken), add_later, add_on_peer, give_up, is_blocking=is_blocking)
    if from_rank_0(bool(gave_up)):
        side.recv(source=0) if RANK else gave_up[0].wait()
        group.abort()
    dist.destroy_process_group(group)


def interrupted_all_reduce(run):
    _group_sums(run, lambda x, group: dist.all_reduce(x, group=group), is_blocking=True)


def interrupted_future(run):
    def add(x, group):
        work = dist.all_reduce(x, group=group, async_op=True)
        chained = work.get_future().then(torch.Future.wait)
        work.wait()
        with suppress(RuntimeError):  # torch makes the error of a callback's future of an interrupt in it
            return chained.wait()
        raise run.error

    _group_sums(run, add)


def _wait_again(run, work, x, value):
    """Interrupt a wait, and wait again. Return whether that has succeeded."""
    if RANK == 0:
        _interrupted(run, work.wait)
        try:
            work.wait()
        except FAILURES:
            assert run.hit.is_set()
            return False
        check(x, value)
    return True


def interrupted_wait_for_a_message(run):
    group, x, source = new_group(), tensor(4, 1), run.both.choice([1, None])
    RANK and time.sleep(run.both.choice([0, 0.01]))
    _wait_again(run, dist.isend(x, 0, group) if RANK else dist.irecv(x, source, group), x, 2)
    barrier()
    dist.destroy_process_group(group)


def interrupted_receive(run):
    """Of two messages, a receive after an interrupted one gets the second only if that one has got the first."""
    group, xs, source = new_group(), powers(2), run.both.choice([1, None])
    if RANK:
        run.compute()
        for x in xs:
            dist.send(x, 0, group)
    else:
        _interrupted(run, lambda: dist.recv(xs[0], source, group))
        with suppress(*FAILURES):
            dist.recv(xs[1], 1, group)
            until(lambda: xs[1][0] == 2 or xs[0][0] == 2)
            check(xs[1], 20 if xs[0][0] == 2 else 2)
    barrier()
    group.abort()
    dist.destroy_process_group(group)


def interrupted_wait_for_a_work(run):
    comm, x = world.Dup(), array(4, 1)
    if run.both.random() < 0.7:
        hpcdl.iallreduce(array(4, 0), comm).wait()
    state = channel(comm)
    barrier()
    RANK and time.sleep(0.01)
    work = hpcdl.iallreduce(x, comm)
    if not _wait_again(run, work, x, 3):
        deadlock.report_interruption(watch().client, state)
    with suppress(hpcdl.HpcdlError):
        RANK and check(work.result(), 3)
    barrier()
    comm.Free()
