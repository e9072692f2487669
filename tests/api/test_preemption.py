"""A signal to any rank stops all ranks at the same step, and nothing of it is left behind."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pipe, get_context
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI

import hpcdl
from hpcdl.errors import MismatchError
from hpcdl.preemption import Preemption, preemption
from hpcdl.utils.logs import host

pytestmark = [pytest.mark.ranks(1, 3), pytest.mark.thorough(only="np1")]

SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT)


def handlers() -> list[Any]:
    """What the signals mean, also by handlers of which Python does not know: MPICH has one."""
    status = Path("/proc/self/status")
    caught = [line for line in status.read_text().splitlines() if "SigCgt" in line] if status.exists() else []
    return [*map(signal.getsignal, SIGNALS), caught, BaseProcess.start]


@pytest.fixture(autouse=True)
def same() -> Iterator[None]:
    """Each test leaves the signals as it found them."""
    before = handlers()
    yield
    assert handlers() == before


@pytest.fixture
def came() -> Iterator[list[int]]:
    """The SIGUSR2 that come to a handler from before."""
    came = list[int]()
    before = signal.signal(signal.SIGUSR2, lambda number, frame: came.append(number))
    yield came
    signal.signal(signal.SIGUSR2, before)


def ask(number: int = signal.SIGUSR1) -> None:
    os.kill(os.getpid(), number)


def steps(comm: MPI.Intracomm, stop: Preemption, most: int, asks: bool = False, *, at: int = 0) -> int:
    """How many steps were made, each with a collective of the user's; this rank may be asked to stop at one of them."""
    for step in range(most):
        if asks and step == at:
            ask()
        assert comm.allreduce(step) == step * comm.size
        assert hpcdl.allreduce(np.full(5, float(step)), comm)[0] == step * comm.size
        if stop():
            return step + 1
    return most


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_any_one_rank_stops_all_at_the_same_step_and_rank_0_logs_it_once(
    comm: MPI.Intracomm, number: signal.Signals, caplog: pytest.LogCaptureFixture
) -> None:
    for rank in range(comm.size):
        caplog.clear()
        with preemption(comm) as stop:
            assert steps(comm, stop, 3) == 3
            if comm.rank == rank:
                ask(number)
                ask()  # of two the first is told
            assert steps(comm, stop, 50) == 2  # what is known at one call is answered at the next
            assert stop() and stop()  # and remains so
        assert comm.allgather(stop.reason) == [f"{number.name} at rank {rank} ({host()})"] * comm.size
        said = [record.getMessage() for record in caplog.records if record.name == "hpcdl"]
        assert said == ([f"the ranks were asked to stop: {stop.reason}"] if comm.rank == 0 else [])


def test_signals_to_several_ranks_are_one_stop_that_names_the_first(comm: MPI.Intracomm) -> None:
    with preemption(comm) as stop:
        made = steps(comm, stop, 50, True, at=comm.size - comm.rank)
        ask(signal.SIGTERM)  # somebody insists, while the ranks stop
    assert comm.allgather(made) == [3] * comm.size
    assert comm.allgather(stop.reason) == [f"SIGUSR1 at rank {comm.size - 1} ({host()})"] * comm.size
    with preemption(comm) as stop:
        steps(comm, stop, 50, comm.rank >= comm.size // 2, at=2)
    assert comm.allgather(stop.reason) == [f"SIGUSR1 at rank {comm.size // 2} ({host()})"] * comm.size


@pytest.mark.thorough
def test_a_storm_of_signals_in_the_middle_of_collectives_disturbs_none(comm: MPI.Intracomm) -> None:
    began, ended = threading.Event(), threading.Event()

    def storm() -> None:
        while not ended.wait(0.0005):
            ask()
            ask(signal.SIGTERM)
            began.set()

    thread, x = threading.Thread(target=storm), np.empty(10**5)
    with preemption(comm) as stop:
        thread.start()
        assert began.wait(HANG_S)
        for step in range(100):
            x[:] = step
            comm.Barrier()
            assert (hpcdl.allreduce(x, comm) == step * comm.size).all()
            stop()
        ended.set()
        thread.join()
    assert stop.reason and stop.reason.startswith("SIG")


def test_who_has_fewer_batches_waits_at_the_end_of_the_block_where_a_signal_still_stops_the_others(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    with preemption(comm) as stop:
        for _ in range(3 + 4 * comm.rank):
            assert not stop()
    assert stop.reason is None
    comm.Barrier()

    take = Preemption._finish_round
    with preemption(comm) as stop:
        made = 0
        if comm.rank == 0:
            monkeypatch.setattr(Preemption, "_finish_round", lambda stop: (ask(), take(stop))[1])
        while comm.rank and not stop():
            made += 1
            assert made < 1000
    assert comm.allgather(stop.reason) == [f"SIGUSR1 at rank 0 ({host()})"] * comm.size
    assert len(set(comm.allgather(made)[1:])) <= 1


def test_a_signal_behind_the_last_call_is_known_behind_the_block(comm: MPI.Intracomm) -> None:
    with preemption(comm) as stop:
        assert steps(comm, stop, 3) == 3
        if comm.rank == comm.size - 1:
            ask()
    assert comm.allgather(stop.reason) == [f"SIGUSR1 at rank {comm.size - 1} ({host()})"] * comm.size


def test_a_signal_that_comes_too_late_means_what_it_meant_before(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, came: list[int]
) -> None:
    begin = Preemption._start_round

    def ask_behind_it(stop: Preemption, *, is_in_block: bool) -> None:
        begin(stop, is_in_block=is_in_block)
        if not is_in_block and not rounds:
            ask(signal.SIGUSR2)
        rounds.append(is_in_block)

    rounds = list[bool]()
    with preemption(comm, signals=[signal.SIGUSR2]) as stop:
        monkeypatch.setattr(Preemption, "_start_round", ask_behind_it)
    assert rounds == [False] and stop.reason is None
    assert came == [signal.SIGUSR2]


def test_only_its_own_signals_are_caught_and_only_in_the_block(comm: MPI.Intracomm, came: list[int]) -> None:
    with preemption(comm, signals=[signal.SIGUSR2]) as stop:
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        with pytest.raises(KeyboardInterrupt):
            ask(signal.SIGINT)
        assert steps(comm, stop, 7) == 7
        ask(signal.SIGUSR2)
        assert steps(comm, stop, 50) == 2
    assert stop.reason == f"SIGUSR2 at rank 0 ({host()})"
    assert came == []
    ask(signal.SIGUSR2)
    assert came == [signal.SIGUSR2]


def test_blocks_may_follow_and_hold_each_other(comm: MPI.Intracomm) -> None:
    with preemption(comm) as outer:
        with preemption(comm) as inner:
            assert steps(comm, inner, 50, True) == 2
        assert steps(comm, outer, 3) == 3
    assert inner.reason and not outer.reason
    with outer:  # and be entered again
        assert steps(comm, outer, 50, True) == 2
        with pytest.raises(RuntimeError, match="create another"), outer:
            pass
    with outer:
        assert outer.reason is None
        assert steps(comm, outer, 3) == 3


def test_on_half_of_the_ranks_and_beside_works_in_flight(comm: MPI.Intracomm) -> None:
    half = comm.Split(comm.rank % 2)
    with preemption(half) as stop:
        works = [hpcdl.iallreduce(np.ones(1000), comm) for _ in range(3)]
        assert steps(half, stop, 6, comm.rank % 2 == 1, at=1) == (3 if comm.rank % 2 else 6)
        assert all((work.result() == comm.size).all() for work in works)
    half.Free()


def test_an_error_leaves_at_once_and_puts_the_signals_back(comm: MPI.Intracomm) -> None:
    for _ in range(2):
        with pytest.raises(ZeroDivisionError), preemption(comm) as stop:
            divmod(1, 2 - steps(comm, stop, 2))
    with preemption(comm) as stop:
        assert steps(comm, stop, 50, True) == 2


@pytest.mark.ranks(2)
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.real_start
def test_workers_are_left_alone_by_the_signals_and_end_when_their_rank_wants_it(
    comm: MPI.Intracomm, method: str
) -> None:
    """SLURM signals every process of a job; who loses a worker has no data for the last step."""
    worker = get_context(method).Process  # type: ignore[attr-defined]
    reader, writer = Pipe(duplex=False)
    with reader, writer, preemption(comm) as stop:
        ends, stays = worker(target=reader.poll, args=(HANG_S,)), worker(target=time.sleep, args=(60,))
        for each in (ends, stays):
            each.start()
            for number in (signal.SIGTERM, signal.SIGUSR1):
                os.kill(each.pid, number)
        assert steps(comm, stop, 50, True) == 2
        writer.send("end")
        ends.join()
        stays.terminate()
        stays.join()
    assert (ends.exitcode, stays.exitcode) == (0, -signal.SIGKILL)


def test_what_cannot_be_caught_is_refused_by_all(comm: MPI.Intracomm) -> None:
    for signals, words in (
        ([signal.SIGKILL], "SIGKILL cannot be caught"),
        ([signal.SIGUSR1, signal.SIGINT], "SIGINT is Ctrl-C"),
        ([1000], "1000 is not a valid Signals"),
        (signal.SIGUSR1, r"signals must be a sequence such as \(signal.SIGTERM"),
    ):
        with pytest.raises((ValueError, TypeError), match=words):
            preemption(comm, signals=signals if comm.rank == comm.size - 1 else [signal.SIGUSR1]).__enter__()
    with pytest.raises(TypeError, match="comm must be an mpi4py intracommunicator"):
        preemption(5).__enter__()  # type: ignore[arg-type]


@pytest.mark.skipif(MPI.Query_thread() != MPI.THREAD_MULTIPLE, reason="only one thread may call MPI")
def test_off_the_main_thread_all_ranks_are_refused(comm: MPI.Intracomm) -> None:
    with ThreadPoolExecutor(1) as pool:
        enter = preemption(comm).__enter__
        with pytest.raises(ValueError, match=r"in the main thread, which alone receives signals, not in ThreadPool"):
            pool.submit(enter).result() if comm.rank == comm.size - 1 else enter()


@pytest.mark.ranks(2)
def test_ranks_that_do_something_else_are_told(comm: MPI.Intracomm) -> None:
    with pytest.raises(MismatchError, match=r"rank 0: barrier\n.*preemption"):
        hpcdl.barrier(comm) if comm.rank == 0 else preemption(comm).__enter__()


def test_what_it_has_goes_with_the_block_and_it_is_asked_there_only(comm: MPI.Intracomm) -> None:
    stop = preemption(comm)
    for asks in (True, False):
        with pytest.raises(RuntimeError, match="must be called inside the block"):
            stop()
        with stop:
            wire, plan = stop._wire, stop._plan
            assert plan is not None
            steps(comm, stop, 3, asks)
        assert bool(stop.reason) == asks
        assert wire == MPI.COMM_NULL and plan.state == "closed"
